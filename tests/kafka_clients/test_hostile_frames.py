"""Malicious and broken clients: the worker continues to run, its memory is limited, and other clients are not affected.

`REDBROKER_FUZZ_SECONDS=60 pytest tests/kafka_clients/test_hostile_frames.py -m long -k fuzz` fuzzes for a minute.
"""

import asyncio
import contextlib
import functools
import os
import random
import resource
import struct
import time
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any, cast

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from redbroker.broker.api import APIS, Api
from redbroker.broker.connections.frames import FIRST_BYTES
from redbroker.broker.dispatch import read_request
from redbroker.broker.server import Server
from redbroker.broker.session import CloseConnection
from redbroker.cli.wiring import load_apis
from redbroker.wire import schema
from tests.support import repetitions
from tests.support.raw import API_VERSIONS, ECHO_KEY, Stage, connected, framed, request, serving_raw
from tests.support.repetitions import in_long, quick_and_long
from tests.support.waiting import until
from tests.wire.samples import object_of

pytestmark = pytest.mark.slow


load_apis()
FUZZ_S = float(os.environ.get("REDBROKER_FUZZ_SECONDS", "1"))
HUGE = 2**31 - 1


@pytest.fixture(params=[pytest.param("asyncio", marks=pytest.mark.long), "uvloop"])
def anyio_backend(request: pytest.FixtureRequest) -> tuple[str, dict[str, Any]]:
    return "asyncio", {"use_uvloop": request.param == "uvloop"}


@pytest.fixture
def stage() -> Stage:
    return Stage()


def resident_bytes() -> int:
    """Return the resident memory of this process."""
    pages = int(Path("/proc/self/statm").read_text().split()[1])
    return pages * resource.getpagesize()


async def serves_others(server: Server) -> None:
    """Check that a new client receives its response at once."""
    async with connected(server) as client:
        client.send(API_VERSIONS)
        assert (await client.response(2))[0] == 99


@contextlib.asynccontextmanager
async def crowd(server: Server, count: int, sent: bytes) -> AsyncIterator[None]:
    """Connect many clients. Each sends these bytes, and remains connected during the block."""
    async with contextlib.AsyncExitStack() as stack:
        for client in [await stack.enter_async_context(connected(server)) for _ in range(count)]:
            client.send(sent)
        yield


@functools.cache
def sound_requests(every_version: bool) -> list[tuple[Api, int, bytes]]:
    """Return a short random request of every API, without the size of the frame.

    Without `every_version`, the APIs take turns: one has its oldest version, and the next one its newest.
    """
    dice = random.Random(1)
    requests = []
    for api in list(APIS.values()):
        one_version = api.high if api.key % 2 else api.low
        for version in range(api.low, api.high + 1) if every_version else [one_version]:
            flexible = version >= api.flexible
            head = struct.pack(">hhih", api.key, version, 1, 1) + b"c" + (b"\0" if flexible else b"")
            frames = []
            for _ in range(8):
                parts: list[Any] = [head]
                schema.get_encoder(api.request, version, flexible)(object_of(dice, api.request, version), parts.append)
                frames.append(b"".join(parts))
            chosen = next((frame for frame in frames if 30 < len(frame) < 300), min(frames, key=len))
            requests.append((api, version, chosen[:600]))
    return requests


@pytest.fixture(params=quick_and_long(False, True))
def sound(request: pytest.FixtureRequest) -> list[tuple[Api, int, bytes]]:
    """Valid requests: one for each API, and in the long run one for each version."""
    return sound_requests(every_version=request.param)


# --- the decoder alone ----------------------------------------------------------------------------------------


def decodes_or_rejects(frame: bytes) -> None:
    """Decode a frame. Fail on other exceptions, if it takes long, or if it needs much memory."""
    began_s = time.thread_time()
    with contextlib.suppress(CloseConnection):
        read_request(frame, feature_apis={})
    assert time.thread_time() - began_s < 1


@given(st.binary(max_size=200))
@settings(max_examples=300)
def test_random_bytes_are_decoded_or_rejected(frame: bytes) -> None:
    decodes_or_rejects(frame)


@pytest.mark.parametrize("examples", quick_and_long(100, 500))
def test_random_bytes_after_a_valid_header_are_decoded_or_rejected(examples: int) -> None:
    versions = [(api, version) for api in APIS.values() for version in range(api.low, api.high + 1)]

    @given(st.sampled_from(versions), st.binary(max_size=100))
    @settings(max_examples=examples)
    def check(api_version: tuple[Api, int], tail: bytes) -> None:
        api, version = api_version
        head = struct.pack(">hhih", api.key, version, 1, -1) + (b"\0" if version >= api.flexible else b"")
        decodes_or_rejects(head + tail)

    check()


@pytest.mark.parametrize(
    "claim", [struct.pack(">i", HUGE), b"\xff\xff\xff\xff\x07", b"\xff\xff\xff\xff\xff\xff\xff\x7f"]
)
def test_huge_sizes_of_arrays_and_strings_are_rejected_without_allocating_memory(
    sound: list[tuple[Api, int, bytes]], claim: bytes
) -> None:
    before = resident_bytes()
    for api, version, frame in sound:
        body = 11 + (version >= api.flexible)
        for at in range(body, len(frame) + 1):
            decodes_or_rejects(frame[:at] + claim)
            decodes_or_rejects(frame[:at] + claim + frame[at:])
    assert resident_bytes() - before < 30_000_000


def test_every_truncated_request_is_decoded_or_rejected(sound: list[tuple[Api, int, bytes]]) -> None:
    for _, _, frame in sound:
        for length in range(len(frame)):
            decodes_or_rejects(frame[:length])


def mutated(chance: random.Random, frame: bytes) -> bytes:
    """Change, remove, repeat or maximise a few bytes of a valid request."""
    data = bytearray(frame)
    for _ in range(chance.randint(1, 4)):
        at = chance.randrange(len(data) + 1)
        match chance.randrange(5):
            case 0:
                data[at : at + 1] = bytes([chance.randrange(256)])
            case 1:
                del data[at : at + chance.randint(1, 8)]
            case 2:
                data[at:at] = chance.randbytes(chance.randint(1, 8))
            case 3:
                data[at : at + 4] = chance.choice(
                    (b"\x7f\xff\xff\xff", b"\x80\0\0\0", b"\xff\xff\xff\xff", b"\0\0\0\0")
                )
            case 4:
                data[at:at] = data[at : at + chance.randint(1, 30)]
    return bytes(data)


@pytest.mark.parametrize(("every_version", "fuzz_s"), [(False, 0.2), *in_long((True, FUZZ_S))])
def test_fuzzed_requests_are_decoded_or_rejected(every_version: bool, fuzz_s: float) -> None:
    sound = sound_requests(every_version=every_version)
    seed = repetitions.seed_offset or int(time.time())
    chance = random.Random(seed)
    ends_s = time.monotonic() + fuzz_s
    while time.monotonic() < ends_s:
        frame = mutated(chance, chance.choice(sound)[2])
        try:
            decodes_or_rejects(frame)
        except BaseException:
            print(f"seed {seed}, frame {frame.hex()}")
            raise


# --- over a socket --------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("every_version", "fuzz_s"), [(False, 0.4), *in_long((True, FUZZ_S))])
async def test_fuzzed_streams_never_stop_the_worker(stage: Stage, every_version: bool, fuzz_s: float) -> None:
    """Send only random bytes. Each connection is closed or idle afterwards, and none needs memory."""
    seed = repetitions.seed_offset or int(time.time())
    print(f"seed {seed}")
    chance = random.Random(seed)
    requests = sound_requests(every_version=every_version)
    sound = [frame for api, _, frame in requests if api.name == "ApiVersions"] + [request(ECHO_KEY, 1)[4:]]
    async with serving_raw(stage, stalled_connection_ms=300) as server:
        ends_s = time.monotonic() + fuzz_s
        while time.monotonic() < ends_s:
            async with connected(server) as client:
                stream = b"".join(framed(mutated(chance, chance.choice(sound))) for _ in range(chance.randint(1, 20)))
                if chance.random() < 0.5:
                    stream = mutated(chance, stream)
                client.send(stream)
                await client.closed(0.02)
        await serves_others(server)
        await until(lambda: not server.connections and server.budget.held_bytes == 0)


async def test_hundreds_of_large_announced_frames_need_little_memory(stage: Stage) -> None:
    async with serving_raw(stage) as server:
        before = resident_bytes()
        async with crowd(server, 300, struct.pack(">i", 100_000_000) + b"x" * 100):
            await until(lambda: server.budget.held_bytes == 300 * FIRST_BYTES)
            assert resident_bytes() - before < 20_000_000
            await serves_others(server)
        await until(lambda: not server.connections and server.budget.held_bytes == 0)


async def test_the_memory_of_many_incomplete_frames_is_limited(stage: Stage) -> None:
    """Twenty clients send half of a large frame and stop. Other clients wait at most until these time out."""
    bound = 8_000_000
    async with (
        serving_raw(stage, frame_bytes_in_flight_max=bound, stalled_connection_ms=300) as server,
        crowd(server, 20, struct.pack(">i", 4_000_000) + bytes(2_000_000)),
    ):
        held_max = 0
        for _ in range(100):
            await asyncio.sleep(0.03)
            held_max = max(held_max, server.budget.held_bytes)
            if not server.budget.held_bytes:
                break
        assert bound * 3 // 4 < held_max < bound + 4_000_000 + 20 * 262_144
        await serves_others(server)
        await until(lambda: server.budget.held_bytes == 0)


async def test_a_client_that_sends_slowly_does_not_block_others_for_long(stage: Stage) -> None:
    """If memory is short, a frame must be complete in time. It is not enough that bytes arrive."""
    async with serving_raw(stage, frame_bytes_in_flight_max=1_000_000, stalled_connection_ms=500) as server:
        async with connected(server) as loris:
            loris.send(struct.pack(">i", 5_000_000) + bytes(1_100_000))
            await until(lambda: server.budget.full)
            trickle = asyncio.create_task(trickling(loris))
            async with connected(server) as other:
                other.send(API_VERSIONS)
                assert (await other.response(4))[0] == 99
            trickle.cancel()
        assert server.metrics.connections_closed == {"stalled": 1}


async def trickling(client: Any) -> None:
    """Send one byte at a time, forever."""
    while True:
        client.send(b"x")
        await asyncio.sleep(0.02)


@pytest.mark.parametrize("rounds", quick_and_long(2, 4))
async def test_thousands_of_connections_are_opened_and_closed(stage: Stage, rounds: int) -> None:
    async with serving_raw(stage, connections_max=200) as server:
        for number in range(1, rounds + 1):
            async with crowd(server, 300, request(ECHO_KEY, 1)):
                await until(lambda refused=100 * number: server.metrics.connections_refused >= refused)
                assert len(server.connections) <= 200
            await until(lambda: not server.connections)
        await serves_others(server)
        assert server.metrics.connections_refused >= 100 * rounds


async def test_a_connection_reset_releases_all_memory(stage: Stage) -> None:
    async with serving_raw(stage) as server:
        for number in range(50):
            async with connected(server) as client:
                client.send(b"".join(request(ECHO_KEY, n) for n in range(20)) + struct.pack(">i", 1_000)[: number % 5])
                await asyncio.sleep(0)
        await until(lambda: not server.connections and server.budget.held_bytes == 0 and stage.running == 0)
        await serves_others(server)


async def test_an_http_request_to_the_kafka_port_closes_the_connection(stage: Stage) -> None:
    async with serving_raw(stage) as server, connected(server) as client:
        client.send(b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n")
        assert await client.closed()
        await serves_others(server)
        assert cast("Any", server).metrics.connections_closed == {"malformed": 1}
