"""Deploys change neither how often a record is tried, nor how soon. The referees are the calls and the dead letters."""

import asyncio
import itertools
import random
import time
from collections import defaultdict
from collections.abc import Callable, Iterable
from typing import Any

import pytest

from redbroker import Admin, BatchContext, Connection, Context, RedBroker, Retry
from redbroker.admin.dead_letters.reruns import plan_rerun, rerun
from redbroker.admin.key_requests import plan_key_request, request_and_wait
from redbroker.admin.over_redis import OverRedis
from redbroker.app.handlers import read_limits
from redbroker.app.handlers.commit import done_notes, partition_notes
from redbroker.app.wiring.admin_extensions import ADMIN_EXTENSIONS
from redbroker.engine.groups.done_journals import DoneJournals
from redbroker.engine.groups.offsets import Commit
from tests.support.reading import FIRST, committed, reader
from tests.support.repetitions import in_long
from tests.support.truncation import save_log, truncate_log
from tests.support.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]

BACKOFF_S = 20
LIMITED = Retry(attempts=3, backoff="fixed", backoff_s=BACKOFF_S)
HOURLY = Retry(attempts=3, backoff_s="1h")


class Billing:
    """The processes of a service, and the calls of its handler. Negative numbers fail with `error`."""

    def __init__(self, connection: Connection) -> None:
        self.connection = connection
        self.error: Exception = KeyError("private")
        self.attempts = defaultdict[int, list[int]](list)
        self.times = defaultdict[int, list[float]](list)

    def build(self, retry: Retry | None, *, group: str = "billing", value: Any = int, **options: Any) -> RedBroker:
        app = RedBroker(self.connection)

        async def bill(number: Any, ctx: Context) -> None:
            self._call(number, ctx.attempt)

        async def bill_all(numbers: list[Any], ctx: BatchContext) -> None:
            failed_keys = set()
            for number, record in zip(numbers, ctx.records, strict=True):
                if record.key in failed_keys:  # it comes again after the failed record
                    continue
                with record:
                    self._call(number, record.attempt)
                if number < 0 and record.key is not None:
                    failed_keys.add(record.key)

        orders = app.topic("orders", key=str, value=value, partitions=1)
        orders.subscribe(group=group, retry=retry, dlq="dead" if retry else None, **options)(
            bill_all if "batch" in options else bill
        )
        return app

    async def deploy(self, retry: Retry | None, run_s: float = 3, **options: Any) -> None:
        async with self.build(retry, **options):
            await asyncio.sleep(run_s)

    async def send(self, records: Iterable[tuple[str | None, int]]) -> None:
        app = RedBroker(self.connection)
        orders = app.topic("orders", key=str, value=int, partitions=1)
        async with app.sending():
            for chunk in itertools.batched(records, 500, strict=False):
                await asyncio.gather(*(orders.send(number, key=key) for key, number in chunk))

    async def read_dead_letters(self) -> list[tuple[int, int]]:
        """Return the number and the attempts of each."""
        letters = []
        async with reader(self.connection, "dead", isolation_level="read_committed") as consumer:
            while records := await consumer.getmany(10_000, 2_000):
                letters += [(int(record.value), int(dict(record.headers)["redbroker-attempt"])) for record in records]
        return sorted(letters)

    def _call(self, number: int, attempt: int) -> None:
        self.attempts[number].append(attempt)
        self.times[number].append(time.time())
        if number < 0:
            raise self.error.with_traceback(None)


@pytest.fixture
def billing(connection: Connection) -> Billing:
    return Billing(connection)


@pytest.fixture(params=["metadata", "journal"])
def place(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    if request.param == "journal":
        monkeypatch.setattr(partition_notes, "SMALL_RECORDS_MAX", 0)


def draw_records(count: int, choose_key: Callable[[int], str | None], bad_share: float) -> list[tuple[str | None, int]]:
    dice = random.Random(1)
    return [(choose_key(number), -number if dice.random() < bad_share else number) for number in range(1, count + 1)]


def assert_sequential_result(billing: Billing, records: list[tuple[str | None, int]]) -> None:
    """Check the attempts of each record, the time between them, and the order of each key."""
    assert billing.attempts == {number: [1, 2, 3] if number < 0 else [1] for _, number in records}
    times_by_key = defaultdict(list)
    for key, number in records:
        times = billing.times[number]
        assert all(later - earlier > BACKOFF_S - 0.01 for earlier, later in itertools.pairwise(times))
        times_by_key[key or number] += times
    assert all(times == sorted(times) for times in times_by_key.values())


@pytest.mark.usefixtures("place")
@pytest.mark.parametrize(
    "options",
    [{}, {"parallel_by_key": 4}, {"exactly_once": True}, {"batch": 5}, {"batch": 5, "exactly_once": True}],
    ids=str,
)
async def test_frequent_deploys_change_neither_attempts_nor_backoff(billing: Billing, options: dict[str, Any]) -> None:
    records = [("ann", -100), ("ann", 100), ("ann", -101), (None, -102), (None, 102), ("bob", 103), ("cid", -103)]
    await billing.send(records)
    for _ in range(14):
        await billing.deploy(LIMITED, run_s=7, **options)
    assert_sequential_result(billing, records)
    assert await billing.read_dead_letters() == [(number, 3) for number in (-103, -102, -101, -100)]
    assert (await billing.connection.engine.offsets.fetch("billing"))[FIRST].metadata == ""


async def test_thousands_of_records_keep_their_attempts(billing: Billing) -> None:
    records = draw_records(2_000, lambda number: str(number) if number % 2 else None, bad_share=0.7)
    await billing.send(records)
    for _ in range(3):
        await billing.deploy(LIMITED, run_s=15)
    assert_sequential_result(billing, records)
    assert await billing.read_dead_letters() == sorted((number, 3) for _, number in records if number < 0)


@pytest.mark.usefixtures("place")
async def test_a_killed_process_has_committed_the_attempts(billing: Billing) -> None:
    """Nothing is done here, so only the attempts need a note. A new owner's first commit must keep that."""
    offsets = billing.connection.engine.offsets
    await billing.send([("ann", -1)])
    async with billing.build(LIMITED):
        await asyncio.sleep(BACKOFF_S + 3)
        commit = (await offsets.fetch("billing"))[FIRST]
    assert commit.metadata.startswith("open done=")
    await offsets.commit("billing", [Commit(*FIRST, *commit[:3])])
    await billing.deploy(LIMITED, run_s=0.1)
    await billing.deploy(LIMITED, run_s=BACKOFF_S + 3)
    assert_sequential_result(billing, [("ann", -1)])


async def test_attempts_follow_a_rebalance_and_a_new_name(billing: Billing) -> None:
    await billing.send([("ann", -1)])
    first = billing.build(LIMITED)
    await first.__aenter__()
    await until(lambda: billing.attempts)
    async with billing.build(LIMITED):
        await first.__aexit__(None, None, None)
        await asyncio.sleep(10)
    await billing.deploy(LIMITED, group="invoicing", formerly="billing")
    await billing.deploy(LIMITED, run_s=BACKOFF_S)  # a rollback
    assert billing.attempts == {-1: [1, 2]}
    await billing.deploy(LIMITED, run_s=BACKOFF_S + 3, group="invoicing", formerly="billing")
    assert_sequential_result(billing, [("ann", -1)])


async def test_only_a_limit_makes_a_deploy_wait_and_count_on(billing: Billing) -> None:
    await billing.send([("ann", -1)])
    await billing.deploy(Retry(attempts=None, backoff="fixed", backoff_s=0.1))
    assert len(billing.attempts.pop(-1)) > 20
    assert (await billing.connection.engine.offsets.fetch("billing"))[FIRST].metadata == ""
    await billing.deploy(HOURLY)
    await billing.deploy(HOURLY)
    assert billing.attempts == {-1: [1]}
    await billing.deploy(Retry(attempts=None, backoff_s="1h"))
    assert billing.attempts == {-1: [1, 1]}


async def test_a_deploy_can_shorten_the_backoff_and_lower_the_limit(billing: Billing) -> None:
    await billing.send([("ann", -1)])
    await billing.deploy(HOURLY)
    await billing.deploy(Retry(attempts=1))
    assert billing.attempts == {-1: [1, 2]}
    assert await billing.read_dead_letters() == [(-1, 2)]


async def test_the_fix_for_an_undecodable_record_gets_all_attempts_at_once(billing: Billing) -> None:
    await billing.send([("ann", -1)])
    await billing.deploy(HOURLY, value=list[str], undecodable="raise")
    await billing.deploy(HOURLY, undecodable="raise")
    assert billing.attempts == {-1: [1]}


async def test_an_outage_uses_no_attempt(billing: Billing) -> None:
    retry = Retry(attempts=3, backoff="fixed", backoff_s=5, outage_on=(ConnectionError,))
    await billing.send([("ann", -1)])
    await billing.deploy(retry)
    billing.error = ConnectionError()
    for _ in range(3):
        await billing.deploy(retry, run_s=7)
    assert billing.attempts[-1][0] == 1
    assert set(billing.attempts[-1][1:]) == {2}


async def test_a_record_stays_at_fault_although_no_other_one_shows_that_again(billing: Billing) -> None:
    retry = Retry(attempts=3, backoff="fixed", backoff_s=BACKOFF_S, outage_on=(KeyError,))
    await billing.send([("ann", -1)])
    async with billing.build(retry):
        for number in range(15):
            await billing.send([("bob", number)])
            await asyncio.sleep(1)
    await billing.deploy(retry, run_s=3 * BACKOFF_S)
    assert await billing.read_dead_letters() == [(-1, 3)]


@pytest.mark.parametrize("offset", [0, 1])
async def test_a_seek_begins_at_the_first_attempt(billing: Billing, offset: int) -> None:
    await billing.send([("ann", -1), ("bob", -2), ("cid", 3)])
    await billing.deploy(HOURLY)
    async with Admin(billing.connection) as admin:
        await admin.seek("billing", {FIRST: offset})
    await billing.deploy(HOURLY)
    assert billing.attempts[-2] == [1, 1]


async def test_a_rerun_has_its_own_attempts_and_try_now_ends_both_waits(billing: Billing) -> None:
    cluster = OverRedis(billing.connection.engine, ADMIN_EXTENSIONS)
    await billing.send([("ann", -1)])
    await billing.deploy(HOURLY)
    topic = billing.connection.engine.topics.all()["orders"]
    await rerun(cluster, billing.connection, await plan_rerun(cluster, "billing", topic, partition=0, offset=0))
    await billing.deploy(HOURLY)
    async with billing.build(HOURLY):
        await asyncio.sleep(15)
        assert billing.attempts == {-1: [1, 1]}
        plan = await plan_key_request(cluster, "billing", "try-now", cause="KeyError")
        assert "private" not in str(plan.rows)
        await request_and_wait(cluster, "billing", plan.request, stall_s=30)
    assert billing.attempts == {-1: [1, 1, 2, 2]}


@pytest.mark.usefixtures("place")
async def test_a_record_that_a_failover_has_put_in_the_place_of_another_has_no_attempts(billing: Billing) -> None:
    await billing.send([("ann", -1)])
    await save_log(billing.connection.engine.storage, FIRST)
    await billing.send([("bob", -2)])
    await billing.deploy(HOURLY)
    await truncate_log(billing.connection.engine.storage, FIRST)
    await billing.send([("bob", -3)])
    await billing.deploy(HOURLY)
    assert billing.attempts == {-1: [1], -2: [1], -3: [1]}


@pytest.mark.parametrize("retry", [LIMITED, None])
async def test_records_of_retry_topics_count_on_and_then_wait_in_their_place(
    billing: Billing, retry: Retry | None
) -> None:
    await billing.send([("ann", -1), ("bob", -2)])
    await billing.deploy(Retry(attempts=3, backoff_s=5, keep_order=False))
    await billing.deploy(retry, run_s=3.5)
    assert billing.attempts == {-1: [1, 2], -2: [1, 2]}
    if retry is not None:
        await billing.deploy(retry)
        assert billing.attempts == {-1: [1, 2], -2: [1, 2]}
        await billing.deploy(retry, run_s=BACKOFF_S)
        assert await billing.read_dead_letters() == [(-2, 3), (-1, 3)]


async def test_a_partition_with_too_many_waiting_records_goes_on_by_itself(
    billing: Billing, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(read_limits, "WAITING_RECORDS_MAX", 100)
    monkeypatch.setattr(read_limits, "AHEAD_RECORDS_MAX", 100)
    records = draw_records(600, lambda _: None, bad_share=0.7)
    await billing.send(records)
    for _ in range(8):
        await billing.deploy(LIMITED, run_s=30, max_poll_records=50)
    assert "records wait in this process" in caplog.text
    assert_sequential_result(billing, records)


@pytest.mark.parametrize("count", [1_200, *in_long(3_000)])
async def test_without_journals_a_full_note_costs_only_extra_attempts(
    billing: Billing,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    count: int,
) -> None:
    """As on Apache Kafka. Only the done records can pause the partition, and it goes on by itself."""
    monkeypatch.setattr(DoneJournals, "is_supported", False)
    monkeypatch.setattr(done_notes, "METADATA_MAX", 600)
    monkeypatch.setattr(partition_notes, "FULL_SHARE", 0.65)
    records = draw_records(count, lambda _: None, bad_share=0.2)
    bad_numbers = sorted(number for _, number in records if number < 0)
    await billing.send(records)
    for _ in range(40):
        await billing.deploy(Retry(attempts=2, backoff_s=4), max_poll_records=50)
        if await committed(billing.connection, "billing") == {FIRST: count}:
            break
    assert await billing.read_dead_letters() == [(number, 2) for number in bad_numbers]
    assert all(billing.attempts[number] == [1] for _, number in records if number > 0)
    assert all(billing.attempts[number][-2:] == [1, 2] for number in bad_numbers)
    assert any(len(billing.attempts[number]) > 2 for number in bad_numbers)
    assert ("cannot note what is done" in caplog.text) == (count == 3_000)
