"""acks=all waits for exactly the copies that the copy list on the master names.

The voter here has no keeper, so each test writes the copy list itself.
"""

import asyncio
import itertools
import time
from collections.abc import AsyncIterator, Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from redbroker.base.errors import KafkaError
from redbroker.engine.keys import copies_key
from redbroker.engine.redis.storage import RedisStorage
from redbroker.engine.redis.target import Access
from redbroker.engine.scripts import script
from redbroker.features import quorum
from redbroker.features.quorum.port_access import PortAccess
from redbroker.features.quorum.rules.state import QuorumState, Shard
from redbroker.features.quorum.voter_file import VoterFile
from redbroker.features.quorum.voter_port import VoterPort
from redbroker.features.quorum.voter_server import VoterServer
from tests.engine.log.logs import calls
from tests.engine.redis.replicated import stopped
from tests.support.clusters import a_master, in_step
from tests.support.replication_client import replication_client
from tests.support.servers import Server
from tests.support.storages import ONCE, Load, keys_of, opened

pytestmark = pytest.mark.slow


STEPS = itertools.count(1)


@pytest.fixture(scope="module")
def copies() -> Iterator[list[Server]]:
    """A master and two replicas."""
    with a_master(2) as servers:
        yield servers


@pytest.fixture
async def storage(copies: list[Server], tmp_path: Path) -> AsyncIterator[RedisStorage]:
    """A storage that finds the master through a voter. The copy list names both replicas."""
    voter = VoterServer(VoterFile(tmp_path), lambda: time.monotonic() * 1000)
    port = VoterPort(PortAccess(Access()), voter.run)
    address = "{}:{}".format(*port.listen("127.0.0.1", 0))
    accepting = asyncio.create_task(port.accept())
    names = tuple(each.address for each in copies)
    state = QuorumState("c", {1: address}, (Shard(names[0], names, {}),))
    await voter.run("JOIN", [b"c", b"1", state.to_json().encode()])
    name(copies[0], copies[1:])
    async with opened(f"redis+voters://{address}") as opened_storage:
        yield opened_storage
    accepting.cancel()
    await asyncio.wait([accepting])


def name(master: Server, required: list[Server]) -> None:
    """Write the copy list of the master."""
    names = " ".join(each.address for each in required)
    master.command("EVAL", script("name_copies", quorum.LUA).source, 1, copies_key(), 1, 1, next(STEPS), names, 1)


async def acked(storage: RedisStorage, key: str, number: int = 1, replicas: int = 1, timeout_ms: int = 5_000) -> int:
    """Write once with acks=all, and return the number of replicas that have it."""
    reply, count = await storage.run_acked(ONCE, keys_of(key), [number, b""], replicas=replicas, timeout_ms=timeout_ms)
    assert reply == number
    return int(count)


async def test_all_named_copies_must_have_a_write(copies: list[Server], storage: RedisStorage) -> None:
    assert await acked(storage, "all") == 2
    with stopped(copies[2]):
        assert await acked(storage, "all", 2, timeout_ms=300) == 0, "one replica would be enough by number"
        waiting = asyncio.create_task(acked(storage, "all", 3, timeout_ms=60_000))
        await asyncio.sleep(0.3)
        assert not waiting.done()
        name(copies[0], [copies[1]])  # the voters have dropped the copy
        waits = calls(copies[0], "wait")
        assert await asyncio.wait_for(waiting, 4) == 1
        assert calls(copies[0], "wait") - waits <= 2, "the next list that is read ends the wait"


async def test_a_copy_that_is_not_named_does_not_count(copies: list[Server], storage: RedisStorage) -> None:
    name(copies[0], [copies[1]])
    with stopped(copies[1]):
        assert await acked(storage, "named", timeout_ms=300) == 0, "the other replica has it, and may never lead"
    with stopped(copies[2]):
        assert await acked(storage, "named", 2) == 1


async def test_a_copy_that_joins_is_a_replica_from_then_on(copies: list[Server], storage: RedisStorage) -> None:
    """Otherwise append.lua would reject all writes, because too few replicas are connected."""
    name(copies[0], [])
    with stopped(copies[1]), stopped(copies[2]):
        await acked(storage, "joins", replicas=0)
    assert storage.non_replicas(0).count(b"port") == 2
    name(copies[0], copies[1:])
    await asyncio.to_thread(in_step, copies[0], 2)
    for _ in range(3):
        with pytest.raises(KafkaError):
            await acked(storage, "joins", 9)  # rejected, so nothing is written
    assert storage.non_replicas(0) == b""


async def test_a_migration_tool_does_not_count(copies: list[Server], storage: RedisStorage) -> None:
    with replication_client(copies[0], ahead=1_000_000), stopped(copies[2]):
        assert await acked(storage, "tool", timeout_ms=300) < 1
    with replication_client(copies[0], ahead=1_000_000):
        assert await acked(storage, "tool", 2) == 2


async def test_a_topic_that_needs_more_copies_than_are_in_sync_delays_nothing(
    copies: list[Server], storage: RedisStorage
) -> None:
    name(copies[0], [copies[1]])
    with stopped(copies[2]):
        started_s = time.monotonic()
        assert await acked(storage, "more", replicas=2, timeout_ms=60_000) == 1
        assert await acked(storage, "more", 2, replicas=1, timeout_ms=60_000) == 1
        assert time.monotonic() - started_s < 4


async def test_the_master_can_be_the_last_copy(copies: list[Server], storage: RedisStorage) -> None:
    name(copies[0], [])
    assert await acked(storage, "last", replicas=0) == 1, "all in-sync copies have it"
    name(copies[0], [copies[1]])
    with stopped(copies[1]):
        assert await acked(storage, "last", 2, replicas=0, timeout_ms=200) < 0


async def test_a_list_of_another_history_is_not_valid(copies: list[Server], storage: RedisStorage) -> None:
    """As on a master that the voters have not confirmed yet."""
    master = copies[0]
    assert await acked(storage, "history") == 2
    right = master.command("HGET", copies_key(), "rid")
    master.command("HSET", copies_key(), "rid", "0" * 40)
    waiting = asyncio.create_task(acked(storage, "history", 2))
    await asyncio.sleep(0.3)
    assert not waiting.done()
    master.command("CONFIG", "RESETSTAT")
    await asyncio.sleep(0.3)
    assert int(master.info("cmdstat_wait").partition("calls=")[2].partition(",")[0]) < 40, "it pauses meanwhile"
    master.command("HSET", copies_key(), "rid", right)
    assert await waiting == 2


async def test_many_calls_share_the_checks(copies: list[Server], storage: RedisStorage) -> None:
    copies[0].command("CONFIG", "RESETSTAT")
    async with Load(storage, [f"load{i}" for i in range(50)], replicas=1) as load:
        await load.goes_on(3_000)
    await load.check()
    assert load.errors == []
    reads = int(copies[0].info("cmdstat_hmget").partition("calls=")[2].partition(",")[0])
    assert reads < load.total / 10


async def test_a_voter_that_is_behind_does_not_lead_back_to_a_former_master(storage: RedisStorage) -> None:
    """Its state was valid before. The former master may lack newer topics, so they would seem to be deleted."""
    old = storage.topology
    new = replace(old, epoch=old.epoch + 1)
    storage.masters.apply(new)
    storage.masters.apply(old)
    assert storage.topology is new
    other = replace(old, quorum=replace(old.quorum, cluster_id="created again"))
    storage.masters.apply(other)
    assert storage.topology is other
