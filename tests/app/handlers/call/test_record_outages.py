"""Records wait for an outage of what their handler needs, and only those that fail alone become dead letters."""

import asyncio
import logging
import random
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import Any, Literal

import pytest
from prometheus_client import CollectorRegistry

from redbroker import BatchContext, Consumer, Context, RedBroker, Retry
from redbroker.app.handlers.batch_context import BatchRecord
from redbroker.base.types import TopicPartition
from redbroker.client.types import OffsetAndMetadata
from tests.support.servers import Server
from tests.support.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]

KINDS: dict[str, dict[str, Any]] = {
    "plain": {},
    "one at a time": {"concurrency": 1},
    "parallel": {"parallel_by_key": 4},
    "keep_order": {"keep_order": True},
    "parallel keep_order": {"keep_order": True, "parallel_by_key": 4},
    "to": {"to": "receipts"},
    "exactly_once": {"to": "receipts", "exactly_once": True},
    "batch": {"batch": 8},
    "batch by record": {"batch": 8, "by_record": True},
    "batch exactly_once": {"batch": 8, "by_record": True, "to": "receipts", "exactly_once": True},
}
each_kind = pytest.mark.parametrize("options", KINDS.values(), ids=KINDS)


def now_s() -> float:
    return asyncio.get_running_loop().time()


class Shop:
    """Its handler charges numbers at a bank, which is away while `is_away`, and always fails for `poison`.

    For the numbers in `free`, it does not call the bank.
    """

    def __init__(
        self,
        url: str,
        *,
        poison: Collection[int] = (),
        free: Collection[int] = (),
        partitions: int = 1,
        attempts: int = 3,
        keep_order: bool = False,
        by_record: bool = False,
        dlq: str | None = "fees.dlq",
        **options: Any,
    ) -> None:
        self.app = RedBroker(url)
        self.fees = self.app.topic("fees", key=str, value=int, partitions=partitions)
        receipts = self.app.topic("receipts", key=str, value=int, partitions=1)
        self.poison = poison
        self.free = free
        self.is_away = False
        self.call_count = 0
        self.running_count = 0
        self.running_max = 0
        self.charged: list[int] = []
        self.attempts: dict[int, int] = {}
        self.dead: list[int] = []
        self.receipts: list[int] = []
        handler: Any = self._charge_one
        if "batch" in options:
            handler = self._charge_each if by_record else self._charge_all
        retry = Retry(attempts=attempts, keep_order=keep_order, outage_on=(ConnectionError,))
        self.fees.subscribe(group="bank", retry=retry, dlq=dlq, **options)(handler)
        self.app.topic("fees.dlq", key=str, value=int).subscribe(group="audit")(self._note_dead)
        receipts.subscribe(group="audit-receipts")(self._note_receipt)

    @property
    def health(self) -> dict[str, Any]:
        health: dict[str, Any] = self.app.health()["subscriptions"][0]
        return health

    async def send(self, numbers: Sequence[int], key_count: int = 5) -> None:
        await asyncio.gather(*(self.fees.send(number, key=str(number % key_count)) for number in numbers))

    async def _call_bank(self, numbers: list[int], records: Sequence[Context | BatchRecord]) -> None:
        if all(number in self.free for number in numbers):
            self.charged += numbers
            return
        self.running_count += 1
        self.running_max = max(self.running_max, self.running_count)
        was_away = self.is_away
        try:
            await asyncio.sleep(0.01)
        finally:
            self.running_count -= 1
        self.attempts |= {number: record.attempt for number, record in zip(numbers, records, strict=True)}
        if was_away or any(number in self.poison for number in numbers):
            raise ConnectionError("the bank does not answer")
        self.charged += numbers

    async def _charge_one(self, number: int, ctx: Context) -> int:
        self.call_count += 1
        await self._call_bank([number], [ctx])
        return number

    async def _charge_all(self, numbers: list[int], ctx: BatchContext) -> list[int]:
        self.call_count += 1
        await self._call_bank(numbers, ctx.records)
        return numbers

    async def _charge_each(self, numbers: list[int], ctx: BatchContext) -> list[int]:
        self.call_count += 1
        for number, record in zip(numbers, ctx.records, strict=True):
            with record:
                await self._call_bank([number], [record])
        return numbers

    async def _note_dead(self, number: int) -> None:
        self.dead.append(number)

    async def _note_receipt(self, number: int) -> None:
        self.receipts.append(number)


def assert_keys_in_order(numbers: list[int], key_count: int = 5) -> None:
    for key in range(key_count):
        of_key = [number for number in numbers if number % key_count == key]
        assert of_key == sorted(of_key)


def list_warnings(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING]


@each_kind
async def test_records_wait_in_order_and_use_no_attempt(
    valkey: Server, options: dict[str, Any], caplog: pytest.LogCaptureFixture
) -> None:
    shop = Shop(valkey.url, **options)
    shop.is_away = True
    async with shop.app:
        await shop.send(range(120))
        await asyncio.sleep(90)
        assert shop.call_count < 65
        assert shop.app.health()["healthy"]
        assert not shop.app.health()["progressing"]
        assert shop.health["outage"]["seconds"] == pytest.approx(90, abs=5)
        assert "the bank does not answer (test_record_outages.py:" in shop.health["outage"]["reason"]
        shop.is_away = False
        await until(lambda: shop.charged, timeout_s=5)
        await until(lambda: len(shop.charged) == 120)
        await asyncio.sleep(5)
        assert shop.app.health()["progressing"]
        assert (shop.health["outage"], shop.health["outages"], shop.health["handled"]) == (None, 1, 120)
    assert sorted(shop.charged) == list(range(120))
    assert_keys_in_order(shop.charged)
    if "parallel_by_key" not in options:
        assert shop.charged == list(range(120))
    if "to" in options:
        assert shop.receipts == list(range(120))
    assert set(shop.attempts.values()) == {1}
    began, reminder, ended = list_warnings(caplog)
    assert began.startswith("Group 'bank' of fees waits for the end of an outage")
    assert "still waits" in reminder
    assert "the outage has ended after 9" in ended


@each_kind
@pytest.mark.parametrize("poison", [{0}, {0, 1, 2, 3}, {2, 7, 9}])
async def test_records_that_fail_alone_become_dead_letters(
    valkey: Server, options: dict[str, Any], poison: set[int]
) -> None:
    shop = Shop(valkey.url, poison=poison, **options)
    good = [number for number in range(30) if number not in poison]
    async with shop.app:
        await shop.send(range(30), key_count=10)
        await until(lambda: len(shop.dead) == len(poison) and set(shop.charged) == set(good), timeout_s=120)
        await asyncio.sleep(5)
        assert shop.health["outage"] is None
    assert set(shop.dead) == poison
    assert shop.attempts == {number: 3 if number in poison else 1 for number in range(30)}
    if "exactly_once" not in options or "batch" not in options:  # such a batch is repeated without its failed records
        assert sorted(shop.charged) == good
        assert_keys_in_order(shop.charged, key_count=10)
    if "to" in options:
        assert sorted(shop.receipts) == good
        assert_keys_in_order(shop.receipts, key_count=10)


@each_kind
async def test_good_records_behind_several_bad_ones_show_their_fault(valkey: Server, options: dict[str, Any]) -> None:
    shop = Shop(valkey.url, poison=range(6), **options)
    async with shop.app:
        await shop.send(range(30), key_count=30)
        await until(lambda: len(shop.dead) == 6 and len(set(shop.charged)) == 24, timeout_s=120)
    assert set(shop.dead) == set(range(6))


@each_kind
@pytest.mark.parametrize("share", [7, 2])
async def test_records_that_need_no_bank_do_not_hide_its_outage(
    valkey: Server, options: dict[str, Any], share: int, caplog: pytest.LogCaptureFixture
) -> None:
    free = random.Random(share).sample(range(140), 140 // share)
    shop = Shop(valkey.url, free=free, partitions=3, attempts=1, **options)
    shop.is_away = True
    async with shop.app:
        await shop.send(range(140), key_count=70)
        await asyncio.sleep(50)
        assert not shop.health["dead"]
        assert shop.health["outage"]["seconds"] == pytest.approx(50, abs=5)
        shop.is_away = False
        await until(lambda: len(set(shop.charged)) == 140)
    assert len(list_warnings(caplog)) == 2, "its beginning and its end"


async def test_a_record_with_another_key_is_found_behind_a_full_partition(valkey: Server) -> None:
    shop = Shop(valkey.url, poison={0}, attempts=1)
    async with shop.app:
        await shop.send(range(700), key_count=1)
        for number in range(700, 710):
            await shop.fees.send(number, key="other")
        await until(lambda: len(shop.charged) == 709, timeout_s=60)
    assert shop.charged[0] == 700
    assert [number for number in shop.charged if number < 700] == list(range(1, 700))
    assert shop.dead == [0]


@each_kind
@pytest.mark.parametrize("seed", range(2))
async def test_a_bank_that_comes_and_goes_causes_no_dead_letter(
    valkey: Server, options: dict[str, Any], seed: int
) -> None:
    dice = random.Random(seed)
    deadline_s = now_s() + 2_000
    shop = Shop(valkey.url, partitions=3, attempts=1, **options)
    async with shop.app:
        await shop.send(range(120), key_count=20)
        while len(set(shop.charged)) + len(shop.dead) < 120:
            assert now_s() < deadline_s, (shop.health, set(range(120)) - set(shop.charged))
            shop.is_away = not shop.is_away
            await asyncio.sleep(dice.uniform(0.5, 8) if shop.is_away else dice.uniform(0.1, 0.6))
    assert not shop.dead
    assert shop.running_max <= options.get("concurrency", 16)
    if "by_record" not in options:  # such a handler goes on after a failed record
        assert sorted(shop.charged) == list(range(120))
        assert_keys_in_order(shop.charged, key_count=20)


async def test_a_bank_that_drops_every_tenth_call_causes_hardly_any_dead_letter(valkey: Server) -> None:
    """One contradiction must not be enough to blame a record while others can be tried."""
    dice = random.Random(1)

    class ShopWithBadLine(Shop):
        async def _call_bank(self, numbers: list[int], records: Sequence[Context | BatchRecord]) -> None:
            self.is_away = dice.random() < 0.1
            await super()._call_bank(numbers, records)

    deadline_s = now_s() + 3_000
    shop = ShopWithBadLine(valkey.url, partitions=3, attempts=1)
    async with shop.app:
        await shop.send(range(6_000), key_count=50)
        while len(shop.charged) + len(shop.dead) < 6_000:
            assert now_s() < deadline_s, shop.health
            await asyncio.sleep(1)
    assert len(shop.dead) <= 10


@each_kind
async def test_a_stop_does_not_wait_and_leaves_the_records_to_the_next_process(
    valkey: Server, options: dict[str, Any]
) -> None:
    shop = Shop(valkey.url, attempts=1, **options)
    shop.is_away = True
    async with shop.app:
        await shop.send(range(20))
        await asyncio.sleep(20)
        stopped_s = now_s()
    assert now_s() - stopped_s < 2
    successor = Shop(valkey.url, **options)
    async with successor.app:
        await until(lambda: len(successor.charged) == 20)
    assert_keys_in_order(successor.charged)
    assert not successor.dead


async def test_a_member_without_retries_outlasts_its_time_limits_and_shares_its_partitions(valkey: Server) -> None:
    options: dict[str, Any] = {"partitions": 2, "attempts": 1, "dlq": None, "max_poll_interval_ms": 20_000}
    options["stuck_after_s"] = 15
    shop = Shop(valkey.url, **options)
    shop.is_away = True
    other = Shop(valkey.url, **options)
    async with shop.app:
        await shop.send(range(200))
        await asyncio.sleep(400)
        assert shop.app.health()["healthy"]
        assert (shop.health["partitions"], shop.health["stalls"]) == (2, [])
        assert not any(shop.health["reruns"].values())
        async with other.app:
            await until(lambda: other.charged, timeout_s=15)
            shop.is_away = False
            await until(lambda: len(shop.charged + other.charged) == 200)
    assert sorted(shop.charged + other.charged) == list(range(200))


async def test_a_retry_waits_too_and_does_not_hold_up_its_key(valkey: Server) -> None:
    app = RedBroker(valkey.url)
    fees = app.topic("fees", key=str, value=str, partitions=1)
    done = list[tuple[str, int]]()
    back_s = now_s() + 60

    @fees.subscribe(group="bank", concurrency=1, retry=Retry(attempts=2, outage_on=(ConnectionError,)), dlq="dead")
    async def charge(fee: str, ctx: Context) -> None:
        if fee == "first" and ctx.attempt == 1:
            raise ValueError
        if now_s() < back_s:
            raise ConnectionError
        done.append((fee, ctx.attempt))

    async with app:
        await fees.send("first", key="ann")
        await asyncio.sleep(20)
        await fees.send("second", key="ann")
        await until(lambda: len(done) == 2, timeout_s=50)
    assert sorted(done) == [("first", 2), ("second", 1)]


async def test_probes_do_not_count_for_the_delivery_limit(valkey: Server) -> None:
    shop = Shop(valkey.url, attempts=1)
    shop.is_away = True
    async with RedBroker(valkey.url) as sender:
        await sender.topic("fees", key=str, value=int, partitions=1).send(7, key="ann")
    async with Consumer(storage=valkey.url, group_id="bank", enable_auto_commit=False) as killed:
        await killed.commit({TopicPartition("fees", 0): OffsetAndMetadata(0, "open 0:1")})
    async with shop.app:
        await until(lambda: shop.call_count > 10)
        shop.is_away = False
        await until(lambda: shop.charged)
    assert not shop.dead


@dataclass
class Paid:
    type: Literal["paid"] = "paid"


@dataclass
class Viewed:
    type: Literal["viewed"] = "viewed"


@pytest.mark.parametrize("parallel", [1, 4])
async def test_the_success_of_another_function_proves_nothing(valkey: Server, parallel: int) -> None:
    app = RedBroker(valkey.url)
    events = app.topic("events", key=str, value=Paid | Viewed, partitions=1)
    retry = Retry(attempts=1, outage_on=(ConnectionError,))
    group = events.group("shop", retry=retry, dlq="dead", parallel_by_key=parallel)
    done = list[str]()
    back_s = now_s() + 30

    @group.on(Paid)
    async def charge(event: Paid) -> None:
        if now_s() < back_s:
            raise ConnectionError
        done.append(event.type)

    @group.on(Viewed)
    async def count(event: Viewed) -> None:
        done.append(event.type)

    async with app:
        await events.send(Paid(), key="ann")
        for number in range(10):
            await events.send(Viewed(), key=str(number))
            await asyncio.sleep(1)
        await until(lambda: len(done) == 11)
    assert done.index("paid") == (0 if parallel == 1 else 10)


class Ledger:
    """An event group in one partition. The events in `failing` raise ConnectionError. Even numbers are `Paid`."""

    def __init__(self, url: str, failing: Collection[int], call_s: float = 0.01) -> None:
        self.app = RedBroker(url)
        self.failing = failing
        self.done: list[int] = []
        self.is_calling = False
        self._call_s = call_s
        self._events = self.app.topic("events", key=str, value=Paid | Viewed, partitions=1)
        group = self._events.group("ledger", retry=Retry(outage_on=(ConnectionError,)), dlq="dead")

        @group.on(Paid)
        async def charge(event: Paid, ctx: Context) -> None:
            await self._call(ctx.origin.offset)

        @group.on(Viewed)
        async def count(event: Viewed, ctx: Context) -> None:
            await self._call(ctx.origin.offset)

    async def send(self, count: int, *, has_keys: bool = False) -> None:
        for number in range(count):
            event = Viewed() if number % 2 else Paid()
            key = str(number) if has_keys else None
            await self._events.send(event, key=key)

    async def _call(self, number: int) -> None:
        fails = number in self.failing
        self.is_calling = True
        await asyncio.sleep(self._call_s)
        self.is_calling = False
        if fails:
            raise ConnectionError
        self.done.append(number)


@pytest.mark.parametrize("outage_s", [2, 5, 30])
@pytest.mark.parametrize(
    ("failing", "has_keys", "call_s"),
    [(range(120), False, 0.1), (range(0, 120, 2), False, 0.01), (range(120), True, 0.01)],
    ids=["no keys", "no keys and one function", "keys"],
)
async def test_an_event_group_keeps_the_order_of_its_partition_in_an_outage(
    valkey: Server, failing: range, has_keys: bool, call_s: float, outage_s: int
) -> None:
    ledger = Ledger(valkey.url, failing, call_s)
    async with ledger.app:
        await ledger.send(120, has_keys=has_keys)
        await asyncio.sleep(outage_s)
        await until(lambda: not ledger.is_calling)  # between two probes, it would look like the fault of one record
        ledger.failing = ()
        await until(lambda: len(ledger.done) == 120, timeout_s=30)
    assert ledger.done == list(range(120))


@pytest.mark.parametrize("bad_count", [1, 100])
async def test_records_without_a_key_pass_those_that_fail_alone(valkey: Server, bad_count: int) -> None:
    ledger = Ledger(valkey.url, range(bad_count))
    async with ledger.app:
        await ledger.send(bad_count + 50)
        await until(lambda: len(ledger.done) == 50, timeout_s=5)


@pytest.mark.parametrize("bad_count", [1, 100])
async def test_records_without_a_key_pass_while_more_bad_ones_arrive(valkey: Server, bad_count: int) -> None:
    good = range(bad_count, bad_count + 50)
    ledger = Ledger(valkey.url, set(range(1_000)) - set(good))
    async with ledger.app:
        await ledger.send(good.stop)
        end_s = now_s() + 5
        while now_s() < end_s:
            await ledger.send(1)
            await asyncio.sleep(0.25)
        assert sorted(ledger.done) == list(good)


async def test_records_without_a_key_that_fail_alone_become_dead_letters(valkey: Server) -> None:
    shop = Shop(valkey.url, poison=range(4))
    async with shop.app:
        await asyncio.gather(*(shop.fees.send(number) for number in range(60)))
        await until(lambda: len(shop.dead) == 4 and len(shop.charged) == 56, timeout_s=120)


async def test_the_metrics_show_an_outage(valkey: Server) -> None:
    shop = Shop(valkey.url)
    shop.is_away = True
    registry = CollectorRegistry()
    shop.app.metrics(registry)
    labels = {"topic": "fees", "group": "bank"}
    async with shop.app:
        await shop.send([1])
        await asyncio.sleep(30)
        assert registry.get_sample_value("redbroker_client_outage_seconds", labels) == pytest.approx(30, abs=5)
        shop.is_away = False
        await until(lambda: shop.charged)
        assert registry.get_sample_value("redbroker_client_outage_seconds", labels) == 0
        assert registry.get_sample_value("redbroker_client_outages_total", labels) == 1


@each_kind
async def test_app_test_settles_during_an_outage_and_continues_when_its_clock_moves(options: dict[str, Any]) -> None:
    shop = Shop("redis://127.0.0.1:1", poison={3}, **options)
    shop.is_away = True
    async with shop.app.test() as t:
        for number in range(60):
            await t.send(shop.fees, number, key=str(number % 5))
        await t.advance("30s")
        assert shop.health["outage"]["seconds"] == 30
        shop.is_away = False
        await t.advance("30s")
        assert shop.dead == [3]
        assert set(shop.charged) == set(range(60)) - {3}
        assert t.failures


@each_kind
async def test_one_key_that_needs_no_bank_does_not_hide_its_outage(valkey: Server, options: dict[str, Any]) -> None:
    shop = Shop(valkey.url, free=range(0, 600, 10), attempts=1, **options)
    shop.is_away = True
    async with shop.app:
        await shop.send(range(600), key_count=10)
        await asyncio.sleep(30)
        assert (len(set(shop.charged)), shop.health["dead"]) == (60, 0)


async def test_good_records_are_found_between_two_bursts(valkey: Server) -> None:
    shop = Shop(valkey.url, poison={*range(150), *range(200, 350)})
    async with shop.app:
        await shop.send(range(350), key_count=350)
        await until(lambda: len(shop.charged) == 50, timeout_s=10)


@pytest.mark.parametrize("options", [{}, {"keep_order": True}])
async def test_a_key_keeps_its_order_after_probes_have_run_out_of_turn(valkey: Server, options: dict[str, Any]) -> None:
    shop = Shop(valkey.url, **options)
    shop.is_away = True
    async with shop.app:
        await shop.send(range(150), key_count=150)
        await asyncio.sleep(20)
        shop.is_away = False
        for first in range(150, 1_650, 3):
            await shop.send(range(first, first + 3), key_count=1)
            await asyncio.sleep(0.02)
        await until(lambda: len(shop.charged) == 1_650)
    assert [number for number in shop.charged if number >= 150] == list(range(150, 1_650))
