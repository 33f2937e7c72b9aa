"""The loader of positions, and the lags and losses that are counted with it."""

import time
from collections.abc import AsyncIterator
from unittest.mock import AsyncMock

import pytest

from redbroker.admin.reports.expiring import load_expiring
from redbroker.base.errors import value_or_raise
from redbroker.base.types import TopicPartition
from redbroker.engine import Engine
from redbroker.engine.groups.lag import Lag
from redbroker.engine.groups.offsets import Commit
from redbroker.engine.janitor import retention
from redbroker.engine.janitor.unread import UnreadCounter
from redbroker.engine.log.log import Append
from redbroker.engine.rules.done_journal import parse_pointer
from redbroker.engine.rules.done_records import name_key
from redbroker.wire.records import Record, build_batch
from tests.support.engines import either_engine
from tests.support.group_positions import ORDERS, Form, commit_position, in_both_forms
from tests.support.unread import HOUR, put


@pytest.fixture(params=["memory", "valkey"])
async def engine(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Engine]:
    """The topic `orders` has 50 records of two hours ago, and then 50 of a minute ago."""
    monkeypatch.setattr(retention, "COMMIT_WAIT_S", 0)
    async with either_engine(request) as engine:
        topic = await engine.topics.create("orders", 1, HOUR)
        await put(engine, topic, 50, age_s=7_200)
        await put(engine, topic, 50, age_s=60)
        yield engine


async def load_lag(engine: Engine, partition: TopicPartition = ORDERS) -> Lag:
    [group_lag] = await engine.lags.read(["billing"])
    return value_or_raise(value_or_raise(group_lag).partitions[partition])


async def load_losses(engine: Engine) -> list[tuple[int, bool]]:
    await engine.janitor.trim()
    losses = await engine.reading.deleted_unread.load(await engine.activity.cluster_now_ms())
    return [(missed.records, missed.is_exact) for missed in losses]


@in_both_forms
async def test_only_what_is_not_done_is_due_and_lost(engine: Engine, form: Form) -> None:
    await commit_position(engine, [10, 20, 70], end=90, form=form)
    lag = await load_lag(engine)
    assert (lag.records, lag.due, lag.done, lag.not_due) == (90, 13, 77, None)
    assert lag.due_s == pytest.approx(7_200, abs=30)

    assert await load_losses(engine) == [(2, True)]
    lag = await load_lag(engine)
    assert (lag.records, lag.due, lag.done) == (50, 11, 39)
    assert lag.due_s == pytest.approx(60, abs=30)


@in_both_forms
async def test_the_records_after_an_open_key_count_as_not_done(engine: Engine, form: Form) -> None:
    await commit_position(engine, [10], end=90, form=form, open_names={name_key(b"key"): 40})
    assert (await load_lag(engine)).due == 61
    assert await load_losses(engine) == [(11, False)]


@pytest.mark.parametrize(("open_offsets", "expiring_count"), [([10, 20], 2), ([10, 70], 0)])
async def test_old_records_that_are_done_do_not_expire_soon(
    engine: Engine, open_offsets: list[int], expiring_count: int
) -> None:
    await commit_position(engine, open_offsets, end=100, form="metadata")
    if not expiring_count:
        await engine.log.trim([(engine.topics.all()["orders"], 0, 11)])
    [group_lag] = await engine.lags.read(["billing"])
    expiring = await load_expiring(engine, value_or_raise(group_lag), round(time.time() * 1000))
    assert sum(topic.records for topic in expiring.values()) == expiring_count


async def test_dead_letters_that_a_group_has_done_are_not_lost(engine: Engine, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(UnreadCounter, "_is_dead_letter_topic", AsyncMock(return_value=True))
    await commit_position(engine, [10, 20, 30], end=45, form="metadata")
    await commit_position(engine, [5, 20, 30, 31], end=40, form="journal", group="other")
    await engine.janitor.trim()
    losses = await engine.reading.deleted_unread.load(await engine.activity.cluster_now_ms())
    assert {missed.group: missed.records for missed in losses} == {"billing": 8, "other": 14, "": 7}


async def test_a_lag_loads_no_journal_and_nothing_without_a_note(
    engine: Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    load_journal = AsyncMock(wraps=engine.done_journals.load)
    load_open = AsyncMock(wraps=engine.positions.load_open)
    monkeypatch.setattr(engine.done_journals, "load", load_journal)
    monkeypatch.setattr(engine.positions, "load_open", load_open)
    await engine.offsets.commit("billing", [Commit(*ORDERS, 10)])
    assert ((await load_lag(engine)).due, load_open.call_count) == (90, 0)
    await commit_position(engine, [10], end=100, form="journal")
    assert ((await load_lag(engine)).due, load_open.call_count, load_journal.call_count) == (1, 1, 0)


@pytest.mark.parametrize("is_replaced", [True, False], ids=["replaced", "lost"])
async def test_a_missing_journal_is_looked_for_in_the_next_commit(engine: Engine, is_replaced: bool) -> None:
    await commit_position(engine, [10, 20], end=90, form="journal")
    commit = (await engine.offsets.fetch("billing"))[ORDERS]
    pointer = parse_pointer(commit.offset, commit.metadata)
    assert pointer is not None
    newer = await commit_position(engine, [20], end=100, form="journal")
    await engine.done_journals.delete("billing", ORDERS, pointer.name)
    if not is_replaced:
        await engine.offsets.commit("billing", [Commit(*ORDERS, 10, metadata=commit.metadata)])
    assert await engine.positions.load("billing", ORDERS, commit) == (newer if is_replaced else (10, None))


@in_both_forms
async def test_a_note_ends_where_the_log_of_its_epoch_does(engine: Engine, form: Form) -> None:
    [bounds] = await engine.log.bounds([(engine.topics.all()["orders"], 0)])
    await commit_position(engine, [10, 110], end=120, form=form, leader_epoch=value_or_raise(bounds).leader_epoch)
    commit = (await engine.offsets.fetch("billing"))[ORDERS]
    assert await engine.positions.load_open("billing", ORDERS, commit, 0, 200) == (1, 10, 100)


@pytest.mark.parametrize(("last_due_in_s", "due", "not_due"), [(900, 1, "planned"), (-100, 2, None)])
async def test_a_retry_topic_has_waiting_done_and_planned_records(
    engine: Engine, last_due_in_s: int, due: int, not_due: str | None
) -> None:
    topic = await engine.topics.create("orders.billing.retry-1", 1)
    now_ms = round(time.time() * 1000)
    records = []
    for index, due_in_s in enumerate((-600, -500, -400, last_due_in_s)):
        headers = [("redbroker-group", b"billing"), ("redbroker-due-ms", b"%d" % (now_ms + due_in_s * 1000))]
        records.append(Record(index, now_ms - 3_600_000, None, b"v", headers))
    await engine.log.append([Append.of(topic, 0, build_batch(records))], acks=1, timeout_ms=30_000)
    partition = TopicPartition(topic.name, 0)
    await commit_position(engine, [0], end=3, form="metadata", partition=partition)
    lag = await load_lag(engine, partition)
    assert (lag.due, lag.done, lag.not_due) == (due, 2, not_due)
    assert lag.due_s == pytest.approx(600, abs=30)
