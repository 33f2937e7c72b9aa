"""Calls to one real server: order, sizes, errors, and a server that stops, dies or loses its scripts."""

import asyncio
import gc
import time
from typing import Any

import pytest

from redbroker.base.errors import ErrorCode, KafkaError
from tests.support.errors import raises_code
from tests.support.servers import Server
from tests.support.storages import ONCE, Load, keys_of, make_script, opened
from tests.support.waiting import at_best_within, until

pytestmark = pytest.mark.slow


async def test_arguments_of_all_types_arrive_unchanged(valkey: Server) -> None:
    async with opened(valkey.url) as storage:
        big = bytes(range(256)) * 40
        words = [b"bytes", "text é", 17, memoryview(b"view"), big, memoryview(big)[1:], bytearray(b"array"), b""]
        await storage.call(b"list", "RPUSH", "list", *words)
        expected = [b"bytes", "text é".encode(), b"17", b"view", big, big[1:], b"array", b""]
        assert await storage.call(b"list", "LRANGE", "list", 0, -1) == expected


async def test_replies_arrive_in_order(valkey: Server) -> None:
    async with opened(valkey.url) as storage:
        calls = [storage.run(ONCE, keys_of("order"), [n, b"v" * (n % 3 * 2000)]) for n in range(1, 500)]
        assert await asyncio.gather(*calls) == list(range(1, 500))


async def test_an_error_of_a_script_is_raised_as_the_kafka_error(valkey: Server) -> None:
    async with opened(valkey.url) as storage:
        with pytest.raises(KafkaError) as rejected:
            await storage.run(ONCE, keys_of("rejection"), [7, b""])
        assert rejected.value.code is ErrorCode.OUT_OF_ORDER_SEQUENCE_NUMBER
        assert rejected.value.message == "after 0"
        raising = make_script("raising", "return redis.call('NONSENSE')")
        with raises_code(ErrorCode.UNKNOWN_SERVER_ERROR):
            await storage.run(raising, [b"k"], [])


async def test_calls_stay_in_order_if_the_scripts_are_missing(valkey: Server) -> None:
    async with opened(valkey.url) as storage, Load(storage, [f"flush{i}" for i in range(20)]) as load:
        for _ in range(10):
            await asyncio.to_thread(valkey.command, "SCRIPT", "FLUSH")
            await load.goes_on(100)
    assert load.errors == []


async def test_a_missing_script_is_sent_with_its_source_and_later_calls_wait(valkey: Server) -> None:
    async with opened(valkey.url) as storage:
        calls = [storage.run(ONCE, keys_of("whole"), [n, b"x" * 3000]) for n in range(1, 4)]
        await asyncio.sleep(0)
        calls += [storage.run(ONCE, keys_of("whole"), [n, b"x"]) for n in range(4, 20)]
        assert await asyncio.gather(*calls) == list(range(1, 20))


async def test_after_a_server_is_killed_each_acknowledged_write_exists_once() -> None:
    with Server("--appendonly", "yes", "--appendfsync", "always") as server:
        async with opened(server.url) as storage:
            async with Load(storage, [f"killed{i}" for i in range(10)]) as load:
                for _ in range(3):
                    await load.goes_on(500)
                    await asyncio.to_thread(server.restart)
                    await load.goes_on()
            await load.check()
            assert {error.code for error in load.errors} <= {ErrorCode.NOT_LEADER_OR_FOLLOWER}


async def test_a_call_with_once_is_not_sent_again() -> None:
    with Server() as server:
        async with opened(server.url) as storage:
            server.stop()
            once = storage.run(ONCE, keys_of("once"), [1, b""], once=True)
            again = storage.run(ONCE, keys_of("again"), [1, b""])
            await asyncio.sleep(0.05)
            await asyncio.to_thread(server.restart)
            with raises_code(ErrorCode.REQUEST_TIMED_OUT):
                await once
            assert await again == 1


async def test_calls_time_out_while_a_server_hangs_and_succeed_afterwards() -> None:
    with Server() as server:
        async with opened(server.url, storage_timeout_ms=500) as storage:

            async def served(*words: str) -> Any:
                async with asyncio.timeout(10):
                    while True:
                        try:
                            return await storage.call(b"k", *words)
                        except KafkaError as error:
                            assert error.retriable

            async def hang() -> float:
                await served("SET", "k", "1")
                server.stop()
                start = time.monotonic()
                with pytest.raises(KafkaError) as failed:
                    await storage.call(b"k", "GET", "k")
                took_s = time.monotonic() - start
                assert failed.value.code is ErrorCode.REQUEST_TIMED_OUT
                with pytest.raises(KafkaError) as away:
                    await storage.call(b"k", "GET", "k")
                assert away.value.retriable
                server.cont()
                assert await served("GET", "k") == b"1"
                return took_s

            await at_best_within(0.7, hang)


async def test_calls_to_a_dead_server_fail_after_storage_retry_ms() -> None:
    with Server() as server:
        async with opened(server.url, storage_retry_ms=200) as storage:
            server.kill()
            await asyncio.sleep(0.05)

            async def failed_call() -> float:
                start = time.monotonic()
                with raises_code(ErrorCode.NOT_LEADER_OR_FOLLOWER):
                    await storage.call(b"k", "GET", "k")
                assert time.monotonic() - start > 0.15
                return time.monotonic() - start

            await at_best_within(0.5, failed_call)


async def test_if_a_call_fails_later_ones_for_the_same_log_fail() -> None:
    with Server() as server:
        async with opened(server.url, storage_retry_ms=1_500) as storage:
            server.kill()
            await until(lambda: storage.stats.lost)
            first = storage.run(ONCE, keys_of("log"), [1, b""])
            await asyncio.sleep(0.75)  # so the retries of the next calls end later
            second = storage.run(ONCE, keys_of("log"), [2, b""])
            other = storage.run(ONCE, keys_of("other"), [1, b""])
            await asyncio.wait([first])
            assert second.done() and not other.done()
            await asyncio.wait([other])
            errors = [call.exception() for call in (first, second, other)]
            assert all(isinstance(e, KafkaError) and e.code is ErrorCode.NOT_LEADER_OR_FOLLOWER for e in errors)


async def test_a_full_server_rejects_writes_and_can_be_read(caplog: pytest.LogCaptureFixture) -> None:
    with Server() as server:
        async with opened(server.url) as storage:
            await storage.run(ONCE, keys_of("full"), [1, b"first"])
            server.command("CONFIG", "SET", "maxmemory", "1mb")
            for _ in range(3):
                with raises_code(ErrorCode.KAFKA_STORAGE_ERROR):
                    await storage.run(ONCE, keys_of("full"), [2, b"x" * 100_000])
            [line] = [record.getMessage() for record in caplog.records if "rejects writes" in record.getMessage()]
            assert line.startswith(f"{server.address} rejects writes. Redis returned an error: OOM command not allowed")
            log, _ = keys_of("full")
            assert await storage.call(log, "XRANGE", log, "-", "+") == [[b"1-1", [b"b", b"first"]]]


async def test_calls_above_the_limit_are_rejected_and_the_others_succeed(valkey: Server) -> None:
    async with opened(valkey.url, storage_pending_max=10) as storage:
        calls = [storage.call(b"k", "INCR", "k") for _ in range(15)]
        replies = await asyncio.gather(*calls, return_exceptions=True)
        assert replies[:10] == list(range(1, 11))
        assert {error.code for error in replies[10:] if isinstance(error, KafkaError)} == {ErrorCode.REQUEST_TIMED_OUT}
        assert await storage.call(b"k", "INCR", "k") == 11


async def test_after_a_cancelled_call_the_others_receive_their_replies(valkey: Server) -> None:
    async with opened(valkey.url) as storage:
        calls = [storage.call(b"k", "INCR", "k") for _ in range(5)]
        calls[2].cancel()
        replies = await asyncio.gather(*calls, return_exceptions=True)
        assert [replies[i] for i in (0, 1, 3, 4)] == [1, 2, 4, 5]


async def test_pending_and_later_calls_fail_after_close(valkey: Server) -> None:
    async with opened(valkey.url) as storage:
        waiting = storage.call(b"k", "BLPOP", "nothing", 0)
        await asyncio.sleep(0.05)
    for call in (waiting, storage.call(b"k", "GET", "k")):
        with raises_code(ErrorCode.NOT_LEADER_OR_FOLLOWER):
            await call


async def test_large_writes_and_reads_succeed_while_writing_is_paused(valkey: Server) -> None:
    async with opened(valkey.url) as storage:
        big = bytes(3_000_000)
        calls = [storage.run(ONCE, keys_of("big"), [n, big]) for n in range(1, 21)]
        assert await asyncio.gather(*calls) == list(range(1, 21))
        log, _ = keys_of("big")
        assert [fields[1] for _, fields in await storage.call(log, "XRANGE", log, "-", "+")] == [big] * 20


async def test_an_abandoned_call_logs_nothing_when_the_storage_closes(valkey: Server) -> None:
    logged: list[dict[str, Any]] = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: logged.append(context))
    async with opened(valkey.url) as storage:
        await storage.call(b"k", "GET", "k")
        calls = [storage.call(b"k", "GET", "k") for _ in range(3)]
        waiting = asyncio.ensure_future(calls[0])
        calls[1].cancel()
    with pytest.raises(KafkaError, match="The storage was closed"):
        await waiting
    assert calls[1].cancelled()
    del calls, waiting
    gc.collect()
    await asyncio.sleep(0)
    assert not logged
