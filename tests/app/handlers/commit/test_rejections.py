"""A result that the broker rejects in a transaction fails its record, and no later result of its key overtakes it."""

import asyncio
import contextlib
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass
from random import Random
from typing import Any, Literal

import pytest

from redbroker import BatchContext, Connection, Context, RedBroker, Retry
from redbroker.app.handlers.commit import partition_notes
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.broker.authorizer import Authorizer
from redbroker.client.producer.batch import Batch
from redbroker.client.producer.transactional_queue import TransactionalQueue
from redbroker.engine.log.log import AppendCallback
from redbroker.engine.rules.skipped_events import parse_ledger
from redbroker.security.permissions import Permission
from tests.support.apps import instance_of
from tests.support.reading import FIRST, committed, reader, values
from tests.support.remote_engines import redirect
from tests.support.servers import Server
from tests.support.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]

QUICK_RETRY = Retry(backoff="fixed", backoff_s=0.5)


@pytest.fixture
def rejected(monkeypatch: pytest.MonkeyPatch) -> set[tuple[str, bytes]]:
    """The topics and values of the records that the broker rejects in a transaction. No sender can foresee that."""
    rejected = set[tuple[str, bytes]]()
    append = TransactionalQueue._append

    def append_or_reject(queue: TransactionalQueue, batch: Batch, done: AppendCallback) -> None:
        if any((queue.topic.name, value) in rejected for value in batch.values):
            asyncio.get_running_loop().call_soon(done, KafkaError(ErrorCode.INVALID_RECORD, "The record is invalid."))
        else:
            append(queue, batch, done)

    monkeypatch.setattr(TransactionalQueue, "_append", append_or_reject)
    return rejected


class Billing:
    """Copies each order to `invoices`. Its first character is its key, and the handler raises for `failing` ones."""

    def __init__(self, url: str, *, dice: Random | None = None, **options: Any) -> None:
        self.app = RedBroker(url)
        self.orders = self.app.topic("orders", key=bytes, value=bytes, partitions=1)
        self.app.topic("invoices", key=bytes, value=bytes, partitions=1)
        self.calls: list[tuple[bytes, int]] = []
        self.failing = set[bytes]()

        @self.orders.subscribe(group="billing", exactly_once=True, **options)
        async def bill(order: bytes, ctx: Context) -> None:
            self.calls.append((order, ctx.attempt))
            if dice is not None and dice.random() < 0.3:
                await asyncio.sleep(dice.random() / 10)
            await ctx.send("invoices", order, key=ctx.key)
            if order in self.failing:
                raise LookupError("the order has no price")

    async def send(self, *orders: bytes) -> None:
        await asyncio.gather(*(self.orders.send(order, key=order[:1]) for order in orders))

    def list_waiting(self) -> list[tuple[bytes | None, int]]:
        """Return the key and the offset of each record that waits."""
        [runner] = instance_of(self.app).handlers
        return sorted((waiting.key, waiting.offset) for waiting in runner.executor.list_waiting(100))


async def read_all(connection: Connection, topic: str) -> list[Any]:
    stored = []
    async with reader(connection, topic) as consumer:
        while records := await consumer.getmany(timeout_ms=2_000):
            stored += [record.value for record in records]
    return stored


def sort_by_key(orders: Iterable[bytes]) -> list[bytes]:
    return sorted(orders, key=lambda order: order[:1])


def list_until_first_bad(orders: list[bytes], bad_orders: set[bytes]) -> list[bytes]:
    """Return the orders of each key that come before its first bad one."""
    stopped_keys = set()
    good_orders = []
    for order in orders:
        if order in bad_orders:
            stopped_keys.add(order[:1])
        if order[:1] not in stopped_keys:
            good_orders.append(order)
    return good_orders


@pytest.mark.parametrize("parallel", [1, 4])
@pytest.mark.parametrize("seed", range(4))
async def test_each_key_gets_the_results_of_a_sequential_run(
    valkey: Server,
    connection: Connection,
    rejected: set[tuple[str, bytes]],
    monkeypatch: pytest.MonkeyPatch,
    parallel: int,
    seed: int,
) -> None:
    dice = Random(seed)
    if seed % 2:  # each note of done records is a journal
        monkeypatch.setattr(partition_notes, "SMALL_RECORDS_MAX", 0)
    orders = [b"%c%d" % (dice.choice(b"abcdefgh"), number) for number in range(120)]
    bad_orders = dice.sample(orders, 12)
    failing = set(bad_orders[:4])
    rejected.update(("invoices", order) for order in bad_orders[4:])
    sent: list[bytes] = []
    for start in range(0, len(orders), 40):  # a new process each time, after some orders have been fixed
        billing = Billing(valkey.url, dice=dice, parallel_by_key=parallel, retry=QUICK_RETRY)
        billing.failing = failing
        async with billing.app:
            await billing.send(*orders[start : start + 40])
            sent += orders[start : start + 40]
            expected = list_until_first_bad(sent, failing | {order for _, order in rejected})
            async with reader(connection, "invoices") as invoices:
                await values(invoices, len(expected), timeout_s=60)
            assert sort_by_key(await read_all(connection, "invoices")) == sort_by_key(expected)
            for order in dice.sample(bad_orders, 4):
                failing.discard(order)
                rejected.discard(("invoices", order))
            await asyncio.sleep(dice.random())
    rejected.clear()
    async with Billing(valkey.url).app:
        await until(lambda: has_committed(connection, len(orders)))
    assert sort_by_key(await read_all(connection, "invoices")) == sort_by_key(orders)


async def has_committed(connection: Connection, offset: int) -> bool:
    return await committed(connection, "billing") == {FIRST: offset}


async def test_only_the_key_of_a_rejected_result_runs_again_and_only_once(
    valkey: Server, connection: Connection, rejected: set[tuple[str, bytes]]
) -> None:
    rejected.add(("invoices", b"a2"))
    billing = Billing(valkey.url)
    async with billing.app:
        await billing.send(b"a1", b"a2", b"b1", b"a3", b"b2")
        await until(lambda: (b"a2", 3) in billing.calls)
        assert await read_all(connection, "invoices") == [b"a1", b"b1", b"b2"]
        assert billing.list_waiting() == [(b"a", 1)]
        rejected.clear()
        await until(lambda: has_committed(connection, 5), 60)
    assert await read_all(connection, "invoices") == [b"a1", b"b1", b"b2", b"a2", b"a3"]
    assert Counter(order for order, _ in billing.calls if order != b"a2") == {b"a1": 1, b"a3": 2, b"b1": 1, b"b2": 1}


async def test_with_limited_attempts_it_uses_them_and_becomes_a_dead_letter(
    valkey: Server, connection: Connection, rejected: set[tuple[str, bytes]]
) -> None:
    rejected.add(("invoices", b"a1"))
    billing = Billing(valkey.url, retry=Retry(attempts=3), dlq="dead")
    async with billing.app:
        await billing.send(b"a1", b"a2")
        await until(lambda: has_committed(connection, 2), 60)
    assert [attempt for order, attempt in billing.calls if order == b"a1"] == [1, 1, 2, 3]
    assert await read_all(connection, "dead") == [b"a1"]
    assert await read_all(connection, "invoices") == [b"a2"]


async def test_a_record_waits_while_its_dead_letter_is_rejected(
    valkey: Server, connection: Connection, rejected: set[tuple[str, bytes]]
) -> None:
    rejected.add(("dead", b"a1"))
    billing = Billing(valkey.url, dlq="dead")
    billing.failing.add(b"a1")
    async with billing.app:
        await billing.send(b"a1", b"a2", b"b1")
        await until(billing.list_waiting)
        assert await read_all(connection, "invoices") == [b"b1"]
        rejected.clear()
        await until(lambda: has_committed(connection, 3), 60)
    assert await read_all(connection, "dead") == [b"a1"]
    assert await read_all(connection, "invoices") == [b"b1", b"a2"]


@pytest.mark.parametrize("in_blocks", [True, False])
async def test_only_the_keys_of_a_batch_wait_whose_results_are_rejected(
    valkey: Server, connection: Connection, rejected: set[tuple[str, bytes]], in_blocks: bool
) -> None:
    rejected.add(("invoices", b"a2"))
    app = RedBroker(valkey.url)
    orders = app.topic("orders", key=bytes, value=bytes, partitions=1)
    app.topic("invoices", key=bytes, value=bytes, partitions=1)

    @orders.subscribe(group="billing", exactly_once=True, batch=3)
    async def bill(batch: list[bytes], ctx: BatchContext) -> None:
        for order, record in zip(batch, ctx.records, strict=True):
            with record if in_blocks else contextlib.nullcontext():
                await ctx.send("invoices", order)

    sent = [b"a1", b"a2", b"b1", b"b2", b"c1", b"a3", b"c2"]
    async with app.sending():
        await asyncio.gather(*(orders.send(order, key=order[:1]) for order in sent))
    async with app, reader(connection, "invoices") as invoices:
        await values(invoices, 5)
        assert sort_by_key(await read_all(connection, "invoices")) == [b"a1", b"b1", b"b2", b"c1", b"c2"]
        rejected.clear()
        await until(lambda: has_committed(connection, len(sent)), 60)
    assert sort_by_key(await read_all(connection, "invoices")) == sort_by_key(sent)


@dataclass
class Placed:
    number: int
    type: Literal["placed"] = "placed"


@dataclass
class Viewed:
    number: int
    type: Literal["viewed"] = "viewed"


async def test_a_skipped_event_behind_a_rejected_result_is_counted_when_the_offset_passes_it(
    valkey: Server, connection: Connection, rejected: set[tuple[str, bytes]]
) -> None:
    rejected.add(("invoices", b"1"))
    app = RedBroker(valkey.url)
    orders = app.topic("orders", key=str, value=Placed | Viewed, partitions=1)

    @orders.group("billing", exactly_once=True).on(Placed)
    async def bill(event: Placed, ctx: Context) -> None:
        await ctx.send("invoices", b"%d" % event.number)

    async def count_skipped() -> int:
        commit = (await connection.engine.offsets.fetch("billing"))[FIRST]
        return sum(skipped.skipped_count for skipped in parse_ledger(commit.metadata).ranges)

    async with app.sending():
        for event in [Viewed(0), Placed(1), Viewed(2), Placed(3)]:
            await orders.send(event, key=str(event.number))
    async with app, reader(connection, "invoices") as invoices:
        assert await values(invoices, 1) == [b"3"]
        assert await count_skipped() == 1
        rejected.clear()
        await until(lambda: has_committed(connection, 4), 60)
    assert await count_skipped() == 2


async def test_a_stream_of_rejected_results_does_not_starve_the_others(
    valkey: Server, connection: Connection, rejected: set[tuple[str, bytes]], monkeypatch: pytest.MonkeyPatch
) -> None:
    """During each transaction, the handler finishes another record whose result will be rejected."""
    billing = Billing(valkey.url, parallel_by_key=64)
    bad_orders = [b"%c" % key for key in range(128, 192)]
    rejected.update(("invoices", order) for order in bad_orders)
    append = TransactionalQueue._append

    async def append_late(queue: TransactionalQueue, batch: Batch, done: AppendCallback) -> None:
        if bad_orders:
            await billing.send(bad_orders.pop())
            await asyncio.sleep(0.5)
        append(queue, batch, done)

    monkeypatch.setattr(TransactionalQueue, "_append", lambda *args: asyncio.ensure_future(append_late(*args)))
    async with billing.app, reader(connection, "invoices") as invoices:
        await billing.send(bad_orders.pop(), b"a1")
        assert await values(invoices, 1, timeout_s=60) == [b"a1"]
        assert bad_orders
        bad_orders.clear()


@pytest.mark.parametrize("exactly_once", [True, False])
@pytest.mark.parametrize("fault", ["no permission", "deleted"])
async def test_a_topic_that_takes_no_results_holds_only_the_keys_that_need_it(
    valkey: Server, connection: Connection, monkeypatch: pytest.MonkeyPatch, fault: str, exactly_once: bool
) -> None:
    """The app connects through a worker. `refunds` is not a topic of the app, and cannot be created by a send."""
    topics = connection.engine.topics
    await topics.create("refunds", 1)
    is_forbidden = fault == "no permission"

    def allows(_authorizer: Authorizer, _session: Any, permission: Permission, name: str) -> bool:
        if permission.operation.name == "CREATE":
            return name in ("orders", "invoices")
        return not (is_forbidden and name == "refunds" and permission.operation.name == "WRITE")

    monkeypatch.setattr(Authorizer, "allows", allows)
    redirect(monkeypatch, valkey, kafka=None)
    app = RedBroker(valkey.url)
    orders = app.topic("orders", key=bytes, value=bytes, partitions=1)
    app.topic("invoices", key=bytes, value=bytes, partitions=1)
    attempts = []

    @orders.subscribe(group="billing", exactly_once=exactly_once, to="invoices")
    async def bill(order: bytes, ctx: Context) -> bytes:
        if order == b"a1":
            attempts.append(ctx.attempt)
            if fault == "deleted" and len(attempts) == 1 and not exactly_once:
                await topics.delete("refunds")
            await ctx.send("refunds", order)
            if fault == "deleted" and len(attempts) == 1:
                await topics.delete("refunds")
        return order

    async with app:
        await asyncio.gather(*(orders.send(order, key=order[:1]) for order in [b"a1", b"a2", b"b1"]))
        await until(lambda: 2 in attempts, 120)
        assert await read_all(connection, "invoices") == [b"b1"]
        is_forbidden = False
        await topics.ensure("refunds", 1)
        await until(lambda: has_committed(connection, 3), 120)
    assert await read_all(connection, "invoices") == [b"b1", b"a1", b"a2"]
    assert await read_all(connection, "refunds") == [b"a1"]
