"""The stand-ins of `MemoryServer` do what a real server does, and `app.test()` needs nothing outside its process."""

import gc
import socket
import struct
import subprocess
import sys
import threading
import weakref
from collections.abc import AsyncIterator
from typing import Any

import pytest

from redbroker import RedBroker
from redbroker.app.wiring.engine import open_engine, open_in_memory
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.client.clock import ManualClock
from redbroker.engine import Engine
from redbroker.engine.memory.server import MemoryServer
from redbroker.settings.config import Settings
from tests.support.storages import make_script
from tests.support.waiting import until

pytestmark = pytest.mark.slow


PACKED = struct.pack(">xhHiIq", -2, 65_535, -(2**31), 2**32 - 1, -(2**53))
REPLIES = {
    "return _VERSION": b"Lua 5.1",
    "return {1.9, -1.9, true, false, {'a', {}}, 2^53, nil, 1}": [1, -1, 1, None, [b"a", []], 2**53],
    "return {struct.unpack('>hHi4I4i8', ARGV[1], 2)}": [-2, 65_535, -(2**31), 2**32 - 1, -(2**53), 22],
    "return string.format('%d %016d %s %08x', 2^50, 2^40, '%d', 2^32 - 1)": (
        b"1125899906842624 0001099511627776 %d ffffffff"
    ),
    "local all = cjson.decode(ARGV[2]) return {all.a[1] == cjson.null, all.a[2], all.a[3], #all.b}": (
        [1, "é".encode(), 2**40, 0]
    ),
    "return cjson.encode({'a', 1, cjson.null, {b = {}}})": b'["a",1,null,{"b":{}}]',
    "redis.call('ZADD', KEYS[1], 2^50 + 0.5, 1e15) return redis.call('ZRANGE', KEYS[1], 0, 0, 'WITHSCORES')": (
        [b"1000000000000000", b"1125899906842624.5"]
    ),
    "return {redis.call('HGET', KEYS[1], 'a') == false, redis.call('HRANDFIELD', KEYS[1], 8, 'WITHVALUES')}": [1, []],
    "redis.call('HSET', KEYS[1], 1, 1, 2, 2) return #redis.call('HRANDFIELD', KEYS[1], 1, 'WITHVALUES')": 2,
    "redis.call('SET', KEYS[1], 1) return string.sub(redis.pcall('HGET', KEYS[1], 'a').err, 1, 9)": b"WRONGTYPE",
    "return #string.match(redis.call('INFO', 'replication'), 'master_replid:(%x+)')": 40,
    "local now = redis.call('TIME') return {#now[1], tonumber(now[2]) < 1e6}": [10, 1],
    "return redis.error_reply('UNKNOWN_TOPIC_ID why')": ErrorCode.UNKNOWN_TOPIC_ID,
    "return redis.call('NONSENSE')": ErrorCode.UNKNOWN_SERVER_ERROR,
    "return 1 + {}": ErrorCode.UNKNOWN_SERVER_ERROR,
}


@pytest.fixture(params=["memory", "memory without private methods", "valkey"])
async def engine(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Engine]:
    if request.param == "valkey":
        opened = open_engine(Settings(storage_url=request.getfixturevalue("valkey").url))
    else:
        monkeypatch.setattr(MemoryServer, "_send" if request.param == "memory" else "_call_directly", None)
        opened = open_in_memory(Settings(), ManualClock().now_ms)
    async with opened as engine:
        yield engine


async def run(engine: Engine, source: str) -> Any:
    args = (memoryview(PACKED), '{"a": [null, "é", 1099511627776], "b": {}}')
    try:
        return await engine.storage.run(make_script("test", source), [b"key"], args)
    except KafkaError as error:
        return error.code
    finally:
        await engine.storage.call(b"key", "DEL", b"key")


async def test_scripts_have_the_same_replies(engine: Engine) -> None:
    assert {source: await run(engine, source) for source in REPLIES} == REPLIES


async def test_a_message_of_a_script_arrives(engine: Engine) -> None:
    messages: list[bytes] = []
    await engine.notifications.listen(b"key", messages.append)

    async def arrives() -> bool:
        await run(engine, "redis.call('SPUBLISH', KEYS[1], 'text')")
        return b"text" in messages

    await until(arrives)  # a server drops what comes before the subscription is active


async def test_a_hash_needs_at_least_the_memory_of_its_content(engine: Engine) -> None:
    assert await engine.storage.call(b"key", "MEMORY", "USAGE", b"key", "SAMPLES", 5) is None
    await engine.storage.call(b"key", "HSET", b"key", "field", bytes(1000))
    assert 1005 <= await engine.storage.call(b"key", "MEMORY", "USAGE", b"key", "SAMPLES", 5) < 2000


def test_keys_expire_by_the_clock_of_their_server() -> None:
    clock = ManualClock(1_500)
    moved = MemoryServer(clock.now_ms)
    standing = MemoryServer(lambda: 1_500)
    for server in moved, standing:
        assert server.command("SET", "key", "value", "PX", 60_000, "NX") == b"OK"
    clock.advance(59)
    assert (moved.command("TIME"), moved.command("TTL", "key")) == ([b"60", b"500000"], 1)
    clock.advance(1.001)
    assert (moved.command("GET", "key"), standing.command("TTL", "key")) == (None, 60)


def test_a_repeated_read_follows_each_change() -> None:
    clock = ManualClock()
    server = MemoryServer(clock.now_ms)
    for change, expected in [
        ("HSET key a 1", b"1"),
        ("HINCRBY key a 1", b"2"),
        ("HSET other a 3", b"2"),
        ("RENAME other key", b"3"),
        ("FLUSHALL", None),
        ("HSET key a 4", b"4"),
        ("PEXPIRE key 1500", b"4"),
        ("PING", None),
    ]:
        server.command(*change.split())
        clock.advance(1)
        assert [server.command("HMGET", "key", "a").pop() for _ in range(2)] == [expected] * 2, change


def test_lua_does_not_keep_a_server_in_memory() -> None:
    server = weakref.ref(MemoryServer(lambda: 0))
    gc.collect()
    assert server() is None


async def test_a_test_has_no_socket_and_no_thread(monkeypatch: pytest.MonkeyPatch) -> None:
    threads = set(threading.enumerate())
    with monkeypatch.context() as patch:
        for name in "socket", "getaddrinfo":
            patch.setattr(socket, name, None)
        async with RedBroker().test() as t:
            await t.send("lines", "first")
            assert set(threading.enumerate()) <= threads


def test_only_tests_import_fakeredis() -> None:
    code = (
        "import sys, redbroker.broker.server, redbroker.engine.assembly, redbroker.pytest_plugin\n"
        "redbroker.RedBroker()\nassert not {'fakeredis', 'lupa'} & sys.modules.keys()"
    )
    subprocess.run([sys.executable, "-c", code], check=True)


def test_a_test_can_replace_redis_py_by_mocks() -> None:
    code = """
import asyncio, redis.asyncio, redbroker
from unittest.mock import Mock
async def main():
    async with redbroker.RedBroker().test() as t:
        await t.send("lines", "first")
        assert await t.sent("lines") == [b"first"]
redis.Redis = redis.ConnectionPool = redis.asyncio.Redis = mock = Mock()
asyncio.run(main())
assert redis.Redis is mock and not mock.mock_calls
"""
    subprocess.run([sys.executable, "-c", code], check=True)
