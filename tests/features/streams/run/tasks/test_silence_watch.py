"""A quiet partition gives the results of an app with one partition. One whose producer is behind loses no record."""

import asyncio
from collections.abc import Callable
from random import Random
from typing import Any
from unittest import mock

import pytest

from redbroker import Producer, RedBroker, hopping, session, sliding, tumbling
from redbroker.features.streams.plan import waits
from redbroker.features.streams.run.tasks import silence_watch
from tests.support.apps import instance_of
from tests.support.repetitions import seeds
from tests.support.servers import Server
from tests.support.streams import until_settled
from tests.support.waiting import until

pytestmark = pytest.mark.slow


MINUTE_MS = 60_000
HOUR_MS = 3_600_000
BUSY = "k2"
QUIET = "k3"  # in another one of two or four partitions


@pytest.fixture
def wait_of_4_s(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(waits, "LONG_WAIT_MS", 4_000)
    monkeypatch.setattr(waits, "SHORT_WAIT_MS", 4_000)


def restart_timer(value: int, ctx: Any) -> None:
    ctx.set_timer(ctx.timestamp_ms + 3 * MINUTE_MS)


def report_silence(key: str, ctx: Any) -> None:
    ctx.forward(1)


def report_again_and_again(key: str, ctx: Any) -> None:
    ctx.forward(1)
    ctx.set_timer(ctx.timestamp_ms + 100_000)


def count_final(events: Any, windows: Any) -> Any:
    return events.group_by_key().windowed_by(windows).final().count()


def pair(value: int, other: int | None) -> list[int | None]:
    return [value, other]


SHAPES: dict[str, Callable[[Any, RedBroker], Any]] = {
    "timer": lambda events, app: events.process(restart_timer, on_timer=report_silence),
    "periodic timer": lambda events, app: events.process(restart_timer, on_timer=report_again_and_again),
    "tumbling": lambda events, app: count_final(events, tumbling("1m", grace="10s")),
    "hopping": lambda events, app: count_final(events, hopping("2m", "1m", grace="0s")),
    "sliding": lambda events, app: count_final(events, sliding("1m", grace="0s")),
    "session": lambda events, app: count_final(events, session("1m", grace="0s")),
    "left join": lambda events, app: events.join(app.stream("others"), pair, how="left", within="1m", grace="0s"),
    "delayed lookup": lambda events, app: events.join(app.table("rows", history="1h"), pair, how="left", grace="1m"),
    "ttl": lambda events, app: events.group_by_key().count(ttl="3m").to_stream(),
    "timer, then a new key": lambda events, app: (
        events.process(restart_timer, on_timer=report_silence).group_by(lambda one: "all").count().to_stream()
    ),
    "timer behind an internal topic, too": lambda events, app: events.merge(app.stream("others").repartition()).process(
        restart_timer, on_timer=report_again_and_again
    ),
}


def count_late(app: RedBroker) -> int:
    return sum(counts["late"] for counts in app.health()["streams"]["operations"].values())


async def list_results(shape: str, partitions: int, *, is_backlog: bool) -> list[Any]:
    """Run an app whose key `QUIET` stops after two minutes, while the other one goes on for half an hour."""
    app = RedBroker(application_id="test", num_partitions=partitions)
    SHAPES[shape](app.stream("events"), app).to("results")
    sends = [(key, second) for second in range(0, 120, 40) for key in (QUIET, BUSY)]
    sends += [(BUSY, second) for second in (150, 600, 1_800)]
    async with app.test() as t:
        start_ms = t.clock.now_ms()
        if is_backlog:
            await t.advance("1d")
            async with t.backlog():
                for key, second in sends:
                    await t.send("events", 1, key=key, timestamp_ms=start_ms + 1_000 * second)
        else:
            for key, second in sends:
                await t.advance((start_ms - t.clock.now_ms()) // 1_000 + second)
                await t.send("events", 1, key=key)
        await t.advance("15m")
        assert count_late(app) == 0
        assert app.health()["streams"]["tasks"] in (partitions, 2 * partitions)
        return sorted((record.key, repr(record.value)) for record in await t.records("results"))


@pytest.mark.parametrize("is_backlog", [False, True], ids=["live", "backlog"])
@pytest.mark.parametrize("shape", SHAPES)
async def test_four_partitions_give_the_results_of_one(shape: str, is_backlog: bool) -> None:
    expected = await list_results(shape, partitions=1, is_backlog=is_backlog)
    assert expected
    assert await list_results(shape, partitions=4, is_backlog=is_backlog) == expected


def sum_minutes(app: RedBroker) -> None:
    events = app.stream("events", partitions=2)
    events.group_by_key().windowed_by(tumbling("1m", grace="0s")).final().reduce(lambda one, other: one + other).to(
        "sums"
    )


async def close_and_add_up(t: Any) -> int:
    for key in BUSY, QUIET:
        await t.send("events", 0, key=key, timestamp_ms=t.clock.now_ms() + MINUTE_MS)
    return sum(map(int, await t.sent("sums")))


@pytest.mark.parametrize("seed", seeds(quick=2, total=10))
async def test_a_producer_that_is_minutes_behind_loses_no_record(app: RedBroker, seed: int) -> None:
    dice = Random(seed)
    lag_ms = dice.randrange(MINUTE_MS, 40 * MINUTE_MS)
    age_ms = 24 * HOUR_MS * (seed % 2)
    sum_minutes(app)
    async with app.test() as t:
        for step in range(12):
            await t.send("events", 1, key=BUSY, timestamp_ms=t.clock.now_ms() - age_ms)
            await t.send("events", 1, key=QUIET, timestamp_ms=t.clock.now_ms() - age_ms - lag_ms)
            if step == 6:
                async with t.backlog():  # a restart
                    pass
            await t.advance(dice.randrange(5, 40))
        assert await close_and_add_up(t) == 24


async def test_a_live_producer_that_stalls_for_minutes_loses_no_record(app: RedBroker) -> None:
    sum_minutes(app)
    async with app.test() as t:
        await t.send("events", 1, key=QUIET)
        buffered_times_ms = []
        for _ in range(15):
            await t.advance(20)
            await t.send("events", 1, key=BUSY)
            buffered_times_ms.append(t.clock.now_ms())
        for time_ms in buffered_times_ms:
            await t.send("events", 1, key=QUIET, timestamp_ms=time_ms)
        assert await close_and_add_up(t) == 31


async def test_history_that_is_loaded_key_by_key_with_pauses_loses_no_record(app: RedBroker) -> None:
    sum_minutes(app)
    async with app.test() as t:
        start_ms = t.clock.now_ms() - 24 * HOUR_MS
        for key in BUSY, QUIET:
            for second in range(0, 300, 25):
                await t.send("events", 1, key=key, timestamp_ms=start_ms + 1_000 * second)
                await t.advance(10)
        assert await close_and_add_up(t) == 24


async def test_history_that_is_loaded_as_a_file_for_each_key_and_day_splits_no_session(app: RedBroker) -> None:
    count_final(app.stream("events", partitions=2), session("7h", grace="0s")).to("counts")
    async with app.test() as t:
        start_ms = t.clock.now_ms() - 240 * HOUR_MS
        for day in range(2):
            for key in BUSY, QUIET:
                for hour in range(24 * day, 24 * (day + 1), 6):
                    await t.send("events", 1, key=key, timestamp_ms=start_ms + hour * HOUR_MS)
                await t.advance(10)
        for key in BUSY, QUIET:
            await t.send("events", 1, key=key)
        assert await t.sent("counts") == [b"8", b"8"]


async def test_a_key_whose_file_came_first_loses_no_record_when_another_key_overtakes_it(app: RedBroker) -> None:
    count_final(app.stream("events", partitions=2), session("7h", grace="0s")).to("counts")
    async with app.test() as t:
        start_ms = t.clock.now_ms() - 240 * HOUR_MS
        for key, day in (QUIET, 0), (BUSY, 0), (BUSY, 1), (QUIET, 1):
            for hour in range(24 * day, 24 * (day + 1), 6):
                await t.send("events", 1, key=key, timestamp_ms=start_ms + hour * HOUR_MS)
            await t.advance(10)
        for key in BUSY, QUIET:
            await t.send("events", 1, key=key)
        assert await t.sent("counts") == [b"8", b"8"]


async def test_a_partition_follows_only_as_far_as_its_results_need(app: RedBroker) -> None:
    sum_minutes(app)
    async with app.test() as t:
        start_ms = t.clock.now_ms() - 24 * HOUR_MS
        await t.send("events", 5, key=QUIET, timestamp_ms=start_ms)
        await t.send("events", 0, key=BUSY, timestamp_ms=start_ms + HOUR_MS)
        await t.advance(15 * 60 - 1)
        assert await t.sent("sums") == []
        await t.advance(1)
        assert await t.sent("sums") == [b"5"]
        await t.send("events", 1, key=QUIET, timestamp_ms=start_ms + MINUTE_MS)
        assert await close_and_add_up(t) == 6


async def test_windows_that_hold_no_result_stay_open(app: RedBroker) -> None:
    app.stream("events", partitions=2).group_by_key().windowed_by(tumbling("1m", grace="0s")).count().to("counts")
    async with app.test() as t:
        start_ms = t.clock.now_ms() - 24 * HOUR_MS
        for key, time_ms in (QUIET, start_ms), (BUSY, start_ms + HOUR_MS), (QUIET, start_ms + 1):
            await t.send("events", 1, key=key, timestamp_ms=time_ms)
            await t.advance(60)
        assert count_late(app) == 0


async def test_a_clock_that_is_ahead_closes_no_window_of_another_partition(app: RedBroker) -> None:
    sum_minutes(app)
    async with app.test() as t:
        await t.send("events", 1, key=QUIET)
        await t.send("events", 0, key=BUSY, timestamp_ms=t.clock.now_ms() + 50 * MINUTE_MS)
        await t.advance("15m")
        await t.send("events", 1, key=QUIET, timestamp_ms=t.clock.now_ms() - 15 * MINUTE_MS)
        assert await close_and_add_up(t) == 2


@pytest.mark.usefixtures("wait_of_4_s")
async def test_a_partition_with_an_open_transaction_is_not_quiet(app: RedBroker) -> None:
    sum_minutes(app)
    async with app.test() as t, Producer(storage=t._connection, transactional_id="slow") as producer:
        start_ms = t.clock.now_ms() - 24 * HOUR_MS
        await t.send("events", 1, key=QUIET, timestamp_ms=start_ms)
        async with producer.transaction() as transaction:
            await transaction.send("events", b"1", key=QUIET.encode(), timestamp_ms=start_ms + 1)
            await t.send("events", 0, key=BUSY, timestamp_ms=start_ms + HOUR_MS)
            await t.advance(10)
            await t.advance(10)
        await t.settle()
        assert await close_and_add_up(t) == 2


async def test_an_idle_app_asks_for_no_ends(app: RedBroker, monkeypatch: pytest.MonkeyPatch) -> None:
    load_end_offsets = mock.AsyncMock(wraps=silence_watch.load_end_offsets)
    sum_minutes(app)
    async with app.test() as t:
        for key in QUIET, BUSY:
            await t.send("events", 1, key=key)
        monkeypatch.setattr(silence_watch, "load_end_offsets", load_end_offsets)
        await t.advance(10)
        await t.advance(600)
        assert load_end_offsets.call_count == 0


# --- on a real server ------------------------------------------------------------------------------------------------


def make_alerting_app(url: str, alerts: list[int]) -> RedBroker:
    app = RedBroker(url, application_id="alerts", strict_order=True)  # so that its timers await silent partitions
    app.stream("events", partitions=2).process(restart_timer, on_timer=report_silence).peek(alerts.append)
    return app


@pytest.mark.usefixtures("wait_of_4_s")
async def test_a_timer_fires_by_the_time_of_another_process(valkey: Server) -> None:
    alerts: list[int] = []
    apps = [make_alerting_app(valkey.url, alerts) for _ in range(2)]
    async with apps[0], apps[1]:
        await until(lambda: all(app.health()["streams"]["tasks"] == 1 for app in apps))
        await apps[0].send("events", 1, key=QUIET, timestamp_ms=HOUR_MS)
        await apps[0].send("events", 1, key=BUSY, timestamp_ms=2 * HOUR_MS)
        await until(lambda: alerts)


@pytest.mark.long
@pytest.mark.usefixtures("wait_of_4_s")
async def test_the_time_in_which_redis_takes_no_writes_is_no_silence(valkey: Server) -> None:
    alerts: list[int] = []
    app = make_alerting_app(valkey.url, alerts)
    async with app:
        await app.send("events", 1, key=QUIET, timestamp_ms=HOUR_MS)
        await app.send("events", 1, key=BUSY, timestamp_ms=HOUR_MS + 4 * MINUTE_MS)
        await until_settled(app)
        await instance_of(app).connection.engine.storage.call(b"any", "CLIENT", "PAUSE", 7_000, "WRITE")
        await asyncio.sleep(7)
        await app.send("events", 1, key=QUIET, timestamp_ms=HOUR_MS + 2 * MINUTE_MS)
        await until_settled(app)
        assert alerts == []
