"""Handlers run ahead of their results only briefly, and no record fails because it ran ahead."""

import asyncio
from collections import Counter
from collections.abc import Callable
from random import Random
from typing import Any

import pytest

from redbroker import Connection, RedBroker, Retry
from redbroker.app.handlers.call.result_sender import AHEAD_S, KEYLESS_IN_A_ROW_MAX
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.types import TopicPartition
from redbroker.client.producer.batch import Batch
from redbroker.client.producer.partition_queue import PartitionQueue
from redbroker.engine.log.appends import WORKER_GONE_S
from tests.support.reading import committed, orders, reader, records, values
from tests.support.servers import Server
from tests.support.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]

NUMBERS = [b"%d" % number for number in range(100)]
HANDLER_S = 0.01
TIMEOUT_S = 3


class Billing:
    """An app whose handler returns the value of its record. Its results are rejected until `is_rejecting` is false."""

    def __init__(self, url: str, monkeypatch: pytest.MonkeyPatch, *, returns_all: bool = True) -> None:
        self.charged: list[bytes] = []
        self.is_rejecting = True
        self.app = RedBroker(url, delivery_timeout_ms=TIMEOUT_S * 1000, retry_backoff_max_ms=100, retry_backoff_ms=1)
        self.app.topic("receipts", value=bytes, partitions=1)

        @self.app.topic("orders", value=bytes).subscribe(group="billing", to="receipts", dlq="orders.dlq")
        async def charge(order: bytes) -> bytes | None:
            await asyncio.sleep(HANDLER_S)
            self.charged.append(order)
            return order if returns_all or order == NUMBERS[0] else None

        append = PartitionQueue._append

        def reject_receipts(queue: PartitionQueue, batch: Batch, done: Callable[[Any], object]) -> None:
            if queue.topic.name != "receipts" or not self.is_rejecting:
                append(queue, batch, done)
            else:
                asyncio.get_running_loop().call_soon(
                    done, KafkaError(ErrorCode.NOT_ENOUGH_REPLICAS, "A replica is missing.")
                )

        monkeypatch.setattr(PartitionQueue, "_append", reject_receipts)

    def count(self, name: str) -> int:
        [subscription] = self.app.health()["subscriptions"]
        return int(subscription[name])

    async def wait_until_all_are_done(self) -> None:
        await until(lambda: self.count("handled") + self.count("dead") == len(NUMBERS))


@pytest.mark.parametrize("returns_all", [True, False])
async def test_handlers_stop_soon_after_a_result_that_cannot_be_stored(
    valkey: Server, connection: Connection, monkeypatch: pytest.MonkeyPatch, returns_all: bool
) -> None:
    await orders(connection, *NUMBERS)
    billing = Billing(valkey.url, monkeypatch, returns_all=returns_all)
    async with billing.app:
        await until(lambda: bool(billing.charged))
        await asyncio.sleep(TIMEOUT_S - 1)
        assert 2 < len(billing.charged) <= AHEAD_S / HANDLER_S + 2
        billing.is_rejecting = False
        await billing.wait_until_all_are_done()
        assert billing.count("dead") == 0
    assert billing.charged == NUMBERS


@pytest.mark.parametrize("timeouts", [1, 20])
async def test_no_time_limit_fails_a_record_and_the_results_keep_their_order(
    valkey: Server, connection: Connection, monkeypatch: pytest.MonkeyPatch, timeouts: int
) -> None:
    await orders(connection, *NUMBERS)
    billing = Billing(valkey.url, monkeypatch)
    async with billing.app, reader(connection, "receipts") as receipts:
        await until(lambda: bool(billing.charged))
        await asyncio.sleep(timeouts * TIMEOUT_S + 1)
        billing.is_rejecting = False
        await billing.wait_until_all_are_done()
        assert billing.count("dead") == 0
        assert await values(receipts, len(NUMBERS)) == NUMBERS
    assert billing.charged == NUMBERS


QUICKLY = Retry(backoff="fixed", backoff_s=0.05)
STRICTLY = Retry(keep_order=True, backoff="fixed", backoff_s=0.05)


class OrderedBilling:
    """An app with `keep_order`. The first character of a value is its key, and the value is also its result.

    While `is_away`, no result is stored. `rejections` says how often the topic rejects a result when it is sent alone.
    """

    def __init__(self, url: str, monkeypatch: pytest.MonkeyPatch, parallel: int, retry: Retry = QUICKLY) -> None:
        self.charged: list[bytes] = []
        self.is_away = False
        self.rejections = Counter[bytes]()
        self.errors = Counter[bytes]()
        self.slow = set[bytes]()
        self.without_result = set[bytes]()
        self.app = RedBroker(url, retry_backoff_max_ms=100, retry_backoff_ms=1)
        self.app.topic("receipts", key=bytes, value=bytes, partitions=1)
        self.orders = self.app.topic("orders", key=bytes, value=bytes, partitions=1)

        @self.orders.subscribe(group="billing", to="receipts", retry=retry, parallel_by_key=parallel)
        async def charge(order: bytes) -> bytes | None:
            self.charged.append(order)
            if order in self.slow:
                await asyncio.sleep(0.2)
            if self.errors[order]:
                self.errors[order] -= 1
                raise LookupError("the order has no price")
            return None if order in self.without_result else order

        append = PartitionQueue._append

        def reject_receipts(queue: PartitionQueue, batch: Batch, done: Callable[[Any], object]) -> None:
            error = self._choose_error(batch) if queue.topic.name == "receipts" else None
            if error is None:
                append(queue, batch, done)
            else:
                asyncio.get_running_loop().call_soon(done, error)

        monkeypatch.setattr(PartitionQueue, "_append", reject_receipts)

    def _choose_error(self, batch: Batch) -> KafkaError | None:
        if self.is_away:
            return KafkaError(ErrorCode.NOT_ENOUGH_REPLICAS, "A replica is missing.")
        rejected = [value for value in batch.values if value is not None and self.rejections[value]]
        if not rejected:
            return None
        if len(batch) == 1:
            self.rejections.subtract(rejected)
        return KafkaError(ErrorCode.INVALID_RECORD, "The record is invalid.")

    async def send(self, *orders: bytes) -> None:
        await asyncio.gather(*(self.orders.send(order, key=order[:1]) for order in orders))


@pytest.mark.parametrize(("parallel", "ahead"), [(1, [b"a1", b"b1"]), (2, [b"a1", b"b1", b"c1"])])
async def test_with_keep_order_only_other_keys_run_ahead_and_nothing_is_committed_before_it_is_stored(
    valkey: Server, connection: Connection, monkeypatch: pytest.MonkeyPatch, parallel: int, ahead: list[bytes]
) -> None:
    billing = OrderedBilling(valkey.url, monkeypatch, parallel, STRICTLY)
    billing.is_away = True
    async with billing.app, reader(connection, "receipts") as receipts:
        await billing.send(b"a1", b"b1", b"a2", b"c1")
        await until(lambda: bool(billing.charged))
        await asyncio.sleep(2)
        assert billing.charged == ahead
        assert not any((await committed(connection, "billing")).values())
        billing.is_away = False
        assert await values(receipts, 4) == billing.charged
    assert sorted(billing.charged) == [b"a1", b"a2", b"b1", b"c1"]


@pytest.mark.parametrize("parallel", [1, 3])
@pytest.mark.parametrize("seed", range(5))
async def test_with_keep_order_a_rejected_result_is_retried_before_the_next_record_of_its_key(
    valkey: Server, connection: Connection, monkeypatch: pytest.MonkeyPatch, parallel: int, seed: int
) -> None:
    dice = Random(seed)
    sent = [b"%c%d" % (dice.choice(b"abcdef"), number) for number in range(100)]
    billing = OrderedBilling(valkey.url, monkeypatch, parallel, STRICTLY)
    billing.rejections.update({order: dice.choice([0, 0, 0, 1, 2]) for order in sent})
    expected_calls = [order for order in sent for _ in range(1 + billing.rejections[order])]
    stored = []
    async with billing.app, reader(connection, "receipts") as receipts:
        for start in range(0, len(sent), 10):  # handlers run ahead again when no record waits any more
            await billing.send(*sent[start : start + 10])
            # A rejected batch leaves a gap in the sequences. With kafka://, a new worker first waits for it to close.
            stored += await values(receipts, 10, timeout_s=WORKER_GONE_S + 10)
    assert sort_by_key(billing.charged) == sort_by_key(expected_calls)
    assert sort_by_key(stored) == sort_by_key(sent)
    assert list((await committed(connection, "billing")).values()) == [len(sent)]


@pytest.mark.parametrize("parallel", [1, 3])
async def test_a_record_is_kept_if_its_result_and_its_retry_are_rejected(
    valkey: Server, connection: Connection, monkeypatch: pytest.MonkeyPatch, parallel: int
) -> None:
    await connection.engine.topics.create("orders.billing.retry-1", 1, {"max.message.bytes": 100})
    sent = [b"a1", b"a2", b"b1", b"a3", b"a4"]
    billing = OrderedBilling(valkey.url, monkeypatch, parallel, Retry(attempts=3, keep_order=False))
    billing.rejections.update([b"a2", b"a3"])
    async with billing.app, reader(connection, "receipts") as receipts:
        await billing.send(*sent)
        assert sorted(await values(receipts, 5, timeout_s=WORKER_GONE_S + 10)) == sorted(sent)
    assert list_last_calls(billing.charged) == sort_by_key(sent)
    assert (await committed(connection, "billing"))[TopicPartition("orders", 0)] == 5


@pytest.mark.parametrize("parallel", [1, 3])
@pytest.mark.parametrize("seed", range(4))
async def test_by_default_a_key_runs_ahead_and_no_result_overtakes_a_rejected_one(
    valkey: Server, connection: Connection, monkeypatch: pytest.MonkeyPatch, parallel: int, seed: int
) -> None:
    """Some records have no result, some are slow, and for some the handler raises."""
    dice = Random(seed)
    sent = [b"%c%d" % (dice.choice(b"abc"), number) for number in range(120)]
    billing = OrderedBilling(valkey.url, monkeypatch, parallel)
    billing.without_result.update(dice.sample(sent, 20))
    billing.slow.update(dice.sample(sent, 10))
    billing.errors.update(dice.sample(sent, 5))
    results = [order for order in sent if order not in billing.without_result]
    billing.rejections.update(dice.choices(results, k=12))
    async with billing.app, reader(connection, "receipts") as receipts:
        await billing.send(*sent)
        stored = await values(receipts, len(results), timeout_s=20 * WORKER_GONE_S)
        await until(lambda: is_committed(connection, len(sent)))
        assert not await receipts.getmany(timeout_ms=1_000)
    assert sort_by_key(stored) == sort_by_key(results)
    assert list_last_calls(billing.charged) == sort_by_key(sent)


async def test_no_record_runs_again_behind_a_dead_letter(
    valkey: Server, connection: Connection, monkeypatch: pytest.MonkeyPatch
) -> None:
    sent = [b"a1", b"a2", b"a3", b"a4"]
    billing = OrderedBilling(valkey.url, monkeypatch, parallel=1, retry=Retry(attempts=1))
    billing.rejections[b"a2"] = 1
    async with billing.app, reader(connection, "receipts") as receipts:
        await billing.send(*sent)
        assert await values(receipts, 3, timeout_s=WORKER_GONE_S + 10) == [b"a1", b"a3", b"a4"]
    assert billing.charged == sent


async def test_a_key_runs_ahead_also_while_another_one_waits(
    valkey: Server, connection: Connection, monkeypatch: pytest.MonkeyPatch
) -> None:
    billing = OrderedBilling(valkey.url, monkeypatch, parallel=1, retry=Retry(backoff_s=60))
    billing.errors[b"a1"] = 1
    billing.is_away = True
    async with billing.app:
        await billing.send(b"a1", b"b1", b"b2", b"b3")
        await until(lambda: billing.charged == [b"a1", b"b1", b"b2", b"b3"])
        billing.is_away = False


async def test_no_result_of_a_batch_overtakes_a_rejected_one(
    valkey: Server, connection: Connection, monkeypatch: pytest.MonkeyPatch
) -> None:
    billing = OrderedBilling(valkey.url, monkeypatch, parallel=1)
    billing.rejections[b"a2"] = 1
    app = RedBroker(valkey.url)
    app.topic("receipts", key=bytes, value=bytes, partitions=1)

    @app.topic("orders", key=bytes, value=bytes, partitions=1).subscribe(group="billing", to="receipts", batch=10)
    async def charge(orders: list[bytes]) -> list[bytes]:
        return orders

    async with billing.app.sending():
        await billing.send(b"a1", b"a2", b"a3", b"b1", b"a4")
    async with app, reader(connection, "receipts") as receipts:
        assert await values(receipts, 5, timeout_s=WORKER_GONE_S + 10) == [b"a1", b"b1", b"a2", b"a3", b"a4"]


async def test_results_without_a_key_are_spread_over_the_partitions(valkey: Server, connection: Connection) -> None:
    count = 3 * KEYLESS_IN_A_ROW_MAX
    await orders(connection, *[bytes(100)] * count)
    app = RedBroker(valkey.url)
    app.topic("receipts", value=bytes, partitions=2)

    @app.topic("orders", value=bytes).subscribe(group="billing", to="receipts")
    async def charge(order: bytes) -> bytes:
        return order

    async with app, reader(connection, "receipts") as receipts:
        assert {record.partition for record in await records(receipts, count)} == {0, 1}


@pytest.mark.parametrize("keep_order", [False, True])
async def test_a_handler_may_return_its_result_before_its_task_is_returned(
    valkey: Server, connection: Connection, keep_order: bool
) -> None:
    await orders(connection, *NUMBERS)
    charged = []
    app = RedBroker(valkey.url)
    app.topic("receipts", value=bytes, partitions=1)

    @app.topic("orders", value=bytes).subscribe(group="billing", to="receipts", retry=Retry(keep_order=keep_order))
    async def charge(order: bytes) -> bytes:
        charged.append(order)
        return order

    loop = asyncio.get_running_loop()
    earlier_factory = loop.get_task_factory()
    loop.set_task_factory(asyncio.eager_task_factory)
    try:
        async with app, reader(connection, "receipts") as receipts:
            assert await values(receipts, len(NUMBERS)) == NUMBERS
    finally:
        loop.set_task_factory(earlier_factory)
    assert charged == NUMBERS
    assert sum((await committed(connection, "billing")).values()) == len(NUMBERS)


async def is_committed(connection: Connection, offset: int) -> bool:
    return list((await committed(connection, "billing")).values()) == [offset]


def list_last_calls(charged: list[bytes]) -> list[bytes]:
    """Return the orders by key, and then in the order of their last calls, which have the last word."""
    newest_first = dict.fromkeys(reversed(charged))
    return sort_by_key(list(reversed(newest_first)))


def sort_by_key(orders: list[bytes]) -> list[bytes]:
    return sorted(orders, key=lambda order: order[0])
