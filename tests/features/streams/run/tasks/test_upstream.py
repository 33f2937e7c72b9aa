"""A task limits the others until its results are in their topics. So old records are counted like new ones."""

import asyncio
import math
from collections import Counter
from datetime import timedelta
from random import Random
from typing import Any

import orjson
import pytest

from redbroker import Producer, RedBroker, WindowedKey, tumbling
from redbroker.app.wiring.engine import open_engine, open_in_memory
from redbroker.client.clock import Clock
from redbroker.engine.log.log import Append
from redbroker.features.streams.declare.topology import find_plan
from redbroker.features.streams.run.operators import time_windows
from redbroker.features.streams.run.outputs.ahead import AHEAD_RECORDS
from redbroker.features.streams.run.tasks.senders import STUCK_S, CatchUpTracker
from redbroker.features.streams.run.tasks.task import Task
from redbroker.features.streams.run.tasks.upstream import Upstream
from redbroker.features.streams.storage.keys import TaskKeys
from redbroker.settings.config import Settings
from redbroker.wire.records import Record, build_batch
from tests.support.apps import instance_of
from tests.support.servers import Server
from tests.support.streams import until_settled

pytestmark = pytest.mark.slow


HOUR_MS = 3_600_000


def test_a_busy_task_has_caught_up_with_what_was_there_before() -> None:
    """It is never at its end. The results of commit 8 are in its outbox until commit 9."""
    task = CatchUpTracker()
    task.observe(10, [50], [70], commit=7, delivered=6)
    assert task.caught_up_s == -math.inf
    task.observe(11, [75], [90], commit=8, delivered=7)
    assert task.caught_up_s == -math.inf
    task.observe(12, [80], [95], commit=9, delivered=8)
    assert task.caught_up_s == 10
    task.observe(13, [94], [99], commit=10, delivered=math.inf)  # nothing is in its outbox
    assert task.caught_up_s == 10
    task.observe(14, [99], [99], commit=11, delivered=math.inf)
    assert task.caught_up_s == 14


def test_a_stuck_task_is_named_once() -> None:
    task = CatchUpTracker()
    task.observe(0, [5], [9], commit=1, delivered=0)
    assert [now_s for now_s in range(50) if task.is_stuck(now_s)] == [STUCK_S]
    task.observe(50, [6], [9], commit=2, delivered=0)
    assert [now_s for now_s in range(50, 100) if task.is_stuck(now_s)] == [50 + STUCK_S]


def test_a_task_that_gets_records_after_a_pause_is_not_stuck() -> None:
    task = CatchUpTracker()
    task.observe(0, [5], [5], commit=1, delivered=0)
    assert not task.is_stuck(0)
    task.observe(60, [5], [9], commit=1, delivered=1)
    assert not task.is_stuck(60)


@pytest.mark.virtual_time
@pytest.mark.parametrize("hangs", [False, True], ids=["many results", "hanging function"])
async def test_a_task_that_works_through_due_results_is_not_stuck(
    valkey: Server, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch, hangs: bool
) -> None:
    monkeypatch.setattr(time_windows, "RESULTS_MAX", 1)
    totals: list[int] = []
    durations_s = iter([2 * STUCK_S] if hangs else [])

    async def slowly(value: int) -> int:
        await asyncio.sleep(next(durations_s, 1))
        return value

    app = RedBroker(valkey.url, application_id="app")
    minutes = app.stream("events", partitions=1).group_by_key().windowed_by(tumbling("1m", grace="0s")).final().count()
    minutes.map_async(slowly).group_by(lambda _: "all").count().to_stream().peek(totals.append)
    async with app:
        await asyncio.gather(*(app.send("events", 1, key=f"k{number}", timestamp_ms=0) for number in range(30)))
        await app.send("events", 1, key="later", timestamp_ms=HOUR_MS)
        await asyncio.sleep(6 * STUCK_S)
    assert totals[-1] == 30
    assert ("has stored no progress" in caplog.text) == hangs


async def test_a_task_is_behind_until_its_results_are_sent() -> None:
    app = RedBroker(application_id="app")
    app.stream("orders").group_by(lambda order: order, name="by-order").count()
    async with open_in_memory(Settings(), lambda: 0) as engine:
        call = engine.storage.call
        keys = TaskKeys("rb", "app", "orders", 0)
        topic = await engine.topics.ensure("orders", 1)
        subtopologies = find_plan(app.topology).subtopologies
        await engine.topics.ensure("app-by-order", 1)
        upstream = Upstream(engine, "app", subtopologies, lambda: 0)
        reader = Task(engine, "app", subtopologies[0], 0, Clock())
        await reader.open("test", lambda topic: True)

        async def load_slowest_ms() -> float:
            survey = await upstream._load_survey([reader], [])
            return survey.compute_progress("app-by-order").get_slowest_ms()

        assert await load_slowest_ms() == math.inf  # there are no records

        await engine.log.append([Append.of(topic, 0, build_batch([Record(0, 7, b"k", b"v")]))], acks=1, timeout_ms=1000)
        assert await load_slowest_ms() == -1
        await call(keys.task, "HSET", keys.task, "in orders", 1, "sent app-by-order", 5)
        await call(keys.outbox, "RPUSH", keys.outbox, "the result")
        assert await load_slowest_ms() == 5
        await call(keys.outbox, "DEL", keys.outbox)
        assert await load_slowest_ms() == math.inf


async def test_a_replay_closes_no_window_early() -> None:
    """Four partitions with the records of days, one of them with twice as many per hour. There is no grace."""
    app = RedBroker(application_id="app")
    app.topic("hours", key=WindowedKey, value=int)
    clicks = app.stream("clicks", partitions=4, timestamp=lambda click: int(click["ms"]))
    hours = clicks.group_by(lambda click: click["user"]).windowed_by(
        tumbling(timedelta(hours=1), grace="0s"), late="late"
    )
    hours.final().count().to("hours")
    random = Random(1)
    expected: Counter[tuple[str, int]] = Counter()
    async with app.test() as t:
        topic = t.engine.topics.all()["clicks"]
        appends = []
        for partition in range(4):
            records = []
            time_ms = 0
            for place in range(1_000):
                time_ms += random.randrange(HOUR_MS // 5 if partition else HOUR_MS // 10)
                user = random.choice("abcde")
                expected[user, time_ms // HOUR_MS * HOUR_MS] += 1
                records.append(Record(place, 0, None, orjson.dumps({"user": user, "ms": time_ms})))
            records.append(Record(len(records), 0, None, orjson.dumps({"user": "end", "ms": HOUR_MS * 1_000})))
            appends += [Append.of(topic, partition, build_batch(part)) for part in (records[:500], renumbered(records))]
        await t.engine.log.append(appends, acks=-1, timeout_ms=1000)
        await t.settle()
        assert await t.records("late") == []
        assert {(each.key.key, each.key.start_ms): each.value for each in await t.records("hours")} == expected


def renumbered(records: list[Record]) -> list[Record]:
    """The second half, as a batch of its own."""
    return [each._replace(offset=place) for place, each in enumerate(records[500:])]


@pytest.mark.virtual_time
async def test_a_replay_joins_the_rows_of_their_time() -> None:
    """One task upstream is hours behind the others. With `history`, its records still get the right rows."""
    free = asyncio.Event()

    async def slowly(order: dict[str, int]) -> Any:
        if order["partition"] == 0:
            await free.wait()
        return order

    app = RedBroker(application_id="app")
    prices = app.table("prices", partitions=2, value=int, history=timedelta(minutes=1))
    orders = app.stream("orders", partitions=2).map_async(slowly).select_key(lambda order: "shoe")
    orders.join(prices, lambda order, price: [order["hour"], price]).to("out")
    async with app.test() as t:
        for hour in range(5):
            await app.topics["prices"].send(hour, key="shoe", timestamp_ms=hour * HOUR_MS)
            for partition in range(2):
                order = {"partition": partition, "hour": hour}
                await app.topics["orders"].send(order, partition=partition, timestamp_ms=hour * HOUR_MS + 1)
        await asyncio.sleep(0.3)
        free.set()
        await t.settle()
        found = [orjson.loads(value) for value in await t.sent("out")]
        assert sorted(found) == [[hour, hour] for hour in range(5) for _ in range(2)]


@pytest.mark.virtual_time
async def test_a_table_goes_on_when_the_slowest_task_does() -> None:
    """The second price waits, and the order of 7:00 behind it. Meanwhile, the slowest task moves in several steps."""
    free = {1: asyncio.Event(), 4: asyncio.Event()}

    async def slowly(hour: int) -> int:
        if hour in free:
            await free[hour].wait()
        return hour

    app = RedBroker(application_id="app")
    prices = app.table("prices", partitions=2, value=int)
    orders = app.stream("orders", partitions=2, value=int).map_async(slowly).select_key(lambda order: "shoe")
    orders.join(prices, lambda hour, price: [hour, price]).to("out")
    async with app.test() as t:

        async def order(*hours: int, partition: int) -> None:
            sends = (
                app.topics["orders"].send(each, partition=partition, timestamp_ms=each * HOUR_MS) for each in hours
            )
            await asyncio.gather(*sends)

        await app.send("prices", 0, key="shoe", timestamp_ms=0)
        await order(1, partition=0)
        assert instance_of(app).streams is not None
        await instance_of(app).streams._upstream.refresh(
            list(instance_of(app).streams.tasks.values())
        )  # as it does every second
        await app.send("prices", 5, key="shoe", timestamp_ms=5 * HOUR_MS)
        await order(7, partition=1)
        await order(*[2] * 250, *[3] * 500, 4, partition=0)
        await asyncio.sleep(0.3)
        free[1].set()
        await asyncio.sleep(0.5)
        free[4].set()
        async with asyncio.timeout(5):
            await t.settle()
        found = Counter(map(tuple, map(orjson.loads, await t.sent("out"))))
        assert found == {(1, 0): 1, (2, 0): 250, (3, 0): 500, (4, 0): 1, (7, 5): 1}


async def test_a_task_gets_far_ahead_while_others_are_read(monkeypatch: pytest.MonkeyPatch) -> None:
    app = RedBroker(application_id="app")
    lines = app.stream("lines", partitions=1)
    for name in "one", "two":
        lines.group_by(lambda line: line, name=name).count(store=name)
    async with app.test() as t:
        assert instance_of(app).streams is not None
        sender, reader = [instance_of(app).streams.tasks[name, 0] for name in ("lines", "app-one")]
        bounds = t.engine.log.bounds

        async def sends(*wanted: Any, **options: Any) -> Any:
            sender.ahead.add(1, AHEAD_RECORDS)
            return await bounds(*wanted, **options)

        monkeypatch.setattr(t.engine.log, "bounds", sends)
        await Upstream(t.engine, "app", find_plan(app.topology).subtopologies, lambda: 0).refresh([sender, reader])
        assert sender.ahead.is_large


async def test_a_replay_with_a_foreign_key_does_not_wait_for_itself(valkey: Server) -> None:
    """Task 1 is at its end, but answers for it could still come, because task 0 is not. So task 0 must not wait."""
    count = 100
    async with Producer(valkey.url) as producer, open_engine(Settings(storage_url=valkey.url)) as engine:
        for name in ("cards", "owners"):
            await engine.topics.create(name, 2, {"retention.ms": "-1"})
        await producer.send("owners", '"Rome"', key="ann", timestamp_ms=1)
        await producer.send("cards", '"ann"', key="early", partition=1, timestamp_ms=2)
        for number in range(count):
            await producer.send("cards", '"ann"', key=str(number), partition=0, timestamp_ms=10 + number)
    app = RedBroker(valkey.url, application_id="app")
    cities = app.table("cards").join(app.table("owners"), lambda _, city: city, on=lambda owner: owner)
    cities.group_by(lambda city: city).count(store="counts")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("redbroker.features.streams.run.outputs.ahead.AHEAD_RECORDS", 4)
        async with app, asyncio.timeout(30):
            await until_settled(app)
            assert await app.query("counts").get("Rome") == count + 1
