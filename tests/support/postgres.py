"""A real PostgreSQL on 127.0.0.1, and a PgBouncer before it. They refuse root, so root runs them as another user."""

import contextlib
import glob
import os
import shutil
import signal
import subprocess
import tempfile
import uuid
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import psycopg

from tests.support.servers import free_port, wait_until

INITDB = max(glob.glob("/usr/lib/postgresql/*/bin/initdb"), default=None) or shutil.which("initdb")
USER = 65534 if os.getuid() == 0 else None


class Postgres:
    """Runs within `with`. `options` are those of the server."""

    def __init__(self, *options: str) -> None:
        if INITDB is None:
            raise RuntimeError("PostgreSQL is missing; fix: install postgresql")
        self._bin = Path(INITDB).parent
        self._options = options
        self._server = contextlib.ExitStack()
        self.port = free_port()

    def __enter__(self) -> Postgres:
        with contextlib.ExitStack() as stack:
            self._folder = stack.enter_context(tempfile.TemporaryDirectory(prefix="postgres-"))
            if USER:
                shutil.chown(self._folder, USER)
            create = [self._bin / "initdb", "-Ddata", "-Upostgres", "-Atrust", "-EUTF8", "--no-sync", "--no-locale"]
            subprocess.run(create, user=USER, cwd=self._folder, check=True, stdout=subprocess.DEVNULL)
            stack.callback(self._server.close)
            self.start()
            self._stack = stack.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        self._stack.close()

    def start(self) -> None:
        """Start the server again after `stop`, and return when it accepts connections."""
        options = "-D", "data", "-h", "127.0.0.1", "-p", str(self.port), "-k", "", *self._options
        running = self._running(self.port, signal.SIGQUIT, self._bin / "postgres", *options)
        self._process = self._server.enter_context(running)

    def stop(self, *, crash: bool = False) -> None:
        """Stop the server as `pg_ctl stop` does. With `crash`, it ends at once, and recovers at its next start."""
        if not crash:
            self._process.send_signal(signal.SIGINT)
            self._process.wait()
        self._server.close()

    def start_as_standby(self) -> None:
        """Start the server again after `stop`. It rejects writes until `promote`."""
        Path(self._folder, "data", "standby.signal").touch()
        self.start()

    def promote(self) -> None:
        with connect(self.port) as db:
            db.execute("SELECT pg_promote()")

    def read_log(self, port: int | None = None) -> str:
        """Return the log of the server, or that of the PgBouncer with this port."""
        return Path(self._folder, f"{port or self.port}.log").read_text()

    def new_database(self, driver: str = "psycopg") -> str:
        """Create an empty database, and return its URL for SQLAlchemy."""
        name = f"test_{uuid.uuid4().hex}"
        with connect(self.port) as db:
            db.execute(f"CREATE DATABASE {name}")
        return f"postgresql+{driver}://postgres@127.0.0.1:{self.port}/{name}"

    @contextlib.contextmanager
    def pgbouncer(self, program: str, settings: str = "") -> Iterator[int]:
        """The port of a PgBouncer that gives each transaction another connection, unless `settings` differ."""
        port = free_port()
        Path(self._folder, "pool.ini").write_text(
            f"[databases]\n* = host=127.0.0.1 port={self.port} user=postgres\n[pgbouncer]\nlisten_addr = 127.0.0.1\n"
            f"listen_port = {port}\nunix_socket_dir =\nauth_type = any\npool_mode = transaction\n"
            "server_round_robin = 1\nserver_reset_query_always = 1\n" + settings
        )
        with self._running(port, signal.SIGKILL, program, "pool.ini"):
            yield port

    @contextlib.contextmanager
    def _running(self, port: int, stop: int, *command: Any) -> Iterator[subprocess.Popen[bytes]]:
        def responds() -> bool:
            assert process.poll() is None, log.read_text()
            with contextlib.suppress(psycopg.OperationalError), connect(port):
                return True
            return False

        log = Path(self._folder, f"{port}.log")
        with log.open("w") as file, subprocess.Popen(command, user=USER, cwd=self._folder, stderr=file) as process:
            try:
                wait_until(responds)
                yield process
            finally:
                process.send_signal(stop)


def connect(port: int) -> psycopg.Connection[Any]:
    return psycopg.connect(host="127.0.0.1", port=port, user="postgres", autocommit=True)
