"""What the checks of members on Redis cost, and what they still find. Each engine stands for a process."""

import asyncio
import contextlib
import re
from collections import Counter
from collections.abc import AsyncIterator

import pytest

from redbroker.app.wiring.engine import open_engine
from redbroker.base.background import TaskSet
from redbroker.base.errors import KafkaError
from redbroker.engine import Engine
from redbroker.engine.keys import GroupKeys
from redbroker.engine.redis.routing import presence
from redbroker.engine.rules.presence import Sighting
from redbroker.engine.rules.share_group import JOIN, ShareHeartbeat
from redbroker.engine.slots import key_slot
from redbroker.settings.config import Settings
from tests.support.clusters import a_cluster
from tests.support.servers import Server

KEY = GroupKeys("rb", "q").presence


class Process:
    """A process with ten members of the group `q`."""

    def __init__(self, engine: Engine, name: str) -> None:
        assert engine.presence_link is not None
        self.engine = engine
        self.link = engine.presence_link
        self.member_ids = [f"{name}{number}" for number in range(10)]
        self.tasks = TaskSet()
        self.changes: asyncio.Queue[bool] = asyncio.Queue()

    async def join(self) -> None:
        await self.engine.topics.ensure("q", partitions=1)
        for member_id in self.member_ids:
            await self.engine.groups.share_heartbeat("q", ShareHeartbeat(member_id, JOIN, topics=("q",)))
            self.tasks.start(self.link.hold("q", member_id, self.changes.put_nowait))
            assert await self.changes.get()
        await self.check()

    async def check(self) -> list[Sighting]:
        return await asyncio.gather(*(self.link.check("q", member_id, []) for member_id in self.member_ids))

    async def list_absent(self) -> list[str]:
        return sorted(absent_id for sighting in await self.check() for absent_id in sighting.absent_ids)

    async def lose_subscriptions(self) -> None:
        """End the subscriptions so that this process does not notice it."""
        for channel, subscription in self.link._subscriptions.items():
            await subscription.connection.unsubscribe(channel)


@contextlib.asynccontextmanager
async def run_process(server: Server, name: str) -> AsyncIterator[Process]:
    async with open_engine(Settings(storage_url=server.url)) as engine:
        process = Process(engine, name)
        try:
            await process.join()
            yield process
        finally:
            await process.tasks.stop()


@pytest.fixture
async def ann(valkey: Server) -> AsyncIterator[Process]:
    async with run_process(valkey, "ann") as process:
        yield process


@pytest.fixture
async def ben(valkey: Server, ann: Process) -> AsyncIterator[Process]:
    """A process that has joined after the last check of `ann`."""
    async with run_process(valkey, "ben") as process:
        yield process


def count_commands(server: Server) -> Counter[bytes]:
    stats = re.findall(rb"cmdstat_(hrandfield|spublish):calls=(\d+)", server.command("INFO", "commandstats"))
    return Counter({name: int(calls) for name, calls in stats})


async def test_members_share_one_probe_that_tests_each_connection_once(valkey: Server, ben: Process) -> None:
    await ben.check()  # the first probe learns which channels to name
    earlier_counts = count_commands(valkey)
    assert all(sighting.is_present for sighting in await ben.check())
    assert count_commands(valkey) - earlier_counts == {b"hrandfield": 1, b"spublish": 2}


async def test_the_next_check_finds_each_member_of_a_dead_process_once(ann: Process, ben: Process) -> None:
    await ben.lose_subscriptions()
    assert await ann.list_absent() == ben.member_ids


@pytest.mark.parametrize(("holder", "absent_ids"), [("-", ["cai"]), ("+cai", []), ("=cai", ["cai"])])
async def test_a_probe_knows_each_kind_of_holder(
    valkey: Server, ann: Process, holder: str, absent_ids: list[str]
) -> None:
    era = valkey.command("HGET", KEY, "").decode()
    valkey.command("HSET", KEY, "cai", f"{era} {holder} 1")
    assert await ann.list_absent() == absent_ids


async def test_the_next_check_enters_a_new_era(ann: Process, ben: Process) -> None:
    await ann.engine.presence.check("q", "ann0", holder="", suspect_ids=[])
    await ben.check()
    await ben.lose_subscriptions()
    assert set(await ann.list_absent()) == set(ben.member_ids)


async def test_the_next_check_restores_lost_entries(valkey: Server, ann: Process) -> None:
    valkey.command("DEL", KEY)
    await ann.check()
    assert all(valkey.command("HMGET", KEY, *ann.member_ids))


async def test_the_next_check_shows_members_that_their_own_subscriptions_are_lost(ann: Process) -> None:
    await ann.lose_subscriptions()
    assert not any(sighting.is_present for sighting in await ann.check())


async def test_an_entry_is_written_only_to_renew_it(
    valkey: Server, ann: Process, monkeypatch: pytest.MonkeyPatch
) -> None:
    entry = valkey.command("HGET", KEY, "ann0")
    await asyncio.sleep(0.02)
    await ann.check()
    assert valkey.command("HGET", KEY, "ann0") == entry
    monkeypatch.setattr(presence, "RENEW_S", 0.01)
    await ann.check()
    assert valkey.command("HGET", KEY, "ann0") != entry


async def test_a_probe_that_fails_confirms_no_member(valkey: Server, ann: Process) -> None:
    valkey.command("SET", KEY, "no hash")
    checks = [ann.link.check("q", member_id, []) for member_id in ann.member_ids]
    results = await asyncio.gather(*checks, return_exceptions=True)
    assert all(isinstance(result, KafkaError) for result in results)
    valkey.command("DEL", KEY)
    assert all(sighting.is_present for sighting in await ann.check())


async def test_a_member_of_a_large_group_is_found_by_probes(valkey: Server, ann: Process) -> None:
    era = valkey.command("HGET", KEY, "").decode()
    valkey.commands(*[("HSET", KEY, f"client{number}", f"{era} +{number} {2**50}") for number in range(200)])
    valkey.command("HSET", KEY, "cai", f"{era} =cai 1")
    for _ in range(100):
        if absent_ids := await ann.list_absent():
            break
    assert absent_ids == ["cai"]


@pytest.mark.slow
async def test_a_move_ends_only_the_subscriptions_of_its_slot_and_begins_an_era() -> None:
    slot = key_slot(KEY)
    with a_cluster(2, 0, "--cluster-node-timeout", "60000", slots=[range(1, 16384), [0]]) as cluster:
        source, target = cluster.nodes
        async with run_process(source, "ann") as ann, asyncio.timeout(60):
            other_changes: asyncio.Queue[bool] = asyncio.Queue()
            ann.tasks.start(ann.link.hold("other", "ann", other_changes.put_nowait))
            assert await other_changes.get()
            era = source.command("HGET", KEY, "").decode()
            source.command("HSET", KEY, "stopped", f"{era} =stopped {2**50}")
            for master in (target, source):  # this blocks the process, so no check sees the other server
                cluster.migrate_atomically(slot, master)
            assert sorted([await ann.changes.get() for _ in range(20)]) == [False] * 10 + [True] * 10
            assert all(sighting.is_present and not sighting.absent_ids for sighting in await ann.check())
            assert other_changes.empty()
