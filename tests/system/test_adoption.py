"""A system passes to voters and back. In each phase, a master is killed while old and new clients write."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable

import pytest

from redbroker.features.quorum.adoption import adopt, finish, go_back
from redbroker.settings.config import Settings
from tests.features.quorum.test_adoption import Writer, lost, master_of_records
from tests.features.quorum.test_adoption import processes as processes
from tests.features.quorum.test_adoption import voters as voters
from tests.support.clusters import a_cluster, a_sentinel
from tests.support.quorum import DURABLE, Quorum, Voter
from tests.support.servers import Server

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]


class Way:
    """The phases of a move, with the longest pause of each client."""

    def __init__(self, old: Settings, quorum: Quorum, fail: Callable[[Server], None]) -> None:
        self.old = old
        self.quorum = quorum
        self._fail = fail
        self.writers: list[Writer] = []
        self.pauses: dict[str, float] = {}
        for server in quorum.shards[0]:
            server.command("CONFIG", "SET", "appendonly", "yes", "appendfsync", "always")
            server.options += DURABLE

    @contextlib.asynccontextmanager
    async def writing(self, name: str, url: str) -> AsyncIterator[Writer]:
        async with Writer(name, url) as writer:
            self.writers.append(writer)
            yield writer

    async def phase(self, name: str, *writers: Writer, kill: bool = False) -> None:
        """Return when all writers have continued, after the master was killed and started again."""
        if kill:
            master = await asyncio.to_thread(master_of_records, self.quorum)
            await asyncio.to_thread(self._fail, master)
            await asyncio.sleep(3)
            await asyncio.to_thread(master.start)
        await asyncio.gather(*(writer.wait_for_more(100) for writer in writers))
        if kill:
            await asyncio.to_thread(self.quorum.wait_in_sync, 40)
        for writer in writers:
            self.pauses[f"{name}, {writer.name}"] = writer.longest_s
            writer.longest_s = 0.0

    async def go(self) -> None:
        old = self.old
        new = self.quorum.settings
        async with self.writing("old", old.storage_url) as before:
            await adopt(old, new, copies_min=1)
            await self.phase("adopted", before)
            async with self.writing("new", self.quorum.url) as writer:
                await asyncio.to_thread(self.quorum.wait_in_sync)
                await self.phase("failover by Redis", before, writer, kill=True)
                await before.stop()
                await finish(old, new)
                await self.phase("finished", writer)
                await self.phase("failover by voters", writer, kill=True)
                await go_back(old, new)
                await self.phase("back", writer)
                async with self.writing("old again", old.storage_url) as after:
                    await self.phase("failover by Redis again", after, writer, kill=True)
        assert await lost(old.storage_url, *self.writers) == set()

    def report(self) -> None:
        for name, pause_s in self.pauses.items():
            print(f"{pause_s:6.2f} s  {name}")
        print(f"{sum(len(writer.acked) for writer in self.writers):,} records were acknowledged")


def test_sentinel_to_voters_and_back(voters: list[Voter]) -> None:
    with a_sentinel() as sentinels:

        def fail(master: Server) -> None:
            master.kill()
            with contextlib.suppress(Exception):  # the voters select the masters: it monitors none
                sentinels.sentinel.command("SENTINEL", "SET", "mymaster", "down-after-milliseconds", "1000")

        quorum = Quorum([[sentinels.master, sentinels.replica]], voters, {})
        way = Way(Settings(storage_url=sentinels.url), quorum, fail)
        try:
            asyncio.run(way.go())
        finally:
            way.report()


def test_redis_cluster_to_voters_and_back(voters: list[Voter]) -> None:
    with a_cluster(3, 1) as cluster:
        way = Way(Settings(storage_url=cluster.url), Quorum([cluster.nodes], voters, {}), Server.kill)
        try:
            asyncio.run(way.go())
        finally:
            way.report()
