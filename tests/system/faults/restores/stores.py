"""A PostgreSQL and a Redis that make copies of themselves while they work, and return to one at the same address."""

import contextlib
import json
import shutil
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from sqlalchemy import NullPool, create_engine, text

from redbroker.wire.records import iter_records
from tests.support.postgres import USER, Postgres
from tests.support.servers import Server, free_port, wait_until
from tests.system.faults.lost_records import read_logs
from tests.system.faults.mishaps.databases import effects, tables

DURABLE = ("--appendonly", "yes", "--appendfsync", "always")
SAVE_S = 30.0
BEHIND_S = 1.0
PAUSE_MS = 600_000
"""The kill of the server ends the pause."""
RESTORE_ATTEMPTS = 20


class Database(Postgres):
    """The server of one service. Its tables are in the database `postgres`."""

    def __init__(self) -> None:
        super().__init__("-F")
        self.url = f"postgresql+psycopg://postgres@127.0.0.1:{self.port}/postgres"
        self._engine = create_engine(self.url, poolclass=NullPool)

    def create_tables(self) -> None:
        tables.create_all(self._engine)

    def read_effects(self) -> list[tuple[str, int]]:
        """Return the name and the order of each effect, as they were stored."""
        with self._engine.connect() as db:
            return [(name, order) for _, name, order in db.execute(effects.select().order_by("position"))]

    def read_outbox_ids(self) -> set[int]:
        with self._engine.connect() as db:
            return set(db.scalars(text("SELECT id FROM redbroker_outbox")))

    @contextlib.contextmanager
    def locked_effects(self) -> Iterator[None]:
        """Let all handlers wait during the block, as a migration does."""
        with self._engine.begin() as db:
            db.execute(text("LOCK TABLE effects IN EXCLUSIVE MODE"))
            yield

    @contextlib.contextmanager
    def locked_inbox(self) -> Iterator[None]:
        """Let all that uses the inbox wait, and fall behind, so that a copy has orders whose jobs finish after it."""
        with self._engine.begin() as db:
            db.execute(text("LOCK TABLE redbroker_inbox IN EXCLUSIVE MODE"))
            time.sleep(BEHIND_S)
            yield

    def dump(self) -> bytes:
        return self._run("pg_dump", "--format=custom").stdout

    def dump_after_stop(self) -> bytes:
        """Stop the server, and return a dump with all its commits."""
        self.stop()
        port = self.port
        self.port = free_port()
        self.start()
        dump = self.dump()
        self.stop()
        self.port = port
        return dump

    def restore_in_place(self, dump: bytes) -> None:
        """Replace the tables in one transaction. The connections of the service stay open."""
        for _ in range(RESTORE_ATTEMPTS):
            result = self._run("pg_restore", "-dpostgres", "--clean", "--single-transaction", stdin=dump, check=False)
            if b"deadlock detected" not in result.stderr:
                break
        assert result.returncode == 0, result.stderr

    def restore_on_new_server(self, dump: bytes) -> None:
        """Restore a dump on a server that has never seen the data, which then gets the address."""
        with Database() as new:
            new._run("pg_restore", "-dpostgres", stdin=dump)
            new.stop()
            self._replace_files(Path(new._folder, "data"))
        self.start()

    def copy_files(self) -> Path:
        """Return a folder with what a replica would have now."""
        copy = Path(self._folder, "copy")
        self._run("pg_basebackup", f"--pgdata={copy}", "--checkpoint=fast", "--no-sync", "--no-manifest")
        return copy

    def promote_copy(self, copy: Path) -> None:
        """Let the server crash, and a replica with the files of `copy_files` take over."""
        self._replace_files(copy)
        self.start_as_standby()
        self.promote()

    def _replace_files(self, files: Path) -> None:
        self.stop(crash=True)
        data = Path(self._folder, "data")
        shutil.rmtree(data)
        files.rename(data)

    def _run(self, program: str, *words: str, stdin: bytes = b"", check: bool = True) -> Any:
        command = [self._bin / program, "-h127.0.0.1", f"-p{self.port}", "-Upostgres", *words]
        return subprocess.run(command, input=stdin, user=USER, cwd=self._folder, capture_output=True, check=check)


class Redis:
    """Runs within `with`. `master` is the server that has the address now."""

    def __enter__(self) -> Redis:
        self._servers = contextlib.ExitStack()
        self.master = self._servers.enter_context(Server(*DURABLE))
        self.url = self.master.url
        return self

    def __exit__(self, *_: object) -> None:
        self._servers.close()

    def read_events(self) -> dict[str, list[int]]:
        """Return the orders of the records of each type. Those of one partition are in its order."""
        orders_by_type: dict[str, list[int]] = {}
        for key, entries in read_logs(self.master.command).items():
            topic = key.decode().partition("{")[2].partition(":")[0]
            if topic not in ("orders", "invoices", "confirmations"):
                continue
            for _, (_, batch) in entries:
                for record in iter_records(batch):
                    value = json.loads(record.value or b"")
                    orders_by_type.setdefault(value.get("type", "job"), []).append(value["order"])
        return orders_by_type

    def take_snapshot(self) -> bytes:
        self.master.command("SAVE", timeout_s=SAVE_S)
        return (self.master.directory / "dump.rdb").read_bytes()

    def restore(self, snapshot: bytes) -> None:
        """Kill the server, and start it with a snapshot, as the manual says."""
        folder = self._delete_files()
        folder.mkdir()
        (folder / "appendonly.aof.1.base.rdb").write_bytes(snapshot)
        (folder / "appendonly.aof.manifest").write_text("file appendonly.aof.1.base.rdb seq 1 type b\n")
        self.master.start()

    def restart_empty(self) -> None:
        self._delete_files()
        self.master.start()

    def add_replica(self) -> Server:
        """Return a replica that is in sync. It announces a wrong port, as behind NAT, so no write waits for it."""
        replica = self._servers.enter_context(Server(*DURABLE, "--replica-announce-port", str(free_port())))
        replica.command("REPLICAOF", "127.0.0.1", self.master.port)
        wait_until(lambda: replica.info("master_link_status") == "up", what="the replica is in sync")
        return replica

    def pause_until_copied(self, replica: Server) -> None:
        """Accept no more writes, and wait until the replica has all."""
        self.master.command("CLIENT", "PAUSE", PAUSE_MS, "WRITE")
        written = int(self.master.info("master_repl_offset"))
        wait_until(lambda: int(replica.info("master_repl_offset")) >= written, what="the replica has all writes")

    def fail_over(self, replica: Server) -> None:
        """Kill the master, and give its address to the replica."""
        self.master.kill()
        replica.port = self.master.port
        replica.commands(("REPLICAOF", "NO", "ONE"), ("CONFIG", "SET", "port", replica.port))
        self.master = replica

    def _delete_files(self) -> Path:
        self.master.kill()
        folder = self.master.directory / "appendonlydir"
        shutil.rmtree(folder)
        (self.master.directory / "dump.rdb").unlink(missing_ok=True)
        return folder
