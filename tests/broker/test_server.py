"""A worker starts, serves and drains."""

import asyncio
import contextlib
import logging
import socket
import time
from typing import Any, cast

import anyio
import pytest

from redbroker.app.wiring.engine import open_engine
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.broker.server import Server
from redbroker.settings.config import Settings
from tests.support.kafka_port import create_server, serving
from tests.support.raw import (
    API_VERSIONS,
    DELAYED_KEY,
    ECHO_KEY,
    RawEngine,
    Stage,
    connected,
    request,
    serving_raw,
)
from tests.support.servers import free_port
from tests.support.waiting import until

pytestmark = pytest.mark.slow


@pytest.fixture
def anyio_backend(either_loop: Any) -> Any:
    return either_loop


def not_listening(**settings: Any) -> Server:
    return create_server(cast("Any", RawEngine()), Settings(**settings))


async def test_a_ready_worker_is_registered_with_its_address() -> None:
    async with serving_raw(rack="r1") as server:
        assert server.port > 0
        assert server.accepting
        assert cast("Any", server.engine.workers).registered == ("127.0.0.1", server.port, "r1")


@pytest.mark.parametrize(
    ("settings", "advertised"),
    [
        ({"advertise": "broker.example:19092"}, ("broker.example", 19092)),
        ({"advertise": "[::1]:9092"}, ("::1", 9092)),
        ({"advertise": "broker.example:0"}, ("broker.example", 9093)),
        ({"host": "0.0.0.0", "allow_anonymous": True}, (socket.gethostname(), 9093)),
        ({"host": "10.0.0.1", "allow_anonymous": True}, ("10.0.0.1", 9093)),
    ],
)
async def test_the_advertised_address_is_reachable(settings: dict[str, str], advertised: tuple[str, int]) -> None:
    [listener] = not_listening(port=9093, **settings).listeners
    assert listener.get_advertised_address(9093) == advertised


async def test_a_worker_listens_on_each_listener() -> None:
    texts = "a=plaintext://127.0.0.1:0", "b=plaintext://127.0.0.1:0,advertise=x.example:9"
    async with serving_raw(listeners=texts) as server:
        assert server.addresses == {"a": ("127.0.0.1", server.port), "b": ("x.example", 9)}
        assert cast("Any", server.engine.workers).registered == ("127.0.0.1", server.port, None)


@pytest.mark.skipif(not socket.has_dualstack_ipv6(), reason="this machine has no IPv6")
@pytest.mark.parametrize("others", [(), ("b=plaintext://127.0.0.1",)])
async def test_all_addresses_of_ipv6_include_those_of_ipv4(others: tuple[str, ...]) -> None:
    port = free_port()
    async with serving_raw(
        listeners=[f"{each}:{port}" for each in ("a=plaintext://[::]", *others)], allow_anonymous=True
    ):
        for host in ("127.0.0.1", "::1"):
            socket.create_connection((host, port), 5).close()


async def test_before_a_login_only_a_login_is_possible() -> None:
    async with serving_raw(listeners="a=sasl_plaintext://127.0.0.1:0") as server, connected(server) as client:
        client.send(request(ECHO_KEY, 1))
        assert await client.closed()


async def test_a_draining_worker_completes_open_requests_and_ends_delayed_ones(stage: Stage) -> None:
    gate = stage.gate(2)
    async with serving_raw(stage) as server, connected(server) as client, connected(server) as idle:
        client.send(request(DELAYED_KEY, 1) + request(ECHO_KEY, 2))
        await until(lambda: stage.started == [1])
        draining = asyncio.create_task(server.drain())
        assert await client.numbers(1) == [1]
        assert await idle.closed()
        assert not server.accepting
        gate.set()
        assert await client.numbers(1) == [2]
        assert await client.closed()
        await draining
        assert not server.connections
        assert cast("Any", server.engine.workers).deregistered == 1


async def test_a_worker_deregisters_before_it_stops_accepting(stage: Stage) -> None:
    async with serving_raw(stage) as server:
        workers = cast("Any", server.engine.workers)
        accepting = []

        async def deregister() -> None:
            accepting.append(server.accepting)

        workers.deregister = deregister
        await server.drain()
        assert accepting == [True]


@pytest.mark.parametrize(("workers", "stopped"), [(1, 1), (2, 1), (2, 2)])
async def test_clients_are_sent_away_only_if_another_worker_stays(valkey: Any, workers: int, stopped: int) -> None:
    settings = Settings(storage_url=valkey.url, port=0, http_port=None)
    async with contextlib.AsyncExitStack() as stack:
        engines = [await stack.enter_async_context(open_engine(settings)) for _ in range(workers)]
        servers = [await stack.enter_async_context(serving(engine, settings)) for engine in engines]
        first = servers[0]
        await stack.enter_async_context(connected(first))
        await until(lambda: first.connections and len(first.engine.workers.live()) == workers)
        await asyncio.gather(*(server.drain() for server in servers[:stopped]))
        assert first.broker.leaving == (stopped < workers)


async def test_a_drained_worker_rejects_connections(stage: Stage) -> None:
    async with serving_raw(stage) as server:
        await server.drain()
        with pytest.raises(ConnectionError):
            async with connected(server):
                pass


async def test_requests_that_exceed_the_drain_timeout_are_dropped(stage: Stage) -> None:
    stage.gate(1)
    async with serving_raw(stage, drain_ms=100) as server, connected(server) as client:
        client.send(request(ECHO_KEY, 1))
        await until(lambda: stage.started == [1])
        with anyio.fail_after(2):
            await server.drain()
        assert await client.closed()


async def test_a_second_drain_waits_for_the_first(stage: Stage) -> None:
    async with serving_raw(stage) as server:
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(server.drain())
            tasks.create_task(server.drain())
        assert cast("Any", server.engine.workers).deregistered == 1


async def test_a_worker_drains_if_redis_is_unreachable(stage: Stage, caplog: pytest.LogCaptureFixture) -> None:
    with caplog.at_level(logging.WARNING, "redbroker"):
        async with serving_raw(stage) as server, connected(server) as client:
            fails = KafkaError(ErrorCode.NOT_LEADER_OR_FOLLOWER, "Redis is away.")
            cast("Any", server.engine.workers).deregister_fails = fails
            client.send(API_VERSIONS)
            assert (await client.response())[0] == 99
            await server.drain()
    assert any("Redis is away" in line for line in caplog.messages)


async def test_a_port_in_use_raises_the_original_error(stage: Stage) -> None:
    async with serving_raw(stage) as server:
        with pytest.raises(OSError):
            async with serving(cast("Any", RawEngine()), Settings(port=server.port)):
                raise AssertionError("two servers on one port")


async def test_exceptions_of_the_block_are_not_wrapped(stage: Stage) -> None:
    with pytest.raises(ZeroDivisionError):
        async with serving_raw(stage):
            raise ZeroDivisionError


async def test_cancelling_a_server_closes_its_connections(stage: Stage) -> None:
    server = not_listening(port=0)
    running = asyncio.create_task(server.run())
    await server.ready.wait()
    async with connected(server) as client:
        await until(lambda: server.connections)
        running.cancel()
        assert await client.closed()
    with pytest.raises(asyncio.CancelledError):
        await running


async def test_the_lag_of_the_event_loop_is_measured(stage: Stage) -> None:
    async with serving_raw(stage) as server:
        await asyncio.sleep(0.05)
        time.sleep(0.5)  # noqa: ASYNC251  blocks the loop, as a slow handler would
        await until(lambda: server.metrics.loop_lag_s > 0.1)


async def test_a_worker_answers_only_after_it_has_registered() -> None:
    engine = cast("Any", RawEngine())
    port = free_port()
    waiting = asyncio.Event()
    stored = asyncio.Event()

    async def register(*_: Any) -> None:
        waiting.set()
        await stored.wait()

    engine.workers.register = register
    server = create_server(engine, Settings(port=port))
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(server.run)
        await waiting.wait()
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        with contextlib.closing(writer):
            writer.write(API_VERSIONS)
            with anyio.move_on_after(0.05) as early:
                await reader.read(1)
            stored.set()
            assert early.cancelled_caught
            assert await reader.read(1)
        await server.drain()
