"""A whole cluster on this machine, for `redbroker dev --copies 3`: Valkey servers, and three voters.

It belongs to one process, which stops all others at its end. A server that is killed starts again after `RESTART_S`, so
that one can watch how the others continue.

    DIR/cluster.json           the ports, which stay the same
    DIR/password               of the servers and voters, see `redbroker/engine/redis/local_password.py`
    DIR/cluster.lock           flock: one `redbroker dev` at a time
    DIR/copy-1/, voter-1/      the data of each process
    DIR/copy-1.pid             its process id. flock: locked while it runs
    DIR/copy-1.log             its output
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import logging
import os
import signal
import socket
import subprocess
import time
from collections.abc import AsyncIterator, Iterator, Sequence
from pathlib import Path
from typing import IO, TYPE_CHECKING, cast

from redbroker.base.background import stop
from redbroker.base.children import python_module
from redbroker.base.errors import ErrorCode
from redbroker.engine.quorum.changes import ask_voters, newest_state, target_of
from redbroker.engine.quorum.copy_changes import find_run_id, until
from redbroker.engine.quorum.creation import create
from redbroker.engine.redis.embedded import lock_file, open_lock, server_binary
from redbroker.engine.redis.local_password import ensure_password, publish, withdraw
from redbroker.engine.storage import StorageError

if TYPE_CHECKING:
    from redbroker.settings.config import Settings

log = logging.getLogger("redbroker")

HOST = "127.0.0.1"
VOTERS = 3
COPY_PORT = 6391
VOTER_PORT = 6401
"""The first ports that are tried."""
RESTART_S = 5.0
START_S = 30.0
STOP_S = 10.0
POLL_S = 0.1
PASSWORD = "password"
PASSWORD_SETTINGS = ("storage_password_file", "storage_voters_password_file")
OPTIONS = {
    "bind": HOST,
    "replicaof": f"{HOST} 1",  # it follows no server until the voters order it
    "appendonly": "yes",
    "appendfsync": "always",
    "save": "",
    "repl-diskless-load": "disabled",
    "repl-diskless-sync-delay": "0",
    "maxmemory-policy": "noeviction",
}


class Process:
    """One server or voter."""

    def __init__(self, name: str, port: int, directory: Path, command: Sequence[str]) -> None:
        self.name = name
        self.port = port
        self._directory = directory
        self._command = command
        self._process: subprocess.Popen[bytes] | None = None

    @property
    def address(self) -> str:
        """host:port."""
        return f"{HOST}:{self.port}"

    @property
    def pid(self) -> int:
        """Its process id."""
        return self._process.pid if self._process else 0

    @property
    def runs(self) -> bool:
        """Whether the process runs."""
        return self._process is not None and self._process.poll() is None

    def start(self) -> None:
        """Start the process. It inherits the lock of its file."""
        file = self._directory / PASSWORD
        environment = {name: value for name, value in os.environ.items() if not name.upper().startswith("REDBROKER_")}
        with self._locked() as descriptor, (self._directory / f"{self.name}.log").open("ab") as output:
            self._process = subprocess.Popen(
                self._command,
                stdin=subprocess.PIPE,
                stdout=output,
                stderr=output,
                env=environment | {f"REDBROKER_{name.upper()}": str(file) for name in PASSWORD_SETTINGS},
                start_new_session=True,  # Ctrl-C must stop only the worker, which then stops the others
                pass_fds=(descriptor,),
                umask=0o077,
            )
            # A server reads the password from here, because other users can read the arguments of a process.
            with contextlib.suppress(BrokenPipeError), cast("IO[bytes]", self._process.stdin) as config:
                config.write("requirepass {0}\nmasterauth {0}\n".format(file.read_text()).encode())
            os.truncate(descriptor, 0)
            os.pwrite(descriptor, b"%d" % self._process.pid, 0)

    @contextlib.contextmanager
    def _locked(self) -> Iterator[int]:
        """Lock the file. A process that is left from a killed `redbroker dev` is stopped first."""
        with open_lock(self._directory / f"{self.name}.pid") as descriptor:
            deadline = time.monotonic() + STOP_S
            while not lock_file(descriptor):
                left = os.pread(descriptor, 20, 0)
                if time.monotonic() > deadline or not left.isdigit():
                    raise _failure(f"The process {left.decode()} of {self.name} in {self._directory} does not stop.")
                with contextlib.suppress(ProcessLookupError):
                    os.kill(int(left), signal.SIGTERM)
                time.sleep(POLL_S)
            yield descriptor

    def terminate(self) -> None:
        """Ask the process to stop."""
        if self._process is not None and self.runs:
            self._process.terminate()

    def wait(self) -> None:
        """Wait until it has stopped; kill it after `STOP_S`."""
        if self._process is None:
            return
        try:
            self._process.wait(STOP_S)
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.wait()

    def check(self) -> None:
        """Raise `StorageError` if it has ended."""
        if not self.runs:
            lines = (self._directory / f"{self.name}.log").read_text(errors="replace").splitlines() or ["no output"]
            raise _failure(f"{self.name} ({self.address}) does not start: {lines[-1]}")


class LocalCluster:
    """The processes in one folder."""

    def __init__(self, directory: Path, copies: int) -> None:
        self._directory = directory
        ports = _read_ports(directory, copies)
        self.password_file = directory / PASSWORD
        self._voter_ports = ports["voters"]
        binary = str(server_binary())
        self.copies = [self._copy(binary, f"copy-{number}", port) for number, port in enumerate(ports["copies"], 1)]
        self.voters = [self._voter(f"voter-{number}", port) for number, port in enumerate(ports["voters"], 1)]

    @property
    def url(self) -> str:
        """The `storage_url` of the cluster."""
        return "redis+voters://" + ",".join(voter.address for voter in self.voters)

    def _publish(self) -> None:
        """Let other programs of this user find the password."""
        try:
            publish(self.password_file, self._voter_ports)
        except OSError as error:
            names = " and ".join(f"REDBROKER_{name.upper()}" for name in PASSWORD_SETTINGS)
            log.warning(
                "Other programs do not find the password of this cluster: %s. fix: set %s to %s",
                error.strerror,
                names,
                self.password_file,
            )

    def _copy(self, binary: str, name: str, port: int) -> Process:
        folder = self._directory / name
        folder.mkdir(exist_ok=True)
        folder.chmod(0o700)  # it may be older
        options = {**OPTIONS, "port": str(port), "dir": str(folder)}
        words = [word for option, value in options.items() for word in (f"--{option}", value)]
        return Process(name, port, self._directory, [binary, *words, "-"])

    def _voter(self, name: str, port: int) -> Process:
        words = [*python_module("redbroker"), "voter", "--port", str(port), "--data-dir"]
        return Process(name, port, self._directory, [*words, str(self._directory / name)])

    @contextlib.asynccontextmanager
    async def running(self, settings: Settings) -> AsyncIterator[None]:
        """Start all processes, and stop them at the end. `settings` has `url`."""
        processes = [*self.copies, *self.voters]
        lock = os.open(self._directory / "cluster.lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        if not lock_file(lock):
            os.close(lock)
            raise _failure(
                f"Another redbroker dev runs the cluster in {self._directory}."
                f" fix: for a second worker, redbroker worker --port 0 --storage {self.url}"
            )
        try:
            ensure_password(self.password_file)
            self._publish()
            for process in processes:
                process.start()
            await self._wait_ready(settings)
            watching = asyncio.create_task(self._watch())
            try:
                yield
            finally:
                await stop(watching)
        finally:
            for process in [*self.voters, *self.copies]:  # without voters, no master is replaced meanwhile
                process.terminate()
            for process in processes:
                process.wait()
            withdraw(self._voter_ports)
            os.close(lock)

    async def _wait_ready(self, settings: Settings) -> None:
        """Wait until the voters and servers reply. Create the cluster at the first start."""
        target = target_of(settings)
        addresses = [copy.address for copy in self.copies]

        async def run_ids() -> dict[str, str | None]:
            for process in (*self.copies, *self.voters):
                process.check()
            return {address: await find_run_id(address, target.access) for address in addresses}

        async def all_reply() -> bool:
            voters = await ask_voters(target.seeds, target.seed_access)
            return all((await run_ids()).values()) and not any(isinstance(each, Exception) for each in voters.values())

        async def all_in_sync() -> bool:
            found = await run_ids()
            (shard,) = (await newest_state(settings)).shards
            return all(shard.in_sync.get(copy) == found[copy] for copy in shard.copies if copy in found)

        await until(all_reply, START_S)
        try:
            await newest_state(settings)
        except StorageError:  # the first start
            await create(settings, [addresses], min(2, len(addresses)))
        if not await until(all_in_sync, START_S):
            log.warning("Not all copies are in sync yet. See: redbroker cluster status")

    async def _watch(self) -> None:
        """Start processes again that were killed. Never returns."""
        stopped_s: dict[str, float] = {}
        while True:
            await asyncio.sleep(POLL_S)
            with contextlib.suppress(OSError):  # a program that cleans the temporary folder can remove the links
                publish(self.password_file, self._voter_ports)
            now = time.monotonic()
            for process in (*self.copies, *self.voters):
                if process.runs:
                    continue
                if process.name not in stopped_s:
                    stopped_s[process.name] = now
                    log.warning(
                        "%s (%s) was killed. It starts again in %.0f s.", process.name, process.address, RESTART_S
                    )
                elif now - stopped_s[process.name] > RESTART_S:
                    del stopped_s[process.name]
                    try:
                        process.start()
                    except StorageError as error:
                        log.error("%s", error.message)
                        continue
                    log.warning("%s (%s) runs again, as process %d", process.name, process.address, process.pid)


def _read_ports(directory: Path, copies: int) -> dict[str, list[int]]:
    """The ports of the cluster in this folder. New ones for a new cluster."""
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    path = directory / "cluster.json"
    try:
        ports: dict[str, list[int]] = json.loads(path.read_text())
    except FileNotFoundError:
        found = _free_ports(COPY_PORT, copies)
        ports = {"copies": found, "voters": _free_ports(max(VOTER_PORT, found[-1] + 1), VOTERS)}
        path.write_text(json.dumps(ports))
    if len(ports["copies"]) != copies:
        raise _failure(
            f"The cluster in {directory} has {len(ports['copies'])} copies. fix: --copies {len(ports['copies'])},"
            " or another --data-dir"
        )
    return ports


def _free_ports(first: int, count: int) -> list[int]:
    """Free ports, the lowest first."""
    for port in range(first, 65_536, 10):
        if all(_is_free(port + index) for index in range(count)):
            return list(range(port, port + count))
    return []


def _is_free(port: int) -> bool:
    with socket.socket() as tried:
        tried.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            tried.bind((HOST, port))
        except OSError:
            return False
    return True


def _failure(sentence: str) -> StorageError:
    return StorageError(ErrorCode.KAFKA_STORAGE_ERROR, sentence)
