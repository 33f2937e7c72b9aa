"""A retry skips what an earlier attempt of its record has stored, and nothing else."""

import asyncio
import contextlib
import random
import threading
from collections import Counter
from typing import Any

import pytest

from redbroker import BatchContext, Context, RedBroker, Retry
from redbroker.app.handlers.call import send_memory
from redbroker.app.handlers.call.send_memory import SendMemory
from redbroker.base.types import TopicPartition
from redbroker.client.errors import DeliveryError
from redbroker.client.failure_headers import build_failure_headers, build_rerun_headers, parse_history
from redbroker.client.types import ConsumerRecord, Sent
from tests.support.apps import instance_of
from tests.support.servers import Server
from tests.support.waiting import until

pytestmark = pytest.mark.slow

RETRIES = {
    "default": None,
    "retry topics": Retry(keep_order=False, attempts=9),
    "outage": Retry(outage_on=(ValueError,)),
}


def measure_memory(app: RedBroker) -> int:
    return instance_of(app).handlers[0].send_memory.size


@pytest.mark.parametrize("retry", RETRIES)
@pytest.mark.parametrize("undigested_bytes", [1_000, 1_000_000])
async def test_each_send_is_stored_as_often_as_in_the_attempt_that_has_most(
    retry: str, undigested_bytes: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(send_memory, "UNDIGESTED_BYTES_MAX", undigested_bytes)
    draw = random.Random(retry)
    plans = [[draw.choices("abc", k=draw.randrange(6)) for _ in range(draw.randint(1, 4))] for _ in range(12)]
    app = RedBroker()
    events = app.topic("events", value=str, partitions=1)
    call_counts = Counter[int]()
    positions: dict[tuple[int, str, int], Sent] = {}

    @app.topic("orders", key=str, value=int).subscribe(group="billing", retry=RETRIES[retry])
    async def bill(number: int, ctx: Context) -> None:
        call_counts[number] += 1
        counts = Counter[str]()
        for value in plans[number][call_counts[number] - 1]:
            counts[value] += 1
            sent = await events.send(value, headers=ctx.headers)
            positions.setdefault((number, value, counts[value]), sent)
            returned.append((sent, positions[number, value, counts[value]]))
        if call_counts[number] < len(plans[number]):
            raise ValueError

    returned: list[tuple[Sent, Sent]] = []
    expected = Counter[str]()
    for attempts in plans:
        for value in "abc":
            expected[value] += max(values.count(value) for values in attempts)
    async with app.test() as t:
        for number in range(len(plans)):
            await t.send("orders", number, key=str(number % 5))
        await t.advance(100)
        assert [call_counts[number] for number in range(len(plans))] == [len(attempts) for attempts in plans]
        assert Counter(await t.sent(events)) == expected
        assert all(sent == first for sent, first in returned)
        assert measure_memory(app) == 0
        assert t.failures or retry == "outage"


@pytest.mark.parametrize(
    "second",
    [{}, {"key": b"2"}, {"value": None}, {"headers": {"a": "2"}}, {"partition": 1}, {"topic": "b"}, {"delay": 2}],
    ids=str,
)
async def test_a_send_that_differs_is_a_new_event(second: dict[str, Any]) -> None:
    app = RedBroker()
    app.topic("a", partitions=2)
    app.topic("b")
    first = {"topic": "a", "value": b"", "key": b"1", "headers": {"a": "1"}, "partition": 0, "delay": 1}

    @app.topic("orders").subscribe(group="billing")
    async def bill(order: bytes, ctx: Context) -> None:
        await app.send_bytes(**(first if ctx.attempt == 1 else first | second))
        if ctx.attempt == 1:
            raise ValueError

    async with app.test() as t:
        await t.send("orders", b"")
        await t.advance(10)
        assert len(await t.sent("a") + await t.sent("b")) == (2 if second else 1)
        assert len(t.failures) == 1


async def test_what_counts_is_the_content_at_the_time_of_the_send() -> None:
    app = RedBroker()
    events = app.topic("events")

    @app.topic("orders").subscribe(group="billing")
    async def bill(order: bytes, ctx: Context) -> None:
        headers = {"step": str(ctx.attempt)}
        await events.send(b"", headers=headers)
        await events.send(b"", headers=iter([("step", "any")]))
        headers["step"] = "2"
        if ctx.attempt == 1:
            raise ValueError

    async with app.test() as t:
        await t.send("orders", b"")
        await t.advance(10)
        assert [dict(record.headers)["step"] for record in await t.records(events)] == [b"1", b"any", b"2"]
        assert len(t.failures) == 1


@pytest.mark.parametrize("way", ["dead letter", "rerun"])
async def test_a_record_that_is_sent_again_starts_afresh(way: str) -> None:
    app = RedBroker()
    events = app.topic("events")

    @app.topic("orders", partitions=1).subscribe(group="g", retry=Retry(attempts=2, keep_order=False), dlq="dead")
    async def bill(order: bytes) -> None:
        await events.send(order)
        raise ValueError

    async with app.test() as t:
        await t.send("orders", b"tea")
        await t.advance(10)
        assert measure_memory(app) == 0
        [letter] = await t.records("dead")
        if way == "rerun":
            headers = build_rerun_headers((), parse_history(letter), "g", t.clock.now_ms())
            await app.send_bytes("orders.g.retry-1", b"tea", headers=headers)
        else:
            await app.send_bytes("orders", b"tea", headers=letter.headers)
        await t.advance(10)
        assert await t.sent(events) == [b"tea", b"tea"]
        assert len(t.failures) == 4


@pytest.mark.parametrize("end", ["cancelled", "left running", "rejected"])
@pytest.mark.parametrize("kind", ["record", "job"])
async def test_a_send_that_is_open_when_its_attempt_fails_is_stored_once(valkey: Server, end: str, kind: str) -> None:
    app = RedBroker(valkey.url)
    received = []
    tasks = []
    events = app.topic("events", value=str, partitions=1)
    events.subscribe(group="reader")(lambda text: received.append(text))
    mails = app.queue("mails", value=str, partitions=1)
    mails.worker(lambda text: received.append(text))
    target = "events" if kind == "record" else "mails"

    def send(text: str) -> Any:
        return events.send(text) if kind == "record" else mails.send(text, expires="1h")

    @app.topic("orders", partitions=1).subscribe(group="billing", retry=Retry(backoff_s=0))
    async def bill(order: bytes, ctx: Context) -> None:
        if end == "rejected":
            limit = "1000" if ctx.attempt == 1 else "100000"
            await app.connection.engine.topics.configure(target, {"max.message.bytes": limit})
        task = asyncio.create_task(send("x" * 2_000), eager_start=True)
        tasks.append(task)
        if ctx.attempt == 1:
            assert not task.done() or end == "rejected"
            if end == "cancelled":
                task.cancel()
            raise ValueError
        await task
        await send("end")

    async with app:
        await app.send("orders", b"")
        await until(lambda: "end" in received)
        outcome, _ = await asyncio.gather(*tasks, return_exceptions=True)
        assert isinstance(outcome, DeliveryError) == (end == "rejected")
    assert sorted(received) == ["end", "x" * 2_000]


async def test_a_thread_that_sends_after_its_time_limit_counts_for_its_record(valkey: Server) -> None:
    app = RedBroker(valkey.url)
    events = app.topic("events", partitions=1)
    is_retried = threading.Event()
    is_sent = threading.Event()
    offsets = []

    @app.topic("orders", partitions=1).subscribe(group="billing", retry=Retry(backoff_s=0), timeout_s=0.3)
    def bill(order: bytes, ctx: Context) -> None:
        if ctx.attempt > 1:
            is_retried.set()
        (is_retried if ctx.attempt == 1 else is_sent).wait(20)
        offsets.append(events.blocking.send(order).offset)
        is_sent.set()

    async with app:
        await app.send("orders", b"")
        await until(lambda: len(offsets) >= 2)
    assert offsets[:2] == [0, 0]


async def test_an_equal_send_through_another_app_is_a_new_event_and_is_stored_once(valkey: Server) -> None:
    app = RedBroker(valkey.url)
    other_app = RedBroker(valkey.url)
    app.topic("events", partitions=1)
    offsets = []

    @app.topic("orders", partitions=1).subscribe(group="billing", retry=Retry(backoff_s=0))
    def bill(order: bytes, ctx: Context) -> None:
        sending_app = app if ctx.attempt == 1 else other_app
        offsets.append(sending_app.blocking.send("events", order).offset)
        if ctx.attempt < 3:
            raise ValueError

    async with app, other_app:
        await app.send("orders", b"")
        await until(lambda: len(offsets) == 3)
    assert offsets == [0, 1, 1]


# --- batches -----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("style", ["in blocks", "raises", "sends all and then raises"])
@pytest.mark.parametrize("retry", [None, Retry(keep_order=False), Retry(attempts=1)], ids=["waits", "topics", "dead"])
async def test_a_batch_stores_the_sends_of_each_record_once(style: str, retry: Retry | None) -> None:
    app = RedBroker()
    events = app.topic("events", value=str, partitions=1)
    failures_left = Counter({5: 9, 6: 1, 13: 7} if style != "in blocks" else {5: 3, 6: 1, 13: 2})

    def check(number: int) -> None:
        if failures_left[number]:
            failures_left[number] -= 1
            raise ValueError

    orders = app.topic("orders", key=str, value=int, partitions=1)

    @orders.subscribe(group="billing", batch=20, retry=retry)
    async def bill(numbers: list[int], ctx: BatchContext) -> None:
        for number, record in zip(numbers, ctx.records, strict=True):
            with record if style == "in blocks" else contextlib.nullcontext():
                await events.send(f"invoice {number}")
                await events.send("tick")
                if style != "sends all and then raises":
                    check(number)
        if style == "sends all and then raises":
            for number in numbers:
                check(number)

    async with app.test() as t:
        async with t.backlog():
            for number in range(16):
                await t.send(orders, number, key=str(number % 7))
        await t.advance(3_000)
        assert Counter(await t.sent(events)) == {f"invoice {number}": 1 for number in range(16)} | {"tick": 16}
        assert measure_memory(app) == 0
        assert t.failures


@pytest.mark.parametrize("has_blocks", [False, True])
async def test_a_batch_never_skips_the_equal_send_of_another_record(has_blocks: bool) -> None:
    app = RedBroker()
    events = app.topic("events", value=str)

    @app.topic("orders", key=str, value=str, partitions=1).subscribe(group="billing", batch=2)
    async def bill(orders: list[str], ctx: BatchContext) -> None:
        for order, record in zip(orders, ctx.records, strict=True):
            if order == "bad" and record.attempt == 1:
                record.fail(ValueError())
                continue
            with record if has_blocks else contextlib.nullcontext():
                await events.send("tick")

    async with app.test() as t:
        async with t.backlog():
            await t.send("orders", "good", key="ann")
            await t.send("orders", "bad", key="bob")
        await t.advance(10)
        assert await t.sent(events) == ["tick", "tick"]
        assert len(t.failures) == 1


@pytest.mark.parametrize("has_blocks", [False, True])
async def test_a_later_record_of_a_key_sends_again_if_an_earlier_one_sends_late(has_blocks: bool) -> None:
    app = RedBroker()
    addresses = app.topic("addresses", value=str, partitions=1)

    @app.topic("moves", key=str, value=str, partitions=1).subscribe(group="copy", batch=2)
    async def copy(moves: list[str], ctx: BatchContext) -> None:
        for move, record in zip(moves, ctx.records, strict=True):
            if move == "old" and record.attempt == 1:
                record.fail(ValueError())
                continue
            with record if has_blocks else contextlib.nullcontext():
                await addresses.send(move)

    async with app.test() as t:
        async with t.backlog():
            await t.send("moves", "old", key="ann")
            await t.send("moves", "new", key="ann")
        await t.advance(10)
        assert await t.sent(addresses) == ["new", "old", "new"]
        assert len(t.failures) == 1


# --- memory ------------------------------------------------------------------------------------------------------


def make_record(offset: int, topic: str = "orders") -> ConsumerRecord:
    return ConsumerRecord(topic=topic, partition=0, offset=offset, timestamp_ms=1, key=None, value=b"", headers=())


def count_skipped(memory: SendMemory, record: ConsumerRecord, send_count: int) -> int:
    """Run an attempt that fails after so many equal sends, and return how many of them it has skipped."""
    sends = memory.begin([record])
    skipped_count = 0
    for _ in range(send_count):
        stored = sends.claim(("events",), None, b"", (), is_late=False)
        skipped_count += stored.outcome is not None
        stored.outcome = "stored"
    sends.remember()
    return skipped_count


def test_beyond_its_bounds_the_memory_only_skips_less(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(send_memory, "UNDIGESTED_BYTES_MAX", 2_000)
    monkeypatch.setattr(send_memory, "GROUP_SENDS_MAX", 50)
    monkeypatch.setattr(send_memory, "SIZE_MAX", 82)
    memory = SendMemory("orders", lambda record: record.offset)
    for expected in ([0] * 21, [50, *[1] * 10, *[0] * 10]):
        skipped = [count_skipped(memory, make_record(offset), 1 if offset else 1_000) for offset in range(21)]
        assert (skipped, memory.size) == (expected, 82)
    memory.forget_partitions([TopicPartition("orders", 1)])
    assert memory.size == 82
    memory.forget_partitions([TopicPartition("orders", 0)])
    assert memory.size == 0


def test_a_record_keeps_its_sends_if_its_retry_is_refused_and_loses_them_if_that_never_arrives() -> None:
    memory = SendMemory("orders", lambda record: record.offset)
    record = make_record(0)
    headers = build_failure_headers(record, ValueError(), "billing", due_ms=1)
    count_skipped(memory, record, 1)
    with contextlib.suppress(ValueError), memory.hand_over(record, headers, now_ms=0):
        raise ValueError
    assert count_skipped(memory, record, 1) == 1
    with memory.hand_over(record, headers, now_ms=0):
        pass
    assert memory.size > 0
    with memory.hand_over(make_record(1), headers, now_ms=send_memory.OVERDUE_MS + 1):
        assert memory.size == 0
