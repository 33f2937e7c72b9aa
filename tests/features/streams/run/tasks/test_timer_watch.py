"""Timers fire as if the topic had one partition, and never before the records that their own partition has stored."""

import asyncio
import time
from collections.abc import Callable
from random import Random
from typing import Any
from unittest import mock

import pytest

from redbroker import KeyContext, Producer, RedBroker, tumbling
from redbroker.features.streams.run.tasks import timer_watch
from tests.support.repetitions import seeds
from tests.support.servers import Server
from tests.support.waiting import until

pytestmark = pytest.mark.slow

MINUTE_MS = 60_000
DAY_MS = 86_400_000
BUSY = "k2"
QUIET = "k3"  # in another one of two or four partitions
KEYS = (BUSY, QUIET, "ann", "ben", "eve")
PATIENCE_S = 3 * (timer_watch.TIMER_LOOK_S + timer_watch.SENDING_S)


def restart_timer(value: object, ctx: KeyContext) -> None:
    ctx.set_timer(ctx.timestamp_ms + 3 * MINUTE_MS)


def report(key: str, ctx: KeyContext) -> None:
    ctx.forward(key)


def report_again_and_again(key: str, ctx: KeyContext) -> None:
    ctx.forward("still silent")
    ctx.set_timer(ctx.timestamp_ms + 100_000)


def watch(events: Any, **options: Any) -> Any:
    return events.process(restart_timer, on_timer=report, **options)


def repeat(events: Any) -> Any:
    return events.process(restart_timer, on_timer=report_again_and_again)


def watch_beside_windows(events: Any, app: RedBroker) -> Any:
    events.group_by_key().windowed_by(tumbling("1m", grace="0s")).final().count().to("counts")
    return watch(events)


SHAPES: dict[str, Callable[[Any, RedBroker], Any]] = {
    "timer": lambda events, app: watch(events),
    "periodic timer": lambda events, app: repeat(events),
    "timers in a row": lambda events, app: watch(repeat(events).merge(events)).merge(watch(watch(events))),
    "beside windows": watch_beside_windows,
    "with a lookup": lambda events, app: watch(events).join(app.table("rows"), lambda key, row: key, how="left"),
    "then a new key": lambda events, app: watch(events).select_key(lambda key: f"{key}!").repartition(),
    "after a new key": lambda events, app: watch(events.select_key(lambda key, value: f"{key}!")),
}


def draw_sends(seed: int, *, has_delays: bool) -> list[tuple[str, int]]:
    """Return keys and times in ms. The keys stop one after another, until only `BUSY` is left."""
    dice = Random(seed)
    sends = []
    time_ms = 10 * MINUTE_MS
    for key_count in range(len(KEYS), 0, -1):
        for _ in range(4):
            time_ms += dice.randrange(1, 2 * MINUTE_MS)
            delay_ms = dice.choice((0, 0, 5 * MINUTE_MS)) if has_delays else 0
            sends.append((dice.choice(KEYS[:key_count]), time_ms - delay_ms))
    return sends


async def list_results(shape: str, sends: list[tuple[str, int]], *, partitions: int, is_backlog: bool) -> list[Any]:
    """Return the results of each key in their order: live after each record, and for a backlog at the end."""
    app = RedBroker(application_id="test", num_partitions=partitions)
    SHAPES[shape](app.stream("events"), app).to("results")
    results = []
    async with app.test() as t:
        start_ms = t.clock.now_ms() - DAY_MS

        async def note_results() -> None:
            records = sorted(await t.records("results"), key=lambda record: record.key)
            results.append([(record.key, record.timestamp_ms - start_ms, record.value) for record in records])

        if is_backlog:
            async with t.backlog():
                for key, time_ms in sends:
                    await t.send("events", 1, key=key, timestamp_ms=start_ms + time_ms)
        else:
            for key, time_ms in sends:
                await t.send("events", 1, key=key, timestamp_ms=start_ms + time_ms)
                await note_results()
        await note_results()
    return results


@pytest.mark.parametrize("seed", seeds(quick=1, total=4))
@pytest.mark.parametrize("is_backlog", [False, True], ids=["live", "backlog"])
@pytest.mark.parametrize("shape", SHAPES)
async def test_four_partitions_give_the_results_of_one(shape: str, is_backlog: bool, seed: int) -> None:
    sends = draw_sends(seed, has_delays=not is_backlog)  # a backlog has no order across partitions but that of time
    expected = await list_results(shape, sends, partitions=1, is_backlog=is_backlog)
    assert expected[-1]
    assert await list_results(shape, sends, partitions=4, is_backlog=is_backlog) == expected


@pytest.mark.parametrize("partitions", [1, 4])
async def test_old_records_after_a_timer_find_the_time_that_has_fired_it(app: RedBroker, partitions: int) -> None:
    alerts = app.stream("events", partitions=partitions).process(
        restart_timer, on_timer=lambda key, ctx: ctx.forward(ctx.now_ms // MINUTE_MS)
    )
    alerts.to("minutes")
    async with app.test() as t:
        for key, minute in (QUIET, 0), (BUSY, 60):
            await t.send("events", 1, key=key, timestamp_ms=minute * MINUTE_MS)
        async with t.backlog():  # a restart
            for minute in 1, 2:
                await t.send("events", 1, key=QUIET, timestamp_ms=minute * MINUTE_MS)
        assert await t.sent("minutes") == [b"3", b"60", b"60"]


async def test_a_timer_closes_no_window_of_its_partition(app: RedBroker) -> None:
    watch_beside_windows(app.stream("events", partitions=2), app).to("alerts")
    async with app.test() as t:
        for key, time_ms in (QUIET, 0), (BUSY, 60 * MINUTE_MS):
            await t.send("events", 1, key=key, timestamp_ms=time_ms)
        assert len(await t.sent("alerts")) == 1
        for time_ms in 1, MINUTE_MS:
            await t.send("events", 1, key=QUIET, timestamp_ms=time_ms)
        assert await t.sent("counts") == [b"2"]


WAITING_SHAPES: dict[str, Callable[[Any], Any]] = {
    "idle": lambda events: watch(events, idle="10m"),
    "strict_order": watch,
    "after windows": lambda events: watch(
        events.group_by_key().windowed_by(tumbling("1m", grace="0s")).final().count()
    ),
    "before windows": lambda events: watch(events).group_by_key().windowed_by(tumbling("1m", grace="0s")).count(),
}


@pytest.mark.parametrize("shape", WAITING_SHAPES)
async def test_a_timer_awaits_its_partition_with_an_option_or_among_windows(shape: str) -> None:
    app = RedBroker(application_id="test", strict_order=shape == "strict_order")
    WAITING_SHAPES[shape](app.stream("events", partitions=2)).to("alerts")
    async with app.test() as t:
        for key, minute in (QUIET, 0), (QUIET, 1), (BUSY, 60):
            await t.send("events", 1, key=key, timestamp_ms=minute * MINUTE_MS)
        assert await t.sent("alerts") == []
        await t.advance("15m")
        assert await t.sent("alerts")


async def test_an_app_without_pending_timers_makes_no_requests(app: RedBroker, monkeypatch: pytest.MonkeyPatch) -> None:
    load_fastest_ms = mock.AsyncMock(return_value=-1)
    monkeypatch.setattr(timer_watch.TimerWatch, "_load_fastest_ms", load_fastest_ms)
    app.stream("events", partitions=2).process(lambda value, ctx: None, on_timer=report)
    async with app.test() as t:
        await t.send("events", 1, key=BUSY)
    assert load_fastest_ms.call_count == 0


# --- on a real server ------------------------------------------------------------------------------------------------


def make_app(url: str, alerts: list[str], bad_values: set[str]) -> RedBroker:
    def check(value: str) -> None:
        if value in bad_values:
            raise ValueError(value)

    app = RedBroker(url, application_id="alerts")
    watch(app.stream("events", partitions=2, value=str).peek(check)).peek(alerts.append)
    return app


@pytest.mark.virtual_time
async def test_a_timer_fires_by_the_time_of_another_process(valkey: Server) -> None:
    alerts: list[str] = []
    async with make_app(valkey.url, alerts, set()) as first, make_app(valkey.url, alerts, set()) as second:
        await until(lambda: all(app.health()["streams"]["tasks"] == 1 for app in (first, second)))
        await first.send("events", "ok", key=QUIET, timestamp_ms=0)
        await first.send("events", "ok", key=BUSY, timestamp_ms=3 * MINUTE_MS)
        await asyncio.sleep(PATIENCE_S)
    assert alerts == [QUIET]


@pytest.mark.virtual_time
@pytest.mark.parametrize("obstacle", ["failure", "transaction"])
async def test_a_timer_waits_for_the_records_that_its_partition_has_stored(valkey: Server, obstacle: str) -> None:
    alerts: list[str] = []
    bad_values = {"failure"}
    app = make_app(valkey.url, alerts, bad_values)
    async with app, Producer(storage=valkey.url, transactional_id="slow") as producer:
        await app.send("events", "ok", key=QUIET, timestamp_ms=0)
        async with producer.transaction() as transaction:
            if obstacle == "failure":
                await app.send("events", "failure", key=QUIET, timestamp_ms=2 * MINUTE_MS)
            else:
                await transaction.send("events", b"ok", key=QUIET.encode(), timestamp_ms=2 * MINUTE_MS)
            await app.send("events", "ok", key=BUSY, timestamp_ms=4 * MINUTE_MS)
            await asyncio.sleep(PATIENCE_S)
        bad_values.clear()
        await asyncio.sleep(2 * PATIENCE_S)
        assert alerts == []
        await app.send("events", "ok", key=BUSY, timestamp_ms=5 * MINUTE_MS)
        await asyncio.sleep(PATIENCE_S)
    assert alerts == [QUIET]


@pytest.mark.virtual_time
async def test_a_timer_fires_in_a_partition_that_never_reaches_its_end(valkey: Server) -> None:
    alerts: list[str] = []

    async def pass_on_slowly(value: str) -> str:
        await asyncio.sleep(0.5)
        return value

    app = RedBroker(valkey.url, application_id="alerts")
    watch(app.stream("events", partitions=2, value=str).map_async(pass_on_slowly)).peek(alerts.append)
    async with app:
        await app.send("events", "ok", key=QUIET, partition=0, timestamp_ms=0)
        await app.send("events", "ok", key=BUSY, partition=1, timestamp_ms=3 * MINUTE_MS)
        for _ in range(int(PATIENCE_S / 0.25)):
            await app.send("events", "ok", key="ann", partition=0, timestamp_ms=MINUTE_MS)
            await asyncio.sleep(0.25)
        assert alerts == [QUIET]


@pytest.mark.virtual_time
async def test_a_clock_that_is_ahead_fires_no_timer_of_another_partition(valkey: Server) -> None:
    alerts: list[str] = []
    async with make_app(valkey.url, alerts, set()) as app:
        await app.send("events", "ok", key=QUIET)
        await app.send("events", "ok", key=BUSY, timestamp_ms=round(time.time() * 1000) + 50 * MINUTE_MS)
        await asyncio.sleep(PATIENCE_S)
    assert alerts == []
