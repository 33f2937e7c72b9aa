"""Shards of several copies, and the voters that select their masters: `a_quorum()`."""

import asyncio
import contextlib
import os
import signal
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from pathlib import Path
from types import MappingProxyType

import hiredis

from redbroker.base.backoff import Backoff
from redbroker.engine.storage import StorageError
from redbroker.features.quorum.changes import newest_state
from redbroker.features.quorum.creation import create
from redbroker.features.quorum.rules.state import QuorumState
from redbroker.settings.config import Settings
from tests.support.clusters import form
from tests.support.servers import Server, free_port, started, wait_until

NO_MASTER = ("--replicaof", "127.0.0.1 1")
DURABLE = ("--appendonly", "yes", "--appendfsync", "always", "--repl-diskless-load", "disabled")
COPY_OPTIONS = (*NO_MASTER, *DURABLE)
CLUSTER_OPTIONS = (
    *("--cluster-enabled", "yes", "--cluster-config-file", "nodes.conf", "--cluster-node-timeout", "5000"),
    *("--cluster-require-full-coverage", "no", *DURABLE),
)
COPY_TIMEOUT_MS = 1_000
LOG_LINES = 30  # of each process, in the message of a timeout
DELETE = """
for _, key in ipairs(redis.call('KEYS', '*')) do
  if key:sub(1, 9) ~= 'rb-copies' then redis.call('DEL', key) end
end
return 1
"""


class Voter:
    """A process of `redbroker voter`, with a folder of its own."""

    def __init__(self, **settings: str) -> None:
        self.port = free_port()
        self.settings = {"copy_timeout_ms": str(COPY_TIMEOUT_MS), **settings}
        self._folder = tempfile.TemporaryDirectory(prefix="rb-voter-")  # removed by close()
        self.directory = Path(self._folder.name) / "data"
        self.log_path = self.directory.parent / "log"
        self.process: subprocess.Popen[str] | None = None
        self.group: int | None = None  # the group of the process; only root can set it

    @property
    def address(self) -> str:
        """host:port."""
        return f"127.0.0.1:{self.port}"

    def start(self, *, wait: bool = True) -> Voter:
        """Start it. With `wait`, return when it listens."""
        self._log = self.log_path.open("a")
        self.process = subprocess.Popen(
            [sys.executable, "-m", "redbroker", "voter", "--port", str(self.port), "--data-dir", str(self.directory)],
            stdout=subprocess.PIPE,
            stderr=self._log,
            text=True,
            group=self.group,
            env=os.environ | {f"REDBROKER_{name.upper()}": value for name, value in self.settings.items()},
        )
        if wait:
            self.wait_ready()
        return self

    def wait_ready(self) -> None:
        """Return when it listens."""
        assert self.process is not None
        assert self.process.stdout is not None
        if not self.process.stdout.readline().startswith("ready"):
            raise RuntimeError(f"the voter did not start:\n{self.log()}")

    def log(self) -> str:
        """What it has logged."""
        return self.log_path.read_text()

    def stop(self) -> None:
        """Stop the process (SIGSTOP): connections remain open, but it does not respond."""
        assert self.process is not None
        self.process.send_signal(signal.SIGSTOP)

    def cont(self) -> None:
        """Continue the process (SIGCONT)."""
        assert self.process is not None
        self.process.send_signal(signal.SIGCONT)

    def kill(self) -> None:
        """Kill the process (SIGKILL)."""
        if self.process is not None:
            self.process.kill()
            self.process.wait()
            assert self.process.stdout is not None
            self.process.stdout.close()
            self.process = None
            self._log.close()

    def close(self) -> None:
        """Kill it, and remove its folder."""
        self.kill()
        self._folder.cleanup()


class Quorum:
    """Running copies and voters."""

    def __init__(self, shards: list[list[Server]], voters: list[Voter], login: Mapping[str, str]) -> None:
        self.shards = shards
        self.voters = voters
        self._login = login

    @property
    def url(self) -> str:
        """The value for `storage_url`."""
        scheme = "rediss" if "storage_tls_ca_file" in self._login else "redis"
        return f"{scheme}+voters://" + ",".join(voter.address for voter in self.voters)

    @property
    def settings(self) -> Settings:
        """The settings of a worker."""
        return Settings(storage_url=self.url, **self._login)

    def state(self) -> QuorumState:
        """The newest state that a voter has."""
        return asyncio.run(newest_state(self.settings))

    def master(self, shard: int = 0) -> Server:
        """The server that leads a shard."""
        master = self.state().shards[shard].master
        return next(server for server in self.shards[shard] if server.address == master)

    def replicas(self, shard: int = 0) -> list[Server]:
        """The other servers."""
        master = self.state().shards[shard].master
        return [server for server in self.shards[shard] if server.address != master]

    def wait_in_sync(self, timeout_s: float = 20) -> None:
        """Return when all copies are in sync, also those that have just been restarted.

        After a timeout, the AssertionError names the copy that was not, and has a report of each process.
        """
        obstacle = "the state was not read"

        def is_complete() -> bool:
            nonlocal obstacle
            obstacle = self._find_unsynced_copy()
            return not obstacle

        try:
            wait_until(is_complete, timeout_s, "all copies are in sync")
        except AssertionError as error:
            raise AssertionError(f"{error}; at the last complete check, {obstacle}\n{self._describe()}") from None

    def _find_unsynced_copy(self) -> str:
        """Return which copy is not in sync and why, or an empty string."""
        shards = self.state().shards
        for shard in shards:
            if missing := shard.in_sync.keys() ^ set(shard.copies):
                return f"{min(missing)} was not in sync with {shard.master}"
        run_ids = {server.address: server.info("run_id") for group in self.shards for server in group}
        for shard in shards:
            for copy, noted_run_id in shard.in_sync.items():
                if run_ids.get(copy, noted_run_id) != noted_run_id:
                    return f"{copy} was restarted or has lost its data, and was not in sync with {shard.master} again"
        return ""

    def _describe(self) -> str:
        """Return the voters' state, what each server reports, and the end of each log."""
        try:
            sections = [repr(self.state())]
        except StorageError as error:
            sections = [f"The voters have no state: {error}"]
        for voter in self.voters:
            sections += [f"--- voter {voter.address}", _read_log_end(voter.log_path)]
        for group in self.shards:
            for server in group:
                sections += [f"--- server {server.address}", _describe_server(server)]
        return "\n".join(sections)

    def heal(self) -> None:
        """Continue stopped processes, start dead ones, and return when all copies are in sync."""
        for process in (*self.voters, *(server for group in self.shards for server in group)):
            if process.process is not None and process.process.poll() is None:
                process.cont()
            else:
                process.start()
        self.wait_in_sync(30)

    def flush(self) -> None:
        """Delete all data but the copy lists: without these, a late order of the voters would not be rejected."""
        for shard in range(len(self.shards)):
            wait_until(lambda shard=shard: self.master(shard).command("EVAL", DELETE, 0), what="the master is empty")


def _describe_server(server: Server) -> str:
    """Return what a server reports about its replication and its cluster, and the end of its log."""
    sections = []
    for command in ("INFO", "replication"), ("CLUSTER", "NODES"):
        try:
            sections.append(server.command(*command, timeout_s=1).decode())
        except (OSError, hiredis.ReplyError) as error:
            sections.append(f"{' '.join(command)}: {error!r}")
    sections.append(_read_log_end(server.directory / "log"))
    return "\n".join(sections)


def _read_log_end(path: Path) -> str:
    if not path.exists():
        return "(no log)"
    lines = path.read_text(errors="replace").splitlines()
    return "\n".join(lines[-LOG_LINES:])


@contextlib.contextmanager
def a_quorum(
    copies: int = 3,
    shards: int = 1,
    voters: int = 3,
    copies_min: int = 2,
    *options: str,
    redis_cluster: bool = False,
    binary: str | None = None,
    new_copy: Callable[..., Server] = Server,
    login: Mapping[str, str] = MappingProxyType({}),
    prepare: Callable[[list[Server], list[Voter]], object] = lambda servers, voters: None,
) -> Iterator[Quorum]:
    """Shards of so many copies each, all in sync, and their voters. Do not use it inside a running event loop.

    `login` has the settings that all parts need to connect. `prepare` is called with all processes before they start.
    """
    servers = [
        new_copy(*(CLUSTER_OPTIONS if redis_cluster else COPY_OPTIONS), *options, binary=binary)
        for _ in range(copies * shards)
    ]
    electorate = [Voter() for _ in range(voters)]
    prepare(servers, electorate)
    try:
        with started(servers):
            groups = [servers[index::shards] for index in range(shards)]
            if redis_cluster:
                form(servers, shards)
            addresses = [[server.address for server in group] for group in groups]
            quorum = Quorum(groups, electorate, login)
            for voter in electorate:
                voter.settings |= {"storage_url": quorum.url, **login}
                voter.start(wait=False)
            for voter in electorate:
                voter.wait_ready()
            # On a busy machine, new voters may need longer for their first reply than the command waits.
            attempt = partial(create, quorum.settings, addresses, copies_min)
            asyncio.run(Backoff(0.1, 1).retry(attempt, lambda error: "no reply" in str(error), within_s=30))
            quorum.wait_in_sync()
            yield quorum
    finally:
        for voter in electorate:
            voter.close()
