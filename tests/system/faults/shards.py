"""The storage of `--voters`: shards of three copies each, and the voters that select their masters."""

import asyncio
import logging
import signal
from collections.abc import Callable, Coroutine
from typing import Any

from redbroker.engine.redis.target import Access
from redbroker.engine.storage import StorageError, parse_address
from redbroker.features.quorum.copy_changes import add_copy
from redbroker.features.quorum.redis.discovery import read_status
from redbroker.features.quorum.rules.report import VoterStatus
from redbroker.features.quorum.rules.state import QuorumState, Shard
from redbroker.features.quorum.voter_changes import add_voter
from redbroker.settings.config import Settings
from tests.support.quorum import COPY_TIMEOUT_MS, Quorum, Voter
from tests.support.servers import Server, wait_until

log = logging.getLogger(__name__)

REPLY_S = 1.0
HEAL_S = 60.0
TIMEOUT_S = COPY_TIMEOUT_MS / 1_000


class Shards:
    """The servers and voters of a run."""

    def __init__(self, quorum: Quorum) -> None:
        self.quorum = quorum
        self.voters = quorum.voters
        self.url = quorum.url
        self.nodes = [server for shard in quorum.shards for server in shard]

    def status(self) -> VoterStatus:
        """The status of the voter that has the newest entry. Raises ConnectionError if no voter replies."""

        async def ask() -> list[VoterStatus | BaseException]:
            asked = (read_status(parse_address(voter.address), Access(), REPLY_S) for voter in self.voters)
            return await asyncio.gather(*asked, return_exceptions=True)

        found = [each for each in asyncio.run(ask()) if isinstance(each, VoterStatus) and each.entry.state]
        if not found:
            raise ConnectionError("no voter replies")
        return max(found, key=lambda status: (status.entry, status.term))

    def state(self) -> QuorumState:
        """The state there."""
        state = self.status().state
        assert state
        return state

    def leader(self) -> Voter:
        """The voter that leads. Raises AssertionError if none does."""
        status = self.status()
        assert status.state
        address = status.state.voters.get(int(status.leader.partition(":")[0] or 0))
        assert address, "no voter leads"
        return next(voter for voter in self.voters if voter.address == address)

    def shard_of(self, slot: int) -> Shard:
        """The shard that serves a slot."""
        return next(shard for shard in self.state().shards if any(a <= slot <= b for a, b in shard.slots))

    def master_of(self, slot: int) -> Server:
        """The master of a slot. Raises AssertionError if it is not available."""
        server = self.server(self.shard_of(slot).master)
        assert is_master(server), "no live master"
        return server

    def replica_of(self, master: Server) -> Server:
        """A live replica of a master."""
        return self.replicas_of(master)[0]

    def replicas_of(self, master: Server) -> list[Server]:
        """All replicas of a master. Raises AssertionError if one is not available."""
        shard = next(shard for shard in self.quorum.shards if master in shard)
        replicas = [server for server in shard if server is not master]
        assert all(server.command("PING", timeout_s=REPLY_S) for server in replicas)
        return replicas

    def index_of(self, server: Server) -> int:
        """The number of a server's shard."""
        return next(index for index, shard in enumerate(self.quorum.shards) if server in shard)

    def server(self, address: str) -> Server:
        """The server at an address."""
        return next(server for server in self.nodes if server.address == address)

    def change(
        self, command: Callable[..., Coroutine[Any, Any, object]], *arguments: object, **options: object
    ) -> None:
        """Run a command of `redbroker cluster`. Raises ConnectionError if it fails."""
        try:
            asyncio.run(command(Settings(storage_url=self.url), *arguments, **options))
        except StorageError as error:
            raise ConnectionError(str(error)) from error

    def complete(self) -> bool:
        """Add what was removed. Returns whether all copies and voters belong to the cluster."""
        state = self.state()
        for index, (shard, servers) in enumerate(zip(state.shards, self.quorum.shards, strict=True)):
            for server in servers:
                if server.address not in shard.copies:
                    self.change(add_copy, index, server.address, overwrite=True)
        for voter in self.voters:
            if voter.address not in state.voters.values():
                self.change(add_voter, voter.address)
        return len(state.voters) == len(self.voters) and sum(len(shard.copies) for shard in state.shards) == len(
            self.nodes
        )

    def in_sync(self, server: Server) -> int:
        """How many copies of this server's shard are in sync."""
        return next(len(shard.in_sync) for shard in self.state().shards if server.address in shard.copies)

    def healthy(self) -> bool:
        """Whether all copies are in sync, in their present processes."""
        for shard in self.state().shards:
            servers = [self.server(copy) for copy in shard.copies]
            if any(shard.in_sync.get(server.address) != server.info("run_id") for server in servers):
                return False
            if not is_master(self.server(shard.master)):
                return False
        return True

    def heal(self) -> None:
        """Continue stopped processes, restart dead ones, and wait until all copies are in sync."""
        for process in (*self.voters, *self.nodes):
            if process.process is not None and process.process.poll() is None:
                process.cont()
            else:
                if isinstance(process, Server) and process.process and process.process.returncode != -signal.SIGKILL:
                    last = (process.directory / "log").read_text(errors="replace")[-1_000:]
                    log.info("%s had stopped by itself:\n%s", process.address, last)
                process.start()
        wait_until(self.complete, HEAL_S, "all copies and voters belong to the cluster")
        wait_until(self.healthy, HEAL_S, "all copies are in sync")


def is_master(server: Server) -> bool:
    """Whether a server says so."""
    return bool(server.command("ROLE", timeout_s=REPLY_S)[0] == b"master")
