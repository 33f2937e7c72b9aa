"""Repeated Fetch requests, which wait without a task: every response is the same as the long way."""

from __future__ import annotations

import asyncio
import random
import time
import uuid
from collections.abc import AsyncIterator
from typing import Any

import pytest

from redbroker.broker.api import fetch
from redbroker.broker.repeated.fetch import RepeatedFetch
from redbroker.broker.server import Server, serving
from redbroker.config import Settings
from redbroker.engine import Engine
from redbroker.engine.cluster.topic import Topic
from redbroker.engine.log.log import Append
from redbroker.errors import ErrorCode
from redbroker.security.acls import AclBinding, Operation, PatternType, Permission, ResourceType
from redbroker.wire.schema import NULL_UUID
from tests.support.signs import still_waits
from tests.support.waiting import until
from tests.support.worker import a_batch, request_frame, response_of

API = fetch.API
Wanted, Part = API.request.struct("topics"), API.request.struct("topics.partitions")


@pytest.fixture
async def settings(valkey: Any) -> Settings:
    return Settings(
        storage_url=valkey.url, key_prefix=f"t{uuid.uuid4().hex[:12]}", port=0, http_port=None, host="127.0.0.1",
        acls=True, allow_everyone_if_no_acl_found=True,
    )  # fmt: skip


@pytest.fixture
async def server(settings: Settings) -> AsyncIterator[Server]:
    async with Engine.open(settings) as engine:
        await engine.topics.create("orders", 2, {})
        async with serving(engine, settings) as server:
            yield server


class Consumer:
    """Sends Fetch requests. With `fresh`, each request has a new connection, so none is a repetition."""

    def __init__(self, server: Server, version: int = 12, fresh: bool = False, **fields: Any) -> None:
        self.server, self.version, self.fresh = server, version, fresh
        self.fields = {"max_wait_ms": 5_000, "min_bytes": 1, "max_bytes": 1 << 20, "session_epoch": -1} | fields
        self.stream: Any = None

    async def fetch(self, *offsets: int, number: int = 1) -> bytes:
        """Return the response to a request for these offsets of partitions 0, 1, …

        As with librdkafka, each request begins with another partition.
        """
        if self.stream is None or self.fresh:
            self.close()
            self.stream = await asyncio.open_connection("127.0.0.1", self.server.port)
        topic = topic_of(self.server.engine)
        parts = [Part(place, fetch_offset=each, partition_max_bytes=1 << 20) for place, each in enumerate(offsets)]
        parts = parts[number % len(parts) :] + parts[: number % len(parts)]
        wanted = Wanted(topic.name, topic.id if self.version >= 13 else NULL_UUID, parts)
        frame = request_frame(API, self.version, number, topics=[wanted], **self.fields)
        reader, writer = self.stream
        writer.write(len(frame).to_bytes(4, "big") + frame)
        return bytes(await reader.readexactly(int.from_bytes(await reader.readexactly(4), "big")))

    def result(self, answer: bytes) -> Any:
        """The result of partition 0."""
        return response_of(API, self.version, answer[4:]).responses[0].partitions[0]

    def close(self) -> None:
        if self.stream is not None:
            self.stream[1].close()


def topic_of(engine: Engine) -> Topic:
    return engine.topics.all()["orders"]


async def append(engine: Engine, partition: int = 0, value: bytes = b"v") -> None:
    """Append one record."""
    [result] = await engine.log.append(
        [Append.of(topic_of(engine), partition, a_batch(value))], acks=1, timeout_ms=5_000
    )
    assert not isinstance(result, Exception)


def waits(server: Server) -> int:
    """How many requests have waited without a task so far."""
    return max(connection._learned.repeats for connection in server.connections)


async def following(server: Server, **fields: Any) -> tuple[Consumer, asyncio.Task[bytes]]:
    """A consumer whose request for offset 2 waits without a task. Before that, the worker subscribes to the log."""
    consumer = Consumer(server, **fields)
    await append(server.engine)
    await consumer.fetch(0)
    answer = asyncio.create_task(consumer.fetch(1))
    assert await still_waits(answer, server.engine.announcements)  # Redis has confirmed the subscription
    await append(server.engine)
    await answer
    answer = asyncio.create_task(consumer.fetch(2))
    await until(lambda: server.broker.following)
    return consumer, answer


@pytest.mark.parametrize(("version", "isolation"), [(9, 0), (10, 0), (11, 1), (12, 1), (13, 0), (16, 1), (18, 0)])
async def test_both_ways_return_the_same_bytes(
    server: Server, settings: Settings, version: int, isolation: int
) -> None:
    dice, ends = random.Random(version), [0, 0]
    repeating = Consumer(server, version, isolation_level=isolation)
    plain = Consumer(server, version, fresh=True, isolation_level=isolation)
    async with Engine.open(settings) as other:
        for number in range(60):
            answers = [asyncio.create_task(each.fetch(*ends, number=number)) for each in (repeating, plain)]
            if dice.random() < 0.8:  # both wait
                await asyncio.sleep(0.002)
            partition = dice.randrange(2)
            await append(dice.choice((server.engine, server.engine, other)), partition, bytes(dice.randrange(3_000)))
            ends[partition] += 1
            first, second = [await each for each in answers]
            assert first == second, f"request {number}"
    assert waits(server) > 20
    first_topic = server.metrics.topic("orders")
    assert first_topic.records_out == 120
    for each in (repeating, plain):
        each.close()


async def test_a_wait_ends_in_time(server: Server) -> None:
    repeating, plain = (Consumer(server, max_wait_ms=100, fresh=fresh) for fresh in (False, True))
    await append(server.engine)
    await repeating.fetch(0)
    tail = server.engine.log.partitions.get(topic_of(server.engine), 0).keys.tail
    server.engine.announcements.watch(tail)
    await until(lambda: server.engine.announcements.subscription(tail))
    await repeating.fetch(1)
    for _ in range(2):
        began_s = time.perf_counter()
        answer = await repeating.fetch(1)
        assert 0.09 < time.perf_counter() - began_s < 2
        assert answer == await plain.fetch(1)
    assert waits(server) >= 2
    repeating.close()
    plain.close()


async def test_a_wait_ends_when_there_are_enough_bytes(server: Server) -> None:
    size = len(a_batch(b"v"))
    consumer = Consumer(server, min_bytes=2 * size)
    await append(server.engine)
    await append(server.engine)
    await consumer.fetch(0)
    for end in (2, 4):
        answer = asyncio.create_task(consumer.fetch(end))
        assert await still_waits(answer, server.engine.announcements)
        await append(server.engine)
        assert await still_waits(answer, server.engine.announcements)
        await append(server.engine)
        assert len(consumer.result(await answer).records) == 2 * size
    consumer.close()


async def test_a_right_that_is_lost_meanwhile_ends_it(server: Server) -> None:
    consumer, answer = await following(server)
    acl = AclBinding(
        ResourceType.TOPIC, PatternType.LITERAL, "orders", "User:*", "*", Operation.READ, Permission.DENY
    ).pack()
    await server.engine.security.change(acls={acl: ""})
    await append(server.engine)
    assert consumer.result(await answer).error_code == ErrorCode.TOPIC_AUTHORIZATION_FAILED
    consumer.close()


async def test_after_another_right_changes_it_waits_without_a_task_again(server: Server) -> None:
    consumer, answer = await following(server)
    await append(server.engine)
    await answer
    acl = AclBinding(
        ResourceType.TOPIC, PatternType.LITERAL, "others", "User:*", "*", Operation.READ, Permission.DENY
    ).pack()
    await server.engine.security.change(acls={acl: ""})
    await consumer.fetch(2)
    answer = asyncio.create_task(consumer.fetch(3))
    await until(lambda: server.broker.following)
    await append(server.engine)
    await answer
    consumer.close()


async def test_a_log_that_has_lost_records_is_read_again(server: Server) -> None:
    consumer, answer = await following(server)
    tail = server.engine.log.partitions.get(topic_of(server.engine), 0).keys.tail
    server.engine.announcements.received(tail, b"1 7")  # the log had 2 records
    await until(lambda: not server.broker.following)
    await append(server.engine)
    assert consumer.result(await answer).records
    consumer.close()


async def test_a_client_that_does_not_wait_for_records_gets_its_response_at_once(server: Server) -> None:
    waiting, answer = await following(server)
    consumer = Consumer(server, min_bytes=0)
    async with asyncio.timeout(4):  # not 5 s, as long as it would wait
        for _ in range(3):
            await consumer.fetch(2)
    waiting.close()
    consumer.close()
    with pytest.raises(asyncio.IncompleteReadError):
        await answer


async def test_the_audit_log_contains_every_request(server: Server) -> None:
    server.broker.audit.allowed = True
    consumer = Consumer(server, max_wait_ms=10)
    await append(server.engine)
    for offset in (0, 1, 1, 1):
        await consumer.fetch(offset)
    assert waits(server) == 0
    consumer.close()


async def test_the_same_bytes_in_another_version_are_no_repetition(server: Server) -> None:
    consumer, answer = await following(server, version=13)
    await append(server.engine)
    await answer
    before, consumer.version = waits(server), 14
    answer = asyncio.create_task(consumer.fetch(3))
    [connection] = server.connections
    await until(lambda: connection._open)
    assert waits(server) == before
    await append(server.engine)
    await answer
    consumer.close()


async def test_a_large_request_is_not_remembered(server: Server) -> None:
    for rack_bytes, remembered in ((100, True), (1_000_000, False)):
        consumer = Consumer(server, max_wait_ms=1, rack_id="r" * rack_bytes)
        await consumer.fetch(0)
        [connection] = server.connections
        assert (connection._learned.fetch is not None) is remembered
        consumer.close()
        await until(lambda: not server.connections)


async def test_nothing_is_left_of_a_client_that_disconnects(server: Server) -> None:
    consumer, answer = await following(server)
    tail = server.engine.log.partitions.get(topic_of(server.engine), 0).keys.tail
    assert server.engine.announcements.awaited(tail)
    consumer.close()
    await until(lambda: not server.connections)
    assert not server.broker.following and not server.engine.announcements.awaited(tail)
    assert server.broker.budget.held_bytes == 0
    with pytest.raises(asyncio.IncompleteReadError):
        await answer


async def test_a_worker_that_drains_responds_at_once(settings: Settings) -> None:
    async with Engine.open(settings) as engine:
        await engine.topics.create("orders", 2, {})
        async with serving(engine, settings) as server:
            consumer, answer = await following(server, max_wait_ms=30_000)
            began_s = time.perf_counter()
        assert consumer.result(await answer).error_code == 0
        assert time.perf_counter() - began_s < 5
    consumer.close()


async def test_an_unexpected_error_closes_the_connection(server: Server, monkeypatch: Any) -> None:
    consumer, answer = await following(server)
    monkeypatch.setattr(RepeatedFetch, "response", None)
    monkeypatch.setattr(asyncio.get_running_loop(), "call_exception_handler", lambda context: None)
    with pytest.raises(asyncio.IncompleteReadError):
        for end in range(3, 10):  # if only Redis has the record, the request is read in full
            await append(server.engine)
            await answer
            answer = asyncio.create_task(consumer.fetch(end))
            await until(lambda: server.broker.following)
    consumer.close()
