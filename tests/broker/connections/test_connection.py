"""One client connection: order, concurrency, limits and timeouts, on both event loops, with and without TLS."""

import asyncio
import contextlib
import logging
import struct
from collections.abc import AsyncIterator
from typing import Any, cast

import pytest

from redbroker.broker.api import APIS
from redbroker.broker.server import Server
from redbroker.broker.state.frame_budget import FRAME_OVERHEAD_BYTES
from tests.support.certificates import Authority, Certificate
from tests.support.raw import (
    API_VERSIONS,
    BARE_KEY,
    DELAYED_KEY,
    ECHO_KEY,
    LARGE_KEY,
    SILENT_KEY,
    Client,
    Stage,
    connected,
    framed,
    request,
    serving_raw,
)
from tests.support.waiting import ATTEMPTS, stalls, until

pytestmark = pytest.mark.slow


@pytest.fixture
def anyio_backend(either_loop: Any) -> Any:
    return either_loop


@pytest.fixture(scope="module")
def certificate(tmp_path_factory: pytest.TempPathFactory) -> Certificate:
    return Authority(tmp_path_factory.mktemp("tls")).issue("worker", "127.0.0.1")


@pytest.fixture(autouse=True, params=["plain", "tls"])
def protocol(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch, certificate: Certificate) -> None:
    """Run every test with TLS, too."""
    if request.param == "tls":
        settings = {"listeners": "a=ssl://127.0.0.1:0", "tls_cert_file": certificate.both}
        monkeypatch.setattr("tests.support.raw.FREE_PORT", settings)


@pytest.fixture
async def server(stage: Stage) -> AsyncIterator[Server]:
    """A worker with the default limits."""
    async with serving_raw(stage) as server:
        yield server


@pytest.fixture
async def client(server: Server) -> AsyncIterator[Client]:
    async with connected(server) as client:
        yield client


def padded(number: int, filler: bytes) -> bytes:
    """An echo request with more bytes at its end."""
    return framed(struct.pack(">hhih", ECHO_KEY, 0, number, -1) + struct.pack(">q", number) + filler)


async def test_responses_are_sent_in_the_order_of_requests(server: Server, client: Client, stage: Stage) -> None:
    gate = stage.gate(1)
    client.send(b"".join(request(ECHO_KEY, n) for n in (1, 2, 3)))
    await until(lambda: stage.ended == [2, 3])
    [connection] = server.connections
    assert repr(connection).startswith("<ClientConnection of User:ANONYMOUS from 127.0.0.1 to ")
    assert repr(connection).endswith(": reading, 3 open requests, 0 waiting>")
    gate.set()
    assert await client.numbers(3) == [1, 2, 3]


async def test_requests_begin_in_the_order_of_arrival(client: Client, stage: Stage) -> None:
    client.send(b"".join(request(ECHO_KEY, n) for n in range(250)))
    assert await client.numbers(250) == list(range(250))
    assert stage.started == list(range(250))


async def test_a_request_can_arrive_byte_by_byte(client: Client) -> None:
    for byte in request(ECHO_KEY, 5):
        client.send(bytes([byte]))
        await asyncio.sleep(0)
    assert await client.numbers(1) == [5]


async def test_a_large_frame_between_small_ones_is_received(stage: Stage) -> None:
    filler = bytes(range(256)) * 20_000
    async with serving_raw(stage, control_frame_bytes_max=10_000_000) as server, connected(server) as client:
        large = padded(2, filler)
        client.send(request(ECHO_KEY, 1) + large + request(ECHO_KEY, 3))
        assert await client.numbers(3) == [1, 2, 3]
        assert stage.started == [1, 2, 3]
        await until(lambda: server.budget.held_bytes == 0)


async def test_the_number_of_open_requests_is_limited(stage: Stage) -> None:
    gates = [stage.gate(n) for n in range(30)]
    async with serving_raw(stage, requests_in_flight_max=4) as server, connected(server) as client:
        client.send(b"".join(request(ECHO_KEY, n) for n in range(30)))
        await until(lambda: stage.running == 4)
        for gate in gates:
            gate.set()
        assert await client.numbers(30) == list(range(30))
        assert stage.running_max == 4


async def test_the_size_of_open_requests_is_limited(stage: Stage, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("redbroker.broker.connections.connection.OPEN_BYTES_MAX", 300)
    gates = [stage.gate(n) for n in range(4)]
    async with serving_raw(stage) as server, connected(server) as client:
        client.send(b"".join(request(ECHO_KEY, n) for n in range(3)))
        await until(lambda: stage.running == 3)
        client.send(request(ECHO_KEY, 3))
        await asyncio.sleep(0.05)
        assert stage.started == [0, 1, 2]
        for gate in gates:
            gate.set()
        assert await client.numbers(4) == [0, 1, 2, 3]


async def test_many_busy_connections_have_fewer_open_requests(stage: Stage, monkeypatch: pytest.MonkeyPatch) -> None:
    nbytes = len(request(ECHO_KEY, 0)) + FRAME_OVERHEAD_BYTES
    monkeypatch.setattr("redbroker.broker.connections.connection.OPEN_BYTES_MAX", 3 * nbytes)
    gates = [stage.gate(n) for n in range(10)]
    async with serving_raw(stage) as server, connected(server) as other, connected(server) as client:
        other.send(b"".join(request(ECHO_KEY, n) for n in range(8)))
        await until(lambda: stage.running == 8)
        client.send(request(ECHO_KEY, 8))
        await until(lambda: stage.running == 9)
        client.send(request(ECHO_KEY, 9))
        await asyncio.sleep(0.05)
        assert stage.running == 9
        for gate in gates[8:]:
            gate.set()
        assert await client.numbers(2) == [8, 9]  # without waiting for the other connection
        for gate in gates:
            gate.set()


async def test_a_request_without_response_does_not_block_later_ones(client: Client) -> None:
    client.send(request(ECHO_KEY, 1) + request(SILENT_KEY, 2) + request(ECHO_KEY, 3))
    assert await client.numbers(2) == [1, 3]
    client.send(request(SILENT_KEY, 4) + request(ECHO_KEY, 5))
    assert await client.numbers(1) == [5]


async def test_a_request_waits_for_the_responses_to_earlier_ones(client: Client, stage: Stage) -> None:
    gates = stage.gate(1), stage.gate(4)
    client.send(request(ECHO_KEY, 1) + request(LARGE_KEY, 1_000_000) + request(SILENT_KEY, 3))
    client.send(request(ECHO_KEY, 4) + request(ECHO_KEY, 5) + request(LARGE_KEY, 6))
    await until(lambda: stage.started == [1])
    await asyncio.sleep(0.02)
    gates[0].set()
    assert await client.numbers(1) == [1]
    number, body = await client.response()
    assert (number, len(body)) == (1_000_000, 1_000_004)
    await until(lambda: stage.started == [1, 1_000_000, 3, 4, 5] and stage.ended == [1, 5])
    gates[1].set()
    assert await client.numbers(3) == [4, 5, 6]


async def test_a_delayed_request_is_cancelled_when_its_client_disconnects(server: Server, stage: Stage) -> None:
    async with connected(server) as client:
        client.send(request(DELAYED_KEY, 1))
        await until(lambda: stage.started == [1])
    await until(lambda: stage.cancelled == [1])
    await until(lambda: not server.connections and server.budget.held_bytes == 0)


async def test_other_requests_run_to_their_end_when_their_client_disconnects(server: Server, stage: Stage) -> None:
    gate = stage.gate(1)
    async with connected(server) as client:
        client.send(request(ECHO_KEY, 1))
        await until(lambda: stage.started == [1])
    await until(lambda: not server.connections)
    gate.set()
    await until(lambda: stage.ended == [1])
    assert stage.cancelled == []


async def test_requests_behind_one_that_closes_the_connection_need_no_memory(stage: Stage) -> None:
    """Otherwise, a client without any right could use up the memory for the requests of all others."""
    async with serving_raw(stage, requests_in_flight_max=5) as server, connected(server) as client:
        client.send(b"".join(request(BARE_KEY, n) for n in range(40)))
        assert await client.closed()
        await until(lambda: not server.connections)
        await until(lambda: server.budget.held_bytes == 0)


async def test_received_frames_are_processed_after_their_client_has_disconnected(stage: Stage) -> None:
    async with serving_raw(stage, requests_in_flight_max=2) as server:
        async with connected(server) as client:
            client.send(b"".join(request(ECHO_KEY, n) for n in range(20)) + request(DELAYED_KEY, 99))
            client.writer.close()
            await client.writer.wait_closed()
        await until(lambda: stage.started[:20] == list(range(20)) and not server.connections)
        await until(lambda: server.budget.held_bytes == 0)


async def test_of_the_frames_beyond_the_limit_only_pipelined_ones_are_processed_after_a_disconnect(
    stage: Stage,
) -> None:
    async with serving_raw(stage, requests_in_flight_max=3) as server:
        async with connected(server, receive_bytes=4096) as client:
            client.send(request(LARGE_KEY, 20_000_000))
            client.send(b"".join(request(ECHO_KEY if n % 10 == 0 else SILENT_KEY, n) for n in range(1_000)))
            await until(lambda: stage.started)
            await asyncio.sleep(0.05)
        await until(lambda: not server.connections and server.budget.held_bytes == 0)
        assert stage.ended == list(range(0, 1_000, 10))
        assert len(stage.started) < 150


async def test_a_client_that_does_not_read_its_responses_is_disconnected(stage: Stage) -> None:
    async with (
        serving_raw(stage, stalled_connection_ms=400) as server,
        connected(server, receive_bytes=4_096) as client,
        connected(server) as other,
    ):
        client.writer.transport.set_write_buffer_limits(high=1 << 30)
        client.send(request(LARGE_KEY, 2_000_000) * 500)
        await until(lambda: stage.started)
        await until(lambda: server.budget.unread_bytes)
        await asyncio.sleep(0.1)
        other.send(API_VERSIONS)
        assert (await other.response())[0] == 99
        assert len(stage.started) < 10  # not 500 times 2 MB
        await until(lambda: len(server.connections) == 1)
        assert server.metrics.connections_closed["stalled"] == 1
        await until(lambda: server.budget.held_bytes == 0)
        assert len(stage.started) < 50, "the requests that remain are dropped"


async def test_a_client_that_reads_slowly_remains_connected(stage: Stage) -> None:
    for _ in range(ATTEMPTS):
        async with (
            serving_raw(stage, stalled_connection_ms=700) as server,
            connected(server, receive_bytes=4_096) as client,
            stalls() as stalled_s,
        ):
            client.send(request(LARGE_KEY, 8_000_000))
            with contextlib.suppress(asyncio.IncompleteReadError, ConnectionError):
                for _ in range(12):
                    await asyncio.sleep(0.1)
                    await client.reader.readexactly(300_000)
                if len(server.connections) == 1:
                    return
        assert sum(stalled_s) > 0.2, "it was disconnected, although no busy machine kept it from reading"
    pytest.fail("it was disconnected each time")


async def test_a_client_that_stops_inside_a_frame_is_disconnected(stage: Stage) -> None:
    async with serving_raw(stage, stalled_connection_ms=200) as server, connected(server) as client:
        client.send(request(ECHO_KEY, 1) + request(ECHO_KEY, 2)[:-3])
        assert await client.numbers(1) == [1]
        assert await client.closed()
        assert server.metrics.connections_closed == {"stalled": 1}


async def test_an_idle_connection_is_closed_unless_it_waits_for_a_response(stage: Stage) -> None:
    gate = stage.gate(1)
    async with (
        serving_raw(stage, idle_connection_ms=1_000) as server,
        connected(server) as idle,
        connected(server) as waiting,
    ):
        waiting.send(request(ECHO_KEY, 1))
        assert await idle.closed()
        assert server.metrics.connections_closed == {"idle": 1}
        gate.set()
        assert await waiting.numbers(1) == [1]


@pytest.mark.parametrize(
    ("bad", "reason"),
    [
        (request(32_000, 2), "unknown_api"),
        (request(ECHO_KEY, 2, version=9), "unsupported_version"),
        (request(ECHO_KEY, 2, body=b"\0"), "malformed"),
        (request(BARE_KEY, 2), "no_refusal"),
        (struct.pack(">i", -1), "malformed"),
        (struct.pack(">i", 2**31 - 1), "malformed"),
        (framed(b"abc"), "malformed"),
        (request(ECHO_KEY, 2, body=bytes(3_000_000)), "too_large"),
    ],
)
async def test_a_malformed_request_closes_the_connection_after_earlier_responses(
    stage: Stage, bad: bytes, reason: str, caplog: pytest.LogCaptureFixture
) -> None:
    gate = stage.gate(1)
    with caplog.at_level(logging.INFO, "redbroker"):
        async with serving_raw(stage) as server, connected(server) as client:
            client.send(request(ECHO_KEY, 1) + bad + request(ECHO_KEY, 3))
            await until(lambda: stage.started)
            await asyncio.sleep(0.02)
            gate.set()
            assert await client.numbers(1) == [1]
            assert await client.closed()
            assert server.metrics.connections_closed == {reason: 1}
            await until(lambda: server.budget.held_bytes == 0)
    assert len([line for line in caplog.messages if "is closed" in line]) == 1


async def test_a_malformed_frame_after_a_delayed_request_closes_the_connection_at_once(
    server: Server, stage: Stage
) -> None:
    async with connected(server) as client:
        client.send(request(DELAYED_KEY, 1))
        await until(lambda: stage.started == [1])
        client.send(request(32_000, 2))
        assert await client.closed(2)
    assert stage.cancelled == [1]
    async with connected(server) as client:
        client.send(request(DELAYED_KEY, 3) + request(ECHO_KEY, 4) + request(32_000, 5))  # 3 has not begun
        assert await client.closed(2)
    await until(lambda: not server.connections and server.budget.held_bytes == 0)


async def test_connections_above_the_limit_are_rejected(stage: Stage) -> None:
    async with (
        serving_raw(stage, connections_max=2) as server,
        connected(server) as first,
        connected(server),
    ):
        await until(lambda: len(server.connections) == 2)
        with contextlib.suppress(ConnectionResetError):  # with TLS, the handshake fails
            async with connected(server) as third:
                assert await third.closed()
        first.send(API_VERSIONS)
        assert (await first.response())[0] == 99
        assert server.metrics.connections_refused == 1
        cast("Any", server.engine.topics).configs.broker["max.connections"] = "3"  # takes effect without a restart
        async with connected(server) as third:
            third.send(API_VERSIONS)
            assert (await third.response())[0] == 99


async def test_clients_leave_files_for_redis(
    stage: Stage, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("redbroker.broker.server.raise_open_files_limit", lambda: 1)
    async with serving_raw(stage) as server, connected(server):
        await until(lambda: len(server.connections) == 1)
        with contextlib.suppress(ConnectionResetError):  # with TLS, the handshake fails
            async with connected(server) as second:
                assert await second.closed()
    assert "because 1 connections are open. fix: let the worker open more files (ulimit -n" in caplog.text


async def test_reading_pauses_while_frames_need_too_much_memory(stage: Stage) -> None:
    gate = stage.gate(1)
    async with (
        serving_raw(stage, frame_bytes_in_flight_max=500_000) as server,
        connected(server) as large,
        connected(server) as other,
    ):
        large.send(padded(1, bytes(600_000)))
        await until(lambda: stage.started == [1])
        assert server.budget.full
        other.send(API_VERSIONS)
        with pytest.raises(TimeoutError):
            await other.response(0.2)
        gate.set()
        assert await large.numbers(1) == [1]
        assert (await other.response())[0] == 99


async def test_unread_responses_cannot_use_up_the_memory(stage: Stage) -> None:
    async with serving_raw(stage, frame_bytes_in_flight_max=25_000_000) as server, contextlib.AsyncExitStack() as stack:
        for number in range(1, 4):
            client = await stack.enter_async_context(connected(server, receive_bytes=4096))
            client.send(request(LARGE_KEY, 20_000_000))
            await until(lambda number=number: len(stage.started) == number)
        await until(lambda: len(server.connections) == 2)
        assert 30_000_000 < server.budget.unread_bytes <= 50_000_000
        assert len((await client.response(60))[1]) > 20_000_000, "the last client is not affected"
        await until(lambda: server.budget.unread_bytes < 25_000_000)
    await until(lambda: server.budget.unread_bytes == 0)


async def test_a_large_request_without_records_counts_with_the_memory_of_its_objects(
    server: Server, client: Client, stage: Stage
) -> None:
    gate = stage.gate(1)
    client.send(padded(1, bytes(100_000)))
    await until(lambda: stage.started == [1])
    assert server.budget.held_bytes > 3_000_000
    gate.set()
    assert await client.numbers(1) == [1]
    await until(lambda: server.budget.held_bytes == 0)


async def test_if_memory_is_short_incomplete_frames_are_received_one_after_the_other(stage: Stage) -> None:
    async with serving_raw(stage, frame_bytes_in_flight_max=1_000_000) as server:

        async def send_large(number: int) -> None:
            async with connected(server) as client:
                client.send(padded(number, bytes(900_000)))
                assert await client.numbers(1) == [number]

        async with asyncio.timeout(10), asyncio.TaskGroup() as tasks:
            for number in range(12):
                tasks.create_task(send_large(number))
        assert sorted(stage.ended) == list(range(12))
        await until(lambda: server.budget.held_bytes == 0 and not server.budget.full)


async def test_a_draining_worker_serves_throttled_clients_at_once(
    stage: Stage, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with serving_raw(stage, drain_ms=20_000) as server, connected(server) as client:
        plain = APIS[ECHO_KEY].handler
        assert plain is not None

        async def throttled(request: Any, ctx: Any) -> Any:
            ctx.throttle_ms = 30_000
            return await plain(request, ctx)

        monkeypatch.setattr(APIS[ECHO_KEY], "handler", throttled)
        client.send(request(LARGE_KEY, 1) + request(ECHO_KEY, 2) + request(LARGE_KEY, 3) + request(ECHO_KEY, 4))
        await until(lambda: stage.ended == [2])
        began_s = asyncio.get_running_loop().time()
        await server.drain()
        assert asyncio.get_running_loop().time() - began_s < 10, "it waits neither for drain_ms nor for the throttle"
        assert await client.numbers(4) == [1, 2, 3, 4]


async def test_the_worker_does_not_read_from_a_throttled_client(stage: Stage, monkeypatch: pytest.MonkeyPatch) -> None:
    """The response is sent at once, but the worker stops reading, because some clients do not pause (KIP-219).

    Of several pauses, the one that ends last counts.
    """
    async with serving_raw(stage) as server, connected(server) as client:
        plain = APIS[ECHO_KEY].handler
        assert plain is not None

        async def throttled(request: Any, ctx: Any) -> Any:
            ctx.throttle_ms = {1: 300, 2: 10}.get(request.number, 0)
            return await plain(request, ctx)

        monkeypatch.setattr(APIS[ECHO_KEY], "handler", throttled)
        loop = asyncio.get_running_loop()
        began_s = loop.time()
        client.send(request(ECHO_KEY, 1) + request(ECHO_KEY, 2))
        await until(lambda: stage.ended == [1, 2])
        client.send(request(ECHO_KEY, 3) + request(ECHO_KEY, 4))
        await until(lambda: stage.ended == [1, 2, 3, 4])
        assert loop.time() - began_s > 0.29
