"""Repeated Produce requests, which the worker does not read in full: every response is the same as the long way."""

import asyncio
import gc
import random
import time
import uuid
from collections.abc import AsyncIterator, Iterator
from contextlib import closing
from typing import Any

import pytest

from redbroker.app.wiring.engine import open_engine
from redbroker.base.errors import ErrorCode
from redbroker.broker.api import metadata, produce
from redbroker.broker.repeated.produce import RepeatedProduce
from redbroker.broker.server import Server
from redbroker.engine.log.appends import PendingBatches
from redbroker.engine.metadata.topic import Topic
from redbroker.security.acls import AclBinding, Operation, PatternType, PermissionType, ResourceType
from redbroker.settings.config import Settings
from redbroker.wire.primitives import to_uvarint
from redbroker.wire.repeated import compiled
from redbroker.wire.schema import NULL_UUID
from tests.support.kafka_port import serving
from tests.support.repetitions import in_long
from tests.support.tools import need_compiled
from tests.support.worker import a_batch, only, request_frame, response_of

pytestmark = pytest.mark.slow


need_compiled(compiled)

API = produce.API
Data = API.request.struct("topic_data")
Part = API.request.struct("topic_data.partition_data")
NAMES = "orders-a", "orders-b"


@pytest.fixture
async def server(valkey: Any) -> AsyncIterator[Server]:
    prefix = f"t{uuid.uuid4().hex[:12]}"
    settings = Settings(
        storage_url=valkey.url,
        key_prefix=prefix,
        port=0,
        http_port=None,
        host="127.0.0.1",
        acls=True,
        allow_everyone_if_no_acl_found=True,
    )
    async with open_engine(settings) as engine:
        for name in NAMES:
            await engine.topics.create(name, 2, {"max.message.bytes": "5000"})
        async with serving(engine, settings) as server:
            yield server


class Client:
    """Sends requests to the worker. With `fresh`, each request has a new connection, so none is a repetition."""

    def __init__(self, server: Server, name: str, fresh: bool = False) -> None:
        self.server = server
        self.name = name
        self.fresh = fresh
        self.stream: Any = None

    async def produce(
        self, number: int, version: int, batch: bytes | None, partition: int = 0, acks: int = -1
    ) -> bytes:
        [answer] = await self.send(self.frame(number, {partition: batch}, version, acks))
        return self.without_names(answer)

    def without_names(self, answer: bytes) -> bytes:
        """Return a response that can be compared with that of another client."""
        return answer.replace(self.topic.id.bytes, b"topic").replace(self.name.encode(), b"topic")

    @property
    def topic(self) -> Topic:
        return self.server.engine.topics.all()[self.name]

    def frame(self, number: int, batches: dict[int, bytes | None], version: int = 9, acks: int = -1) -> bytes:
        """Return a request with one batch for each of these partitions."""
        return self.frame_with(number, list(batches.items()), version, acks)

    def frame_with(self, number: int, batches: list[tuple[int, bytes | None]], version: int, acks: int = -1) -> bytes:
        """Return a request with these partitions and batches. A partition may occur several times."""
        parts = [Part(*each) for each in batches]
        data = Data(self.name, self.topic.id if version >= 13 else NULL_UUID, parts)
        return request_frame(API, version, number, acks=acks, timeout_ms=1_000, topic_data=[data])

    async def send(self, *frames: bytes) -> list[bytes]:
        if self.stream is None or self.fresh:
            self.close()
            self.stream = await asyncio.open_connection("127.0.0.1", self.server.port)
        reader, writer = self.stream
        writer.write(b"".join(len(frame).to_bytes(4, "big") + frame for frame in frames))
        async with asyncio.timeout(10):
            return [await reader.readexactly(int.from_bytes(await reader.readexactly(4), "big")) for _ in frames]

    def close(self) -> None:
        if self.stream is not None:
            self.stream[1].close()


@pytest.fixture
async def client(server: Server) -> AsyncIterator[Client]:
    """A producer for the first topic."""
    with closing(Client(server, NAMES[0])) as client:
        yield client


def requests(dice: random.Random) -> Iterator[tuple[bytes | None, int, int]]:
    """Batches for a producer that does almost everything right: (batch, partition, acks)."""
    sequence = 0
    for _ in range(60):
        kind = dice.choice(
            ["good"] * 5 + ["idempotent"] * 3 + ["again", "gap", "crc", "large", "gzip", "null", "other"]
        )
        batch: bytes | None = a_batch(*[bytes(dice.randrange(200))] * dice.randint(1, 3))
        if kind in ("idempotent", "again", "gap"):
            base = sequence + {"idempotent": 0, "again": -1, "gap": 3}[kind]
            batch = a_batch(b"v", producer_id=7, producer_epoch=0, base_sequence=max(0, base))
            sequence += kind == "idempotent"
        elif kind == "crc":
            batch = a_batch(b"v")[:-1] + b"x"
        elif kind == "large":
            batch = a_batch(bytes(6_000))
        elif kind == "gzip":
            batch = a_batch(bytes(500), codec="gzip")
        elif kind == "null":
            batch = None
        yield batch, dice.choice((0, 0, 1)) if kind != "other" else 9, dice.choice((1, 1, 1, -1))


@pytest.mark.parametrize("version", [3, 8, 13, *in_long(5, 9, 12)])
async def test_both_ways_return_the_same_bytes(server: Server, version: int) -> None:
    repeating = Client(server, NAMES[0])
    plain = Client(server, NAMES[1], fresh=True)
    for number, (batch, partition, acks) in enumerate(requests(random.Random(version))):
        answers = [await each.produce(number, version, batch, partition, acks) for each in (repeating, plain)]
        assert answers[0] == answers[1], f"request {number}"
    repeats = max(connection._learned.repeat_count for connection in server.connections)
    assert repeats > 20 if version >= 5 else repeats == 0
    first, second = (server.metrics.get_topic_stats(name) for name in NAMES)
    assert (first.records_in, first.bytes_in) == (second.records_in, second.bytes_in) != (0, 0)
    for each in (repeating, plain):
        each.close()


async def test_several_requests_at_once_get_the_same_responses(server: Server) -> None:
    repeating = Client(server, NAMES[0])
    plain = Client(server, NAMES[1], fresh=True)
    dice = random.Random(5)
    frames: list[list[bytes]] = [[], []]
    many = [each for _ in range(5) for each in requests(dice)]
    of_one_producer = [each for each in many if not each[0] or each[0][43] == 255]
    for number, (batch, partition, _) in enumerate(of_one_producer):  # only its batches keep their order
        for client, made in zip((repeating, plain), frames, strict=True):
            made.append(client.frame(number, {partition: batch}))
    at = 0
    while at < len(frames[0]):
        together = dice.randint(1, 20)
        answers = await repeating.send(*frames[0][at : at + together])
        for number, answer in enumerate(answers, at):
            [expected] = await plain.send(frames[1][number])
            assert repeating.without_names(answer) == plain.without_names(expected), f"request {number}"
        at += together
    assert max(connection._learned.repeat_count for connection in server.connections) > 20
    first, second = (server.metrics.get_topic_stats(name) for name in NAMES)
    assert (first.records_in, first.bytes_in, first.batches_in) == (
        second.records_in,
        second.bytes_in,
        second.batches_in,
    )
    for each in (repeating, plain):
        each.close()


def requests_for_many_partitions(dice: random.Random) -> Iterator[list[tuple[int, bytes | None]]]:
    """Yield the partitions and batches of each request of an idempotent producer that does almost everything right."""
    sequences = [0, 0]
    for number in range(150):
        batches: list[tuple[int, bytes | None]] = []
        for partition in dice.choice(([0, 1], [1, 0], [0], [1], [1, 0, 1], [0, 1] * 70)):
            is_wrong = number > 5 and len(batches) < 3 and dice.random() < 0.12
            kind = dice.choice(["again", "again", "fenced", "crc", "null", "other"]) if is_wrong else "good"
            sequence = sequences[partition] - 2 * (kind == "again")
            epoch = 0 if kind == "fenced" else 1
            values = (b"%d" % number, bytes(dice.randrange(200)))
            batch = a_batch(*values, producer_id=7, producer_epoch=epoch, base_sequence=max(0, sequence))
            if kind == "good":
                sequences[partition] += 2
            elif kind == "crc":
                batch = batch[:-1] + b"x"
            batches.append((2 if kind == "other" else partition, None if kind == "null" else batch))
        yield batches


async def read_log(client: Client, partition: int) -> bytes:
    """Return the stored batches of a partition of the client's topic."""
    engine = client.server.engine
    key = engine.log.partitions.get(client.topic, partition).keys.log
    entries = await engine.storage.call(key, "XRANGE", key, "-", "+")
    return b"".join(fields[1] for _, fields in entries)


@pytest.mark.parametrize("version", [8, 13, *in_long(5, 9, 12)])
async def test_requests_for_several_partitions_get_the_same_responses(server: Server, version: int) -> None:
    dice = random.Random(version)
    waiting = list(enumerate(requests_for_many_partitions(dice)))
    with closing(Client(server, NAMES[0])) as repeating, closing(Client(server, NAMES[1], fresh=True)) as plain:
        while waiting:
            together = waiting[: dice.randint(1, 5)]
            del waiting[: len(together)]
            answers = await repeating.send(*(repeating.frame_with(*request, version) for request in together))
            for answer, (number, batches) in zip(answers, together, strict=True):
                [expected] = await plain.send(plain.frame_with(number, batches, version))
                assert repeating.without_names(answer) == plain.without_names(expected), f"request {number}"
        assert max(connection._learned.repeat_count for connection in server.connections) > 80
        for partition in (0, 1):
            assert await read_log(repeating, partition) == await read_log(plain, partition) != b""
    counts = [server.metrics.get_topic_stats(name) for name in NAMES]
    assert len({(each.records_in, each.bytes_in, each.batches_in) for each in counts}) == 1


async def test_a_gap_in_one_partition_does_not_affect_the_other(client: Client, server: Server) -> None:
    def build_frame(*sequences: int) -> bytes:
        batches = [a_batch(b"v", producer_id=7, producer_epoch=0, base_sequence=each) for each in sequences]
        return client.frame(0, dict(enumerate(batches)))

    await client.send(build_frame(0, 0))
    answers = await client.send(build_frame(5, 1), build_frame(6, 2))
    gap = (ErrorCode.OUT_OF_ORDER_SEQUENCE_NUMBER, -1)
    assert [outcomes_of(answer) for answer in answers] == [[gap, (0, 1)], [gap, (0, 2)]]
    assert [connection._learned.repeat_count for connection in server.connections] == [2]


async def test_a_lost_permission_applies_to_all_partitions_of_the_next_request(client: Client, server: Server) -> None:
    frame = client.frame(0, {0: a_batch(b"v"), 1: a_batch(b"v")})
    for offset in range(2):
        [answer] = await client.send(frame)
        assert outcomes_of(answer) == [(0, offset)] * 2
    await deny(server)
    [answer] = await client.send(frame)
    assert outcomes_of(answer) == [(ErrorCode.TOPIC_AUTHORIZATION_FAILED, -1)] * 2
    assert [connection._learned.repeat_count for connection in server.connections] == [1]


async def test_a_request_for_another_topic_too_is_no_repetition(client: Client, server: Server) -> None:
    await client.send(client.frame(0, {0: a_batch(b"v")}))
    data = [Data(name, NULL_UUID, [Part(0, a_batch(b"v"))]) for name in NAMES]
    [answer] = await client.send(request_frame(API, 9, 1, acks=-1, timeout_ms=1_000, topic_data=data))
    assert outcomes_of(answer) == [(0, 1), (0, 0)]


async def test_batches_are_freed_without_the_garbage_collector(client: Client) -> None:
    frame = client.frame(0, {0: a_batch(b"v"), 1: a_batch(b"v")})
    await client.send(frame)
    gc.collect()
    gc.disable()
    try:
        await client.send(frame, frame)
        await client.send(request_frame(metadata.API, 9, 1, topics=[]))
        assert not [each for each in gc.get_objects() if isinstance(each, PendingBatches)]
    finally:
        gc.enable()


async def test_other_requests_between_them_keep_their_order(client: Client, server: Server) -> None:
    wanted = metadata.API.request.struct("topics")(name=NAMES[0])
    data = [Data(NAMES[0], NULL_UUID, [Part(0, a_batch(b"v"))])]
    frames = []
    dice = random.Random(1)
    for number in range(300):
        if dice.random() < 0.03:
            frames.append(request_frame(metadata.API, 9, number, topics=[wanted]))
        else:
            frames.append(request_frame(API, 9, number, acks=-1, timeout_ms=1_000, topic_data=data))
    answers = [answer for at in range(0, 300, 20) for answer in await client.send(*frames[at : at + 20])]
    assert [int.from_bytes(answer[:4], "big") for answer in answers] == list(range(300))
    offsets = [
        result_of(answer).base_offset for frame, answer in zip(frames, answers, strict=True) if frame[1] == API.key
    ]
    assert offsets == list(range(len(offsets)))
    assert max(connection._learned.repeat_count for connection in server.connections) > 20


async def test_a_topic_that_is_created_again_gets_the_next_batches(client: Client, server: Server) -> None:
    topics = server.engine.topics
    for number in range(3):
        await client.produce(number, 9, a_batch(b"old"))
    await topics.delete(NAMES[0])
    await topics.create(NAMES[0], 2, {})
    assert await client.produce(4, 9, a_batch(b"new")) == await Client(server, NAMES[1]).produce(4, 9, a_batch(b"new"))


def result_of(answer: bytes) -> Any:
    """Return the result of the only partition in a response of version 9."""
    return only(response_of(API, 9, answer[4:]), "responses", "partition_responses")


def outcomes_of(answer: bytes) -> list[tuple[int, int]]:
    """Return the error code and the base offset of each partition in a response of version 9."""
    topics = response_of(API, 9, answer[4:]).responses
    return [(result.error_code, result.base_offset) for topic in topics for result in topic.partition_responses]


async def deny(server: Server) -> None:
    """Deny everyone to write to the first topic."""
    acl = AclBinding(
        ResourceType.TOPIC, PatternType.LITERAL, NAMES[0], "User:*", "*", Operation.WRITE, PermissionType.DENY
    ).pack()
    await server.engine.security.change(acls={acl: ""})


async def test_a_rejected_request_is_rejected_again(client: Client, server: Server) -> None:
    await deny(server)
    for number in range(3):
        [answer] = await client.send(client.frame(number, {0: a_batch(b"v")}))
        assert result_of(answer).error_code == ErrorCode.TOPIC_AUTHORIZATION_FAILED


async def test_invalid_acks_are_rejected_again(client: Client) -> None:
    codes = []
    for acks in (1, 2, 2, 1):
        [answer] = await client.send(client.frame(0, {0: a_batch(b"v")}, acks=acks))
        codes.append(result_of(answer).error_code)
    assert codes == [ErrorCode.NONE, ErrorCode.INVALID_REQUIRED_ACKS, ErrorCode.INVALID_REQUIRED_ACKS, ErrorCode.NONE]


async def test_a_right_that_is_lost_during_the_append_is_not_remembered(
    client: Client, server: Server, monkeypatch: Any
) -> None:
    log = server.engine.log
    submit = log.submit

    def denied_meanwhile(*args: Any, **options: Any) -> Any:
        [result] = submit(*args, **options)

        async def later() -> Any:
            outcome = await result
            await deny(server)
            return outcome

        return [asyncio.ensure_future(later())]

    monkeypatch.setattr(log, "submit", denied_meanwhile)
    [answer] = await client.send(client.frame(1, {0: a_batch(b"v")}))
    assert result_of(answer).error_code == 0
    monkeypatch.undo()
    [answer] = await client.send(client.frame(2, {0: a_batch(b"v")}))
    assert result_of(answer).error_code == ErrorCode.TOPIC_AUTHORIZATION_FAILED


async def test_a_request_waits_for_others_that_have_not_begun(client: Client, server: Server) -> None:
    await client.send(client.frame(0, {0: a_batch(b"first")}))
    [connection] = server.connections
    frames = [client.frame(1, {0: a_batch(b"a"), 1: None}), client.frame(2, {0: a_batch(b"b")})]
    for frame in frames:  # as uvloop and TLS do if the first one has filled its buffer
        received = len(frame).to_bytes(4, "big") + frame
        connection.get_buffer(-1)[: len(received)] = received
        connection.buffer_updated(len(received))
    reader, _ = client.stream
    answers = [await reader.readexactly(int.from_bytes(await reader.readexactly(4), "big")) for _ in frames]
    assert result_of(answers[1]).base_offset == 2


async def test_a_malformed_size_costs_no_time(client: Client, server: Server) -> None:
    frame = client.frame(0, {0: a_batch(b"v")})
    await client.send(frame)
    [connection] = server.connections
    [repeated] = connection._learned.produces.values()
    began_s = time.thread_time()
    assert repeated.read_repeats([frame[: 8 + len(repeated.repeated_bytes)] + b"\xff" * 200_000]) is None
    assert time.thread_time() - began_s < 0.1


async def test_a_connection_remembers_no_large_requests(client: Client, server: Server) -> None:
    frame = client.frame(0, {0: a_batch(b"v")})
    name_end = 8 + 2 + int.from_bytes(frame[8:10], "big")
    tagged = b"\1\x7f" + to_uvarint(100_000) + bytes(100_000)  # one unknown field in the header
    await client.send(frame[:name_end] + tagged + frame[name_end + 1 :])
    [connection] = server.connections
    assert not connection._learned.produces


async def test_an_unexpected_error_closes_the_connection(client: Client, monkeypatch: Any) -> None:
    await client.send(client.frame(0, {0: a_batch(b"v")}))
    monkeypatch.setattr(RepeatedProduce, "encode_responses", None)
    monkeypatch.setattr(asyncio.get_running_loop(), "call_exception_handler", lambda context: None)
    with pytest.raises(asyncio.IncompleteReadError):
        await client.send(client.frame(1, {0: a_batch(b"v")}))


async def test_a_worker_that_stops_refuses_repeated_requests_too(client: Client, server: Server) -> None:
    """The producer sends the first refused batch to another worker. No later one may be in the log before it."""
    codes = []
    for number in range(6):
        server.broker.leaving = number >= 3
        [answer] = await client.send(client.frame(number, {0: a_batch(b"v")}))
        codes.append(result_of(answer).error_code)
    assert codes == [ErrorCode.NONE] * 3 + [ErrorCode.NOT_LEADER_OR_FOLLOWER] * 3
