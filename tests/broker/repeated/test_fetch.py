"""Fetch requests that wait without a task: every response is the same as the long way."""

import asyncio
import random
import time
import uuid
from collections.abc import AsyncIterator, Awaitable, Callable
from functools import partial
from typing import Any

import pytest

from redbroker.app.wiring.engine import open_engine
from redbroker.base.errors import ErrorCode
from redbroker.broker.api import fetch
from redbroker.broker.connections import connection
from redbroker.broker.repeated.fetch import Following, try_follow
from redbroker.broker.requests.topic_lookup import UNKNOWN_TOPIC_ERRORS
from redbroker.broker.server import Server
from redbroker.broker.state.fetch_sessions import FetchedPartition
from redbroker.engine import Engine
from redbroker.engine.log import following as follower
from redbroker.engine.log import reading
from redbroker.engine.log.appends import Appends
from redbroker.engine.log.log import Append
from redbroker.security.acls import AclBinding, Operation, PatternType, PermissionType, ResourceType
from redbroker.security.quotas import CONSUMER_BYTES, DEFAULT, QuotaEntity, pack_quotas
from redbroker.settings.config import Settings
from redbroker.wire.schema import NULL_UUID
from tests.support.kafka_port import serving
from tests.support.repetitions import in_long
from tests.support.signs import still_waits
from tests.support.transactions import TransactionalProducer
from tests.support.waiting import until
from tests.support.worker import a_batch, request_frame, response_of

pytestmark = pytest.mark.slow


API = fetch.API
Wanted = API.request.struct("topics")
Part = API.request.struct("topics.partitions")
Forgotten = API.request.struct("forgotten_topics_data")
Offsets = dict[tuple[str, int], int]
TOPICS = ("orders", "refunds")


@pytest.fixture
async def settings(valkey: Any) -> Settings:
    return Settings(
        storage_url=valkey.url,
        key_prefix=f"t{uuid.uuid4().hex[:12]}",
        port=0,
        http_port=None,
        host="127.0.0.1",
        acls=True,
        allow_everyone_if_no_acl_found=True,
    )


@pytest.fixture(autouse=True)
def short(monkeypatch: pytest.MonkeyPatch) -> list[bool]:
    """For each wait without a task, whether it had its response without one. The client "long" never waits so."""
    ended: list[bool] = []
    respond = Following.respond

    def follow_others(broker: Any, request: Any, client: Any) -> Following | None:
        return None if request.client_id == "long" else try_follow(broker, request, client)

    def counted(self: Following, result: Any) -> Any:
        segments = respond(self, result)
        ended.append(segments is not None)
        return segments

    monkeypatch.setattr(connection, "try_follow", follow_others)
    monkeypatch.setattr(Following, "respond", counted)
    return ended


@pytest.fixture
async def server(settings: Settings) -> AsyncIterator[Server]:
    async with open_engine(settings) as engine:
        for name in TOPICS:
            await engine.topics.create(name, 2, {})
        async with serving(engine, settings) as server:
            yield server


class Consumer:
    """Sends Fetch requests. With a `session`, they contain only changes, as those of the Java consumer."""

    def __init__(
        self, server: Server, version: int = 12, name: bytes = b"test", session: bool = False, **fields: Any
    ) -> None:
        self.server = server
        self.version = version
        self.name = name
        self.fields = {"max_wait_ms": 30_000, "min_bytes": 1, "max_bytes": 1 << 20} | fields
        self.ids = {name: topic.id for name, topic in server.engine.topics.all().items()}
        self.session_id = 0
        self.epoch = 0 if session else -1
        self.sent: Offsets = {}
        self.stream: Any = None

    async def fetch(self, offset: int) -> Any:
        """Return the result of partition 0 of "orders"."""
        return (await self.ask({("orders", 0): offset})).responses[0].partitions[0]

    async def ask(self, offsets: Offsets) -> Any:
        """Return the response to a request for these offsets. `answer` are its bytes, without the session's id."""
        self.stream = self.stream or await asyncio.open_connection("127.0.0.1", self.server.port)
        before = self.sent if self.epoch > 0 else {}
        self.sent = dict(offsets)
        topics = [
            Wanted(name, self.ids[name], [Part(number, fetch_offset=offset, partition_max_bytes=1 << 20)])
            for (name, number), offset in offsets.items()
            if before.get((name, number)) != offset
        ]
        forgotten = [Forgotten(name, self.ids[name], [number]) for name, number in before.keys() - offsets.keys()]
        frame = request_frame(
            API,
            self.version,
            1,
            topics=topics,
            forgotten_topics_data=forgotten,
            session_id=self.session_id,
            session_epoch=self.epoch,
            **self.fields,
        ).replace(b"test", self.name, 1)
        reader, writer = self.stream
        writer.write(len(frame).to_bytes(4, "big") + frame)
        self.answer = await reader.readexactly(int.from_bytes(await reader.readexactly(4), "big"))
        response = response_of(API, self.version, self.answer[4:])
        if self.epoch >= 0:
            self.session_id = 0 if response.error_code else response.session_id
            self.epoch = self.epoch + 1 if self.session_id else 0
        if response.session_id:
            self.answer = self.answer.replace(response.session_id.to_bytes(4, "big"), b"some", 1)
        return response

    def close(self) -> None:
        if self.stream is not None:
            self.stream[1].close()


class Both:
    """Two consumers of all partitions that send the same requests. The second one always goes the long way."""

    def __init__(self, server: Server, version: int = 13, session: bool = True, **fields: Any) -> None:
        self.server = server
        self.consumers = [Consumer(server, version, name, session, **fields) for name in (b"test", b"long")]
        self.ends = {(name, number): 0 for name in TOPICS for number in range(2)}

    async def __aenter__(self) -> Both:
        engine = self.server.engine
        for name, number in self.ends:
            await subscribed(engine, name, number)
            await append(engine, name, number)
        await self.ask()
        self.ends = dict.fromkeys(self.ends, 1)
        return self

    async def __aexit__(self, *error: object) -> None:
        for each in self.consumers:
            each.close()

    async def answers(self, *meanwhile: Callable[[], Awaitable[Any]], wait: bool = True) -> list[Any]:
        """Return both responses. `meanwhile` runs when both wait, or without `wait` at once."""
        answers = [asyncio.create_task(each.ask(self.ends)) for each in self.consumers]
        broker = self.server.broker
        for step in meanwhile:
            await until(lambda: not wait or len(broker.followers) + len(broker._delay_scopes) == 2)
            await step()
        return await asyncio.gather(*answers)

    async def ask(self, *meanwhile: Callable[[], Awaitable[Any]], wait: bool = True) -> Any:
        """Return the response, which must have the same bytes for both."""
        response, _ = await self.answers(*meanwhile, wait=wait)
        assert self.consumers[0].answer == self.consumers[1].answer
        return response

    async def append(self, name: str = "orders", number: int = 0, value: bytes = b"v", by: Any = None) -> None:
        """Append a record. The next request is for the one after it."""
        await append(by or self.server.engine, name, number, value)
        self.ends = self.ends | {(name, number): self.ends[name, number] + 1}


def results(response: Any) -> list[Any]:
    return [partition for topic in response.responses for partition in topic.partitions]


def tail_of(engine: Engine, name: str = "orders", number: int = 0) -> bytes:
    return engine.log.partitions.get(engine.topics.all()[name], number).keys.tail


async def subscribed(engine: Engine, name: str = "orders", number: int = 0) -> None:
    """Let the worker subscribe to a log, as after the first wait for it."""
    engine.notifications.watch(tail_of(engine, name, number))
    await until(lambda: engine.notifications.get_subscription(tail_of(engine, name, number)))


async def append(engine: Engine, name: str = "orders", number: int = 0, value: bytes = b"v") -> None:
    """Append one record."""
    entry = Append.of(engine.topics.all()[name], number, a_batch(value))
    [result] = await engine.log.append([entry], acks=1, timeout_ms=5_000)
    assert not isinstance(result, Exception)


async def deny(engine: Engine, name: str) -> None:
    acl = AclBinding(ResourceType.TOPIC, PatternType.LITERAL, name, "User:*", "*", Operation.READ, PermissionType.DENY)
    await engine.security.change(acls={acl.pack(): ""})


async def following(server: Server, **fields: Any) -> tuple[Consumer, asyncio.Task[Any]]:
    """A consumer whose request for offset 2 waits without a task."""
    consumer = Consumer(server, **fields)
    await subscribed(server.engine)
    await append(server.engine)
    await append(server.engine)
    await consumer.fetch(0)
    answer = asyncio.create_task(consumer.fetch(2))
    await until(lambda: server.broker.followers)
    return consumer, answer


@pytest.fixture(autouse=True)
def slow_machine(monkeypatch: pytest.MonkeyPatch) -> None:
    """On a slow machine, the same requests must take the short way."""
    monkeypatch.setattr(follower, "REPLY_ITERATIONS", 1_000_000)
    monkeypatch.setattr(reading, "PROVEN_S", 60.0)
    monkeypatch.setattr(reading, "TRUSTED_S", 600.0)
    monkeypatch.setattr(follower, "STATE_VALID_S", 600.0)


@pytest.mark.parametrize(
    ("version", "isolation", "session"),
    [
        (4, 0, False),
        (12, 1, False),
        (18, 1, True),
        *in_long((7, 1, True), (13, 0, False), (13, 0, True), (16, 1, False), (API.high, 0, False)),
    ],
)
async def test_both_ways_return_the_same_bytes(
    server: Server, settings: Settings, short: list[bool], version: int, isolation: int, session: bool
) -> None:
    dice = random.Random(version)
    forgotten = Offsets()
    async with open_engine(settings) as other, Both(server, version, session, isolation_level=isolation) as both:
        for _ in range(40):
            if dice.random() < 0.2:  # another partition is forgotten, and the last one returns
                key = dice.choice(list(both.ends))
                returned = forgotten
                forgotten = {key: both.ends.pop(key)}
                both.ends |= returned
            by = dice.choice((server.engine, server.engine, other))
            record = partial(both.append, *dice.choice(list(both.ends)), bytes(dice.choice((1, 3_000, 50_000))), by)
            response = await both.ask(record, wait=dice.random() < 0.8)
            assert not response.error_code and bool(response.session_id) is session
            assert sum(bool(each.records) for each in results(response)) == 1
    assert short.count(True) > 10 and short.count(False) > 3
    assert sum(server.metrics.get_topic_stats(name).records_out for name in TOPICS) == 2 * (4 + 40)


@pytest.mark.parametrize("session", [False, True])
async def test_a_wait_ends_in_time(server: Server, short: list[bool], session: bool) -> None:
    async with Both(server, session=session, max_wait_ms=100) as both:
        began_s = time.perf_counter()
        assert len(results(await both.ask())) == (0 if session else 4)
        assert time.perf_counter() - began_s > 0.09 and short == [True]


async def test_an_idle_consumer_learns_what_nothing_announces(
    server: Server, settings: Settings, monkeypatch: Any
) -> None:
    async with open_engine(settings) as other, Both(server) as both:
        consumer = both.consumers[0]
        consumer.fields["max_wait_ms"] = 10
        await other.log.trim([(other.topics.all()["orders"], 0, 1)])
        monkeypatch.setattr(follower, "STATE_VALID_S", 0.0)
        assert [each.log_start_offset for each in results(await consumer.ask(both.ends))] == [1]


@pytest.mark.parametrize("change", [-1, 1])
async def test_a_wrong_epoch_is_an_error(server: Server, short: list[bool], change: int) -> None:
    async with Both(server) as both:
        await both.ask(both.append)
        for each in both.consumers:
            each.epoch += change
        assert (await both.ask()).error_code == ErrorCode.INVALID_FETCH_SESSION_EPOCH
        response = await both.ask(both.append)
        assert response.session_id and len(results(response)) == 4 and short == [True, True]


async def test_a_session_that_is_evicted_meanwhile_is_an_error(server: Server, short: list[bool]) -> None:
    async def evict() -> None:
        sessions = server.broker.fetch_sessions
        sessions.sessions_max = 1
        sessions.evict_after_s = 0
        assert sessions.create([FetchedPartition("orders", NULL_UUID, Part(0))], False)

    async with Both(server) as both:
        before = [(each.session_id, each.epoch) for each in both.consumers]
        assert (await both.ask(evict, both.append)).error_code == ErrorCode.INVALID_FETCH_SESSION_EPOCH
        assert short == [True]
        for each, (session_id, epoch) in zip(both.consumers, before, strict=True):
            each.session_id = session_id
            each.epoch = epoch + 1
        assert (await both.ask()).error_code == ErrorCode.FETCH_SESSION_ID_NOT_FOUND


async def test_a_right_that_is_lost_hides_the_records(server: Server) -> None:
    async with Both(server, session=False, max_wait_ms=5_000) as both:
        during = await both.ask(partial(deny, server.engine, "orders"), both.append)
        await both.append()
        for response in (during, await both.ask(partial(both.append, "refunds"))):
            found = [(each.error_code, len(each.records)) for each in response.responses[0].partitions]
            assert found == [(ErrorCode.TOPIC_AUTHORIZATION_FAILED, 0)] * 2


async def test_after_another_right_changes_it_waits_without_a_task_again(server: Server, short: list[bool]) -> None:
    async with Both(server) as both:
        await both.ask(partial(deny, server.engine, "others"), both.append)
        await both.ask(both.append)
        assert short == [False, True]


async def test_a_quota_that_is_set_meanwhile_counts(server: Server, short: list[bool]) -> None:
    async def limit() -> None:
        await server.engine.security.change(quotas=pack_quotas({(QuotaEntity(client_id=DEFAULT), CONSUMER_BYTES): 10}))

    async with Both(server) as both:
        response, _ = await both.answers(limit, partial(both.append, value=bytes(3_000)))
        assert response.throttle_time_ms and not response.error_code and short == [False]


@pytest.mark.parametrize("version", [12, 13])
async def test_a_deleted_topic_is_an_error(server: Server, version: int) -> None:
    unknown = ErrorCode.UNKNOWN_TOPIC_ID if version >= 13 else ErrorCode.UNKNOWN_TOPIC_OR_PARTITION
    async with Both(server, version) as both:
        for response in await both.answers(partial(server.engine.topics.delete, "refunds")):
            assert {each.error_code for each in results(response)} <= set(UNKNOWN_TOPIC_ERRORS) and results(response)
        assert [each.error_code for each in results(await both.ask())] == [unknown, unknown]


@pytest.mark.parametrize("name", [b"test", b"long"])
async def test_the_deletion_of_an_empty_topic_ends_the_wait_with_an_error(server: Server, name: bytes) -> None:
    engine = server.engine
    consumer = Consumer(server, name=name, max_wait_ms=1)
    await subscribed(engine, "orders", 0)
    await consumer.fetch(0)
    consumer.fields["max_wait_ms"] = 20_000
    answer = asyncio.create_task(consumer.fetch(0))
    await until(lambda: engine.notifications.is_awaited(tail_of(engine, "orders", 0)))
    await engine.topics.delete("orders")
    async with asyncio.timeout(4):
        assert (await answer).error_code == ErrorCode.UNKNOWN_TOPIC_OR_PARTITION
    consumer.close()


async def test_a_deleted_log_is_an_error_before_the_topics_are_reloaded(server: Server, settings: Settings) -> None:
    consumer, answer = await following(server, max_wait_ms=20_000)
    async with open_engine(settings) as other:
        await other.topics._deletions.drop(other.topics.all()["orders"])
    async with asyncio.timeout(10):
        assert (await answer).error_code
    consumer.close()


@pytest.mark.parametrize("commit", [True, False])
async def test_read_committed_waits_for_the_end_of_a_transaction(server: Server, commit: bool) -> None:
    producer = TransactionalProducer(server.engine, "shop")
    await producer.begin()
    async with Both(server, isolation_level=1) as both:
        write = partial(producer.write, server.engine.topics.all()["orders"])
        [result] = results(await both.ask(write, partial(producer.end, commit=commit)))
        assert result.last_stable_offset == 3 and len(result.aborted_transactions) == (not commit)


async def test_a_notification_before_the_reply_of_the_append_needs_no_read(
    server: Server, short: list[bool], monkeypatch: Any
) -> None:
    ended = Appends._handle_reply

    def announced_first(*words: Any) -> None:
        _, _, end, written, *_ = words[-1].result()
        received(tail_of(server.engine), b"%d 0%d" % (end, written))
        asyncio.get_running_loop().call_soon(ended, *words)

    async with Both(server) as both:
        received = server.engine.notifications.received
        monkeypatch.setattr(server.engine.notifications, "received", lambda channel, message: None)
        monkeypatch.setattr(Appends, "_handle_reply", announced_first)
        await both.ask(both.append)
        assert short == [True]


async def test_records_above_max_bytes_go_the_long_way(server: Server, short: list[bool]) -> None:
    async with Both(server, max_bytes=1_000) as both:
        [result] = results(await both.ask(partial(both.append, value=bytes(2_000))))
        assert len(result.records) > 2_000 and short == [False]


async def test_both_ways_respond_at_once_if_the_worker_drains(server: Server, short: list[bool]) -> None:
    async def drain() -> None:
        server.broker.drain()

    async with asyncio.timeout(20), Both(server) as both:
        response = await both.ask(drain)
        assert response.session_id and not response.error_code and short == [True]


async def test_a_wait_continues_if_the_records_of_a_notification_are_not_here_yet(server: Server) -> None:
    """The notification of an own append can arrive before its reply."""
    size = len(a_batch(b"v"))
    notifications = server.engine.notifications
    consumer = Consumer(server, min_bytes=2 * size)
    await append(server.engine)
    await append(server.engine)
    await consumer.fetch(0)
    for end in (2, 4):  # the second wait has no task
        answer = asyncio.create_task(consumer.fetch(end))
        assert await still_waits(answer, notifications)
        await append(server.engine)
        for waiting in server.broker.followers:
            waiting.note_counter(*next((channel, known + 2 * size) for channel, known in waiting.seen_counters.items()))
        assert await still_waits(answer, notifications)
        await append(server.engine)
        assert len((await answer).records) == 2 * size


async def test_a_wait_ends_when_there_are_enough_bytes(server: Server) -> None:
    size = len(a_batch(b"v"))
    consumer = Consumer(server, min_bytes=2 * size)
    await append(server.engine)
    await append(server.engine)
    await consumer.fetch(0)
    for end in (2, 4):
        answer = asyncio.create_task(consumer.fetch(end))
        assert await still_waits(answer, server.engine.notifications)
        await append(server.engine)
        assert await still_waits(answer, server.engine.notifications)
        await append(server.engine)
        assert len((await answer).records) == 2 * size
    consumer.close()


async def test_a_log_that_has_lost_records_is_read_again(server: Server) -> None:
    consumer, answer = await following(server)
    tail = tail_of(server.engine)
    server.engine.notifications.received(tail, b"1 07")  # the log had 2 records
    await until(lambda: not server.broker.followers)
    await append(server.engine)
    assert (await answer).records
    consumer.close()


async def test_a_client_that_does_not_wait_for_records_gets_its_response_at_once(server: Server) -> None:
    waiting, answer = await following(server)
    consumer = Consumer(server, min_bytes=0)
    async with asyncio.timeout(20):  # not 30 s, as long as it would wait
        for _ in range(3):
            await consumer.fetch(2)
    waiting.close()
    consumer.close()
    with pytest.raises(asyncio.IncompleteReadError):
        await answer


async def test_the_audit_log_contains_every_request(server: Server, short: list[bool]) -> None:
    server.broker.audit.logs_allowed = True
    async with Both(server) as both:
        await both.ask(both.append)
    assert not short


async def test_nothing_is_left_of_a_client_that_disconnects(server: Server) -> None:
    consumer, answer = await following(server)
    tail = tail_of(server.engine)
    assert server.engine.notifications.is_awaited(tail)
    consumer.close()
    await until(lambda: not server.connections)
    assert not server.broker.followers and not server.engine.notifications.is_awaited(tail)
    assert server.broker.budget.held_bytes == 0
    with pytest.raises(asyncio.IncompleteReadError):
        await answer


async def test_an_unexpected_error_closes_the_connection(server: Server, monkeypatch: Any) -> None:
    consumer, answer = await following(server)
    monkeypatch.setattr(Following, "respond", None)
    monkeypatch.setattr(asyncio.get_running_loop(), "call_exception_handler", lambda context: None)
    await append(server.engine)
    with pytest.raises(asyncio.IncompleteReadError):
        await answer
    consumer.close()
