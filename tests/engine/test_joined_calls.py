"""Joined calls have the replies, the errors and the effects that they would have alone."""

import asyncio
import random
from collections.abc import Sequence
from typing import Any

import pytest

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.engine.joined_calls import CALLS_MAX, DATA_BYTES_MAX, EARLY_CALLS, JoinedCalls
from redbroker.engine.memory.storage import MemoryStorage
from redbroker.engine.redis.storage import RedisStorage
from redbroker.engine.scripts import Script, script
from redbroker.engine.slots import key_slot
from redbroker.features import jobs
from tests.support.clusters import Cluster
from tests.support.rewriting_proxy import error as failing
from tests.support.rewriting_proxy import proxy_to
from tests.support.servers import Server
from tests.support.storages import opened

pytestmark = pytest.mark.slow


def record_scripts(storage: Any, monkeypatch: pytest.MonkeyPatch) -> list[Script]:
    """Return a list that gets each script that `storage.run` sends from now on."""
    scripts = []
    run = storage.run

    def recording_run(lua_script: Script, keys: Sequence[bytes], args: Any) -> Any:
        scripts.append(lua_script)
        return run(lua_script, keys, args)

    monkeypatch.setattr(storage, "run", recording_run)
    return scripts


def begin(calls: JoinedCalls, key: bytes, job_id: str = "a", **options: Any) -> asyncio.Future[Any]:
    return calls.run("begin_unique", (key,), (job_id, 7, ""), **options)


@pytest.mark.parametrize("in_memory", [False, True])
@pytest.mark.parametrize("seed", range(5))
async def test_drawn_calls_end_as_they_do_alone(storage: RedisStorage, in_memory: bool, seed: int) -> None:
    server: Any = MemoryStorage(lambda: 0) if in_memory else storage
    calls = JoinedCalls(server)
    draw = random.Random(seed)
    names = draw.sample([b"{a}1", b"{a}2", b"{b}", b"{a}cancelled", b"{a}string"], draw.randint(1, 5))
    drawn = [(draw.choice(names), draw.choice("xyz"), draw.randrange(2)) for _ in range(150)]

    async def run_all(suffix: bytes, run: Any) -> tuple[list[Any], list[Any]]:
        await server.call(b"{a}", "HSET", b"{a}cancelled" + suffix, "x", "cancelled 1")
        await server.call(b"{a}", "SET", b"{a}string" + suffix, "no hash")
        futures = [run((name + suffix,), (job_id, offset, "")) for name, job_id, offset in drawn]
        replies = await asyncio.gather(*futures, return_exceptions=True)
        hashes = [name + suffix for name in names if name != b"{a}string"]
        stored = [await server.call(key, "HMGET", key, *"xyz") for key in hashes]
        return [reply.code if isinstance(reply, KafkaError) else reply for reply in replies], stored

    alone = await run_all(b"alone", lambda keys, args: server.run(script("begin_unique"), keys, args))
    assert await run_all(b"joined", lambda keys, args: calls.run("begin_unique", keys, args)) == alone


async def test_a_command_has_a_limited_number_of_small_calls(
    storage: RedisStorage, monkeypatch: pytest.MonkeyPatch
) -> None:
    calls = JoinedCalls(storage)
    scripts = record_scripts(storage, monkeypatch)
    futures = [begin(calls, b"key%d" % number) for number in range(EARLY_CALLS + 2 * CALLS_MAX + 1)]
    assert len(scripts) == 1, "Redis was idle, so it gets the first calls at once"
    futures.append(begin(calls, b"large", data_bytes=DATA_BYTES_MAX + 1))
    assert set(await asyncio.gather(*futures)) == {0}
    assert [sent.is_joined for sent in scripts] == [True, False, True, True, False]


async def test_a_cancelled_call_and_one_that_cannot_be_encoded_do_not_affect_others(storage: RedisStorage) -> None:
    calls = JoinedCalls(storage)
    begin(calls, b"cancelled").cancel()
    broken = begin(calls, b"broken", "\ud800")
    assert await begin(calls, b"good") == 0
    with pytest.raises(UnicodeEncodeError):
        await broken
    assert await storage.call(b"cancelled", "EXISTS", b"cancelled") == 0

    cancelled_later = begin(calls, b"first")
    other = begin(calls, b"second")
    await asyncio.sleep(0)
    cancelled_later.cancel()
    assert await other == 0


async def test_each_call_learns_how_many_replicas_have_it(storage: RedisStorage) -> None:
    calls = JoinedCalls(storage)
    await storage.call(b"b", "HSET", b"b", "id", "cancelled 1")
    futures = [calls.run_acked("begin_unique", (key,), ("id", 1, ""), replicas=0, timeout_ms=1) for key in (b"a", b"b")]
    assert await asyncio.gather(*futures) == [(0, 0), (1, 0)]


async def test_all_calls_fail_if_redis_is_unavailable(storage: RedisStorage) -> None:
    calls = JoinedCalls(storage)
    futures = [begin(calls, b"a"), begin(calls, b"b")]
    await storage.close()
    errors = await asyncio.gather(*futures, return_exceptions=True)
    assert [error.code for error in errors] == [ErrorCode.NOT_LEADER_OR_FOLLOWER] * 2
    assert calls.mixes_slots


@pytest.mark.parametrize("rejection", ["CROSSSLOT Keys in request don't hash to the same slot", "ERR several shards"])
async def test_a_proxy_rejects_several_slots_only_once(valkey: Server, rejection: str) -> None:
    rejected = []

    def rewrite(words: list[bytes]) -> list[bytes] | None:
        if words[0] != b"EVALSHA" or len(set(map(key_slot, words[3 : 3 + int(words[2])]))) < 2:
            return None
        rejected.append(words)
        return failing(rejection)

    async with proxy_to(valkey, rewrite) as proxy, opened(proxy.url) as storage:
        calls = JoinedCalls(storage)
        for job_id in "xy":
            assert await asyncio.gather(begin(calls, b"a", job_id), begin(calls, b"b", job_id)) == [0, 0]
    assert len(rejected) == 1
    assert [valkey.command("HLEN", key) for key in "ab"] == [2, 2]


async def test_a_cluster_gets_a_call_for_each_slot(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    async with opened(cluster.url) as storage:
        calls = JoinedCalls(storage)
        scripts = record_scripts(storage, monkeypatch)
        keys = [b"{%d}joined%d" % (tag, number) for tag in range(4) for number in range(3)]
        assert set(await asyncio.gather(*(begin(calls, key) for key in keys))) == {0}
        assert [sent.is_joined for sent in scripts] == [True] * 4
        for key in keys:
            assert await storage.call(key, "DEL", key) == 1


async def test_one_removal_lets_all_joined_calls_write_to_a_full_redis(valkey: Server) -> None:
    async with opened(valkey.url) as storage:
        calls = JoinedCalls(storage, folder=jobs.LUA)
        await storage.call(b"taken", "HSET", b"taken", "queue", "another")  # its call returns before any write
        valkey.command("CONFIG", "RESETSTAT")
        valkey.command("CONFIG", "SET", "maxmemory", "1")
        try:
            futures = [calls.run("register_job", (key,), ("q", "{}", 60_000, 0)) for key in (b"taken", b"a", b"b")]
            assert await asyncio.gather(*futures) == [0, 1, 1]
        finally:
            valkey.command("CONFIG", "SET", "maxmemory", "0")
    assert b"cmdstat_hdel:calls=1," in valkey.command("INFO", "commandstats")
