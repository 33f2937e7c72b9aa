"""Errors of a proxy or an open slot: what is sent again, on which connection, and what the caller learns."""

import asyncio

import pytest

from redbroker import Producer
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.engine.slots import key_slot
from tests.support.clusters import a_cluster
from tests.support.errors import raises_code
from tests.support.rewriting_proxy import error, proxy_to
from tests.support.servers import Server
from tests.support.storages import ONCE, keys_of, make_script, opened
from tests.support.waiting import until

COUNT = make_script("count", "return redis.call('INCR', KEYS[1])")
SWITCHING = "ERR backend is switching"


@pytest.mark.parametrize("waits_for_replicas", [False, True])
async def test_a_call_continues_on_a_new_connection_after_an_unknown_error(
    valkey: Server, waits_for_replicas: bool
) -> None:
    broken_connections = set[int]()

    def rewrite(words: list[bytes]) -> list[bytes] | None:
        if b"counter" not in words:
            return None
        if not broken_connections:
            broken_connections.add(proxy.serving)
        return error(SWITCHING) if proxy.serving in broken_connections else None

    async with proxy_to(valkey, rewrite) as proxy, opened(proxy.url, storage_timeout_ms=60_000) as storage:
        if waits_for_replicas:
            calls = [storage.run_acked(COUNT, [b"counter"], [], replicas=1, timeout_ms=1) for _ in range(3)]
            counts = [count for count, _ in await asyncio.gather(*calls)]
        else:
            counts = await asyncio.gather(*(storage.run(COUNT, [b"counter"], []) for _ in range(3)))
    assert counts == [1, 2, 3]


async def test_a_call_that_must_not_run_twice_fails_and_a_later_one_gets_a_new_connection(valkey: Server) -> None:
    def rewrite(words: list[bytes]) -> list[bytes] | None:
        if b"first" not in words:
            return None
        return [b"EVAL", b"redis.call('INCR', 'counter') return redis.error_reply('ERR backend timed out')", b"0"]

    async with proxy_to(valkey, rewrite) as proxy, opened(proxy.url) as storage:
        with raises_code(ErrorCode.UNKNOWN_SERVER_ERROR):
            await storage.run(COUNT, [b"counter"], [b"first"], once=True)
        await until(lambda: storage.stats.lost)
        assert await storage.run(COUNT, [b"counter"], []) == 2


async def test_a_connection_stays_while_a_call_that_must_not_run_twice_waits_for_its_reply(valkey: Server) -> None:
    def rewrite(words: list[bytes]) -> list[bytes] | None:
        return [b"BLPOP", b"gate", b"0"] if b"second" in words else None

    async with proxy_to(valkey, rewrite) as proxy, opened(proxy.url, storage_timeout_ms=60_000) as storage:
        [node] = storage.masters.nodes.values()
        node.pipeline.renew_connection("A test asks for it.")
        second = storage.run(COUNT, [b"counter"], [b"second"], once=True)
        await until(lambda: valkey.info("blocked_clients") == "1")
        await until(lambda: node.pipeline.connection is None or node.pipeline.connection.pending[0] is second)
        valkey.command("RPUSH", "gate", "open")
        assert await second == [b"gate", b"open"]


async def test_an_unknown_error_that_lasts_reaches_the_caller(valkey: Server) -> None:
    attempts = []

    def rewrite(words: list[bytes]) -> list[bytes] | None:
        if b"counter" not in words:
            return None
        attempts.append(words[0])
        return error(SWITCHING)

    async with proxy_to(valkey, rewrite) as proxy, opened(proxy.url, storage_timeout_ms=3_000) as storage:
        with pytest.raises(KafkaError, match="backend is switching"):
            await storage.call(b"counter", "MEMORY", "USAGE", "counter")
        assert attempts == [b"MEMORY"], "services forbid it in their own words, so it is not repeated"
        with pytest.raises(KafkaError, match="backend is switching"):
            await storage.call(b"counter", "GET", "counter")
        assert attempts.count(b"GET") > 1


async def test_a_send_outlasts_a_failover_that_a_proxy_reports_behind_err(valkey: Server) -> None:
    rejections = []

    def rewrite(words: list[bytes]) -> list[bytes] | None:
        return rejections.pop() if rejections and any(b"tea" in word for word in words) else None

    # Without idempotence, only an error that proves that nothing was stored is retried.
    async with proxy_to(valkey, rewrite) as proxy, Producer(proxy.url, enable_idempotence=False) as producer:
        await producer.send("orders", b"first", partition=0)
        rejections += [error("ERR READONLY You can't write against a read only instance.")] * 3
        assert (await producer.send("orders", b"tea", partition=0)).offset == 1
    assert not rejections


@pytest.mark.parametrize("reply", ["ERR unknown command 'WAIT'", "ERR not in your plan"])
async def test_a_write_for_replicas_names_a_missing_wait(valkey: Server, reply: str) -> None:
    def rewrite(words: list[bytes]) -> list[bytes] | None:
        return error(reply) if words[0] == b"WAIT" else None

    async with proxy_to(valkey, rewrite) as proxy, opened(proxy.url) as storage:
        with pytest.raises(KafkaError, match=f"does not run WAIT.*{reply}.*replicas=0") as raised:
            await storage.run_acked(COUNT, [b"counter"], [], replicas=1, timeout_ms=60_000)
        assert raised.value.may_be_done
        assert await storage.call(b"counter", "GET", "counter") == b"1"


@pytest.mark.slow
@pytest.mark.parametrize("moved_keys", [0, 1])
async def test_the_error_names_an_open_slot_and_sends_continue_when_it_is_closed(
    moved_keys: int, caplog: pytest.LogCaptureFixture
) -> None:
    slot = key_slot(b"orders:0")
    with a_cluster(2, 0, "--cluster-node-timeout", "15000") as cluster:
        async with Producer(cluster.url) as producer, opened(cluster.url) as storage:
            await producer.send("orders", b"before", partition=0)
            [target] = [node for node in cluster.nodes if node is not cluster.master_of(slot)]
            steps = cluster.migrate_key_by_key(slot, target)
            for _ in range(1 + moved_keys):
                next(steps)
            waiting = asyncio.ensure_future(producer.send("orders", b"meanwhile", partition=0))
            await until(lambda: f"moving slot {slot} key by key" in caplog.text)
            keys = (keys_of("orders:0")[0], b"{orders:0}absent")
            calls = [storage.run(ONCE, keys, [number, ""]) for number in (1, 2)]
            errors = await asyncio.gather(*calls, return_exceptions=True)
            assert all(isinstance(error, KafkaError) and f"slot {slot} " in error.message for error in errors)

            await asyncio.to_thread(list, steps)
            assert (await waiting).offset == 1
