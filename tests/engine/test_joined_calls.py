"""Joined calls have the replies, the errors and the effects that they would have alone."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Sequence
from typing import Any

import pytest

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.engine.joined_calls import CALLS_MAX, DATA_BYTES_MAX, JoinedCalls
from redbroker.engine.memory.storage import MemoryStorage
from redbroker.engine.redis.storage import RedisStorage
from redbroker.engine.scripts import Script, script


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
    futures = [begin(calls, b"key%d" % number) for number in range(2 * CALLS_MAX + 1)]
    futures.append(begin(calls, b"large", data_bytes=DATA_BYTES_MAX + 1))
    assert set(await asyncio.gather(*futures)) == {0}
    assert [sent.is_joined for sent in scripts] == [False, True, True, False]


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
