"""Events and tables on two clocks, and on one. The expected results are those of SQL, or of a join as of each time."""

import logging
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import nullcontext
from datetime import UTC, datetime
from typing import Any

import orjson
import pytest

from redbroker import RedBroker, tumbling
from redbroker.app.testing.app_test import AppTest
from redbroker.features.streams.declare.stream import Stream

pytestmark = pytest.mark.slow


START = datetime(2026, 3, 2, 12, tzinfo=UTC)
NOW_MS = int(START.timestamp() * 1000)
MINUTE = 60_000
HOUR = 60 * MINUTE
DAY = 24 * HOUR
PLANES = {f"N{number}": 100 + number for number in range(5)}
Time = Callable[[Any], int] | None


@pytest.fixture(autouse=True)
def warnings(caplog: pytest.LogCaptureFixture) -> Iterator[list[str]]:
    """The warnings that a test expects, by a part of their text. It fails if the app logs others."""
    expected: list[str] = []
    yield expected
    logged = [record.getMessage() for record in caplog.get_records("call") if record.levelno >= logging.WARNING]
    assert [message for message in logged if not any(part in message for part in expected)] == []
    assert all(any(part in message for message in logged) for part in expected)


def get_ms(event: Any) -> int:
    return int(event["ms"])


def add_seats(flight: Any, plane: Any) -> Any:
    return {**flight, "seats": plane["seats"]}


def by_plane(app: RedBroker, time: Time) -> Stream[Any, Any]:
    return app.stream("flights", timestamp=time, partitions=2).select_key(lambda flight: flight["plane"])


def join_directly(app: RedBroker, time: Time) -> Stream[Any, Any]:
    return app.stream("flights", timestamp=time, partitions=2).join(app.table("planes", partitions=2), add_seats)


def join_with_new_key(app: RedBroker, time: Time) -> Stream[Any, Any]:
    planes = app.table("planes", partitions=2).filter(lambda plane: plane["seats"] > 0).map(dict)
    return by_plane(app, time).join(planes, add_seats)


def join_repartitioned_table(app: RedBroker, time: Time) -> Stream[Any, Any]:
    planes = app.stream("planes", partitions=2).repartition().to_table()
    return app.stream("flights", timestamp=time, partitions=2).join(planes, add_seats)


def join_both_repartitioned(app: RedBroker, time: Time) -> Stream[Any, Any]:
    return by_plane(app, time).join(app.stream("planes", partitions=2).repartition().to_table(), add_seats)


def join_copy(app: RedBroker, time: Time) -> Stream[Any, Any]:
    planes = app.table("planes", partitions=2)
    checked = app.stream("flights", timestamp=time, partitions=2).join(planes, lambda flight, _: flight, how="left")
    return checked.select_key(lambda flight: flight["plane"]).join(planes, add_seats)


def join_joined_table(app: RedBroker, time: Time) -> Stream[Any, Any]:
    planes = app.table("planes", partitions=2)
    return by_plane(app, time).join(planes.join(planes, lambda plane, _: plane, on=lambda _: "N0"), add_seats)


def join_by_foreign_key(app: RedBroker, time: Time) -> Stream[Any, Any]:
    flights = app.table("flights", timestamp=time, partitions=2)
    return flights.join(app.table("planes", partitions=2), add_seats, on=lambda flight: flight["plane"]).to_stream()


def join_by_key(app: RedBroker, time: Time) -> Stream[Any, Any]:
    flights = app.table("flights", timestamp=time, partitions=2)
    return flights.join(app.table("planes", partitions=2), add_seats).to_stream()


JOINS = [
    join_directly,
    join_with_new_key,
    join_repartitioned_table,
    join_both_repartitioned,
    join_copy,
    join_joined_table,
    join_by_foreign_key,
    join_by_key,
]


def sum_seats(flights: Stream[Any, Any]) -> None:
    windows = flights.group_by(lambda flight: "all").windowed_by(tumbling("1m", grace="0s"), retention="1d")
    windows.aggregate(lambda: 0, lambda flight, total: total + flight["seats"], store="seats")


def make_flights(first_ms: int, count: int) -> list[dict[str, Any]]:
    return [{"plane": f"N{number % 5}", "ms": first_ms + number * 20_000} for number in range(count)]


async def send_flights(t: AppTest, flights: list[dict[str, Any]], join: Any, time: Time) -> None:
    for flight in flights:
        key = str(flight["ms"]) if join is join_by_foreign_key else flight["plane"]
        await t.send("flights", flight, key=key, timestamp_ms=None if time else flight["ms"])


async def send_planes(t: AppTest, timestamp_ms: int | None = None) -> None:
    for name, seats in PLANES.items():
        await t.send("planes", {"seats": seats}, key=name, timestamp_ms=timestamp_ms)


async def assert_all_summed(app: RedBroker, flights: list[dict[str, Any]]) -> None:
    expected = Counter[int]()
    for flight in flights:
        expected[flight["ms"] // MINUTE * MINUTE] += PLANES[flight["plane"]]
    assert {window.start_ms: seats async for window, seats in app.query("seats").items()} == expected
    assert count_events(app, "late") == count_events(app, "unmatched") == 0


def count_events(app: RedBroker, event: str) -> int:
    return sum(counts[event] for counts in app.health()["streams"]["operations"].values())


@pytest.mark.parametrize("feed", ["live", "backlog", "planes last"])
@pytest.mark.parametrize("time", [get_ms, None])
@pytest.mark.parametrize("join", JOINS)
async def test_old_flights_find_the_planes_of_today(app: RedBroker, join: Any, time: Time, feed: str) -> None:
    if join is join_by_key and time is None:
        pytest.skip("nothing says which of the two tables has the events")
    sum_seats(join(app, time))
    flights = make_flights(NOW_MS - DAY, 16)
    async with app.test(start=START) as t:
        async with nullcontext() if feed == "live" else t.backlog():
            if feed != "planes last":
                await send_planes(t)
            await send_flights(t, flights[:10], join, time)
            if feed == "planes last":
                await t.advance(60)
                await send_planes(t)
        await t.send("planes", {"seats": 1}, key="N999")
        async with t.backlog():  # the role outlasts the restart
            await t.send("planes", {"seats": 1}, key="N998")
        await send_flights(t, flights[10:], join, time)
        await assert_all_summed(app, flights)


@pytest.mark.parametrize("join", JOINS)
async def test_a_new_plane_closes_no_window_of_delayed_flights(app: RedBroker, join: Any) -> None:
    sum_seats(join(app, get_ms))
    flights = make_flights(NOW_MS - 10 * MINUTE, 12)
    async with app.test(start=START) as t:
        await send_planes(t, NOW_MS - DAY)
        await send_flights(t, flights[:4], join, get_ms)
        await t.send("planes", {"seats": 1}, key="N999")
        await t.send("planes", {"seats": 1}, key="N998")
        await send_flights(t, flights[4:], join, get_ms)
        await assert_all_summed(app, flights)


@pytest.mark.parametrize("loaded_ms", [NOW_MS, NOW_MS - 30 * DAY])
async def test_a_changed_plane_makes_no_flight_late(app: RedBroker, loaded_ms: int) -> None:
    join_directly(app, get_ms).map(lambda flight: flight["seats"]).to("seats")
    async with app.test(start=START) as t:
        await t.send("planes", {"seats": 100}, key="N1", timestamp_ms=loaded_ms)
        await t.send("flights", {"ms": NOW_MS - DAY}, key="N1")
        await t.send("planes", {"seats": 120}, key="N1")
        await t.send("flights", {"ms": NOW_MS - DAY - MINUTE}, key="N1")
        assert await t.sent("seats") == [b"100", b"120"]
        assert count_events(app, "late") == 0


async def test_a_plane_that_is_added_later_comes_before_old_flights(app: RedBroker) -> None:
    join_directly(app, get_ms).map(lambda flight: flight["seats"]).to("seats")
    async with app.test(start=START) as t:
        await t.send("planes", {"seats": 100}, key="N1")
        await t.send("flights", {"ms": NOW_MS - 300 * DAY}, key="N1")
        async with t.backlog():
            await t.advance(2 * 3600)
            await t.send("planes", {"seats": 120}, key="N2")
            await t.send("flights", {"ms": NOW_MS - 299 * DAY}, key="N2")
        assert sorted(await t.sent("seats")) == [b"100", b"120"]


@pytest.mark.parametrize("pace", ["deployments", "replay"])
@pytest.mark.parametrize("join", JOINS[:6])
async def test_each_file_of_flights_finds_the_plane_before_it(app: RedBroker, join: Any, pace: str) -> None:
    """The files cover the same times."""
    join(app, get_ms).to("joined")
    async with app.test(start=START) as t:
        async with t.backlog() if pace == "replay" else nullcontext():
            for name, seats in PLANES.items():
                async with t.backlog() if pace == "deployments" else nullcontext():
                    await t.advance(60)
                    await t.send("planes", {"seats": seats}, key=name)
                    for minute in range(3):
                        await t.send("flights", {"plane": name, "ms": NOW_MS - DAY + minute * MINUTE}, key=name)
        assert len(await t.sent("joined")) == 3 * len(PLANES)


@pytest.mark.parametrize(("pause_s", "seats"), [(0.5, [b"101"]), (5, [])])
async def test_flights_that_are_sent_during_the_first_load_get_all_of_it(
    app: RedBroker, pause_s: float, seats: list[bytes]
) -> None:
    join_directly(app, get_ms).map(lambda flight: flight["seats"]).to("seats")
    async with app.test(start=START) as t:
        async with t.backlog():
            await t.send("planes", {"seats": 100}, key="N0")
            await t.send("flights", {"ms": NOW_MS - DAY}, key="N1")
            await t.advance(pause_s)
            await t.send("planes", {"seats": 101}, key="N1")
        assert await t.sent("seats") == seats


async def test_flights_from_before_the_planes_get_them_as_of_the_first_live_flight(app: RedBroker) -> None:
    join_directly(app, get_ms).map(lambda flight: flight["seats"]).to("seats")
    async with app.test(start=START) as t:
        async with t.backlog():
            old_flights = [{"plane": "N1", "ms": NOW_MS - 3 * HOUR + number} for number in range(25)]
            await send_flights(t, old_flights, join_directly, get_ms)
            for seats in range(30):
                await t.advance(60)
                await t.send("planes", {"seats": seats}, key="N1")
                await t.advance(60)
                if seats:
                    await t.send("flights", {"ms": t.clock.now_ms()}, key="N1")
        assert list(map(int, await t.sent("seats"))) == [1] * 25 + list(range(1, 30))


async def test_final_windows_of_old_flights_find_their_planes(app: RedBroker) -> None:
    flights = app.stream("flights", timestamp=get_ms, partitions=1)
    counts = flights.group_by_key().windowed_by(tumbling("1m", grace="0s")).final().count()
    by_name = counts.select_key(lambda window, count: window.key)
    by_name.join(app.table("planes", partitions=1), lambda count, plane: count * plane["seats"]).to("seats")
    async with app.test(start=START) as t:
        async with t.backlog():
            await send_planes(t)
            for minute in range(3):
                await t.send("flights", {"ms": NOW_MS - DAY + minute * MINUTE}, key="N1")
        assert await t.sent("seats") == [b"101", b"101"]
        assert count_events(app, "late") == 0


@pytest.mark.parametrize("join", JOINS[:5])
@pytest.mark.parametrize("time", [get_ms, None])
@pytest.mark.parametrize("step_ms", [1000, 3 * HOUR])
async def test_rows_with_old_timestamps_are_joined_as_of_each_event(
    app: RedBroker, join: Any, time: Time, step_ms: int
) -> None:
    """The first two events are older than the table, and get no row."""
    join(app, time).to("joined")
    first_ms = NOW_MS - 7 * DAY
    async with app.test(start=START) as t:
        async with t.backlog():
            for step in (2, 5, 8):
                await t.send("planes", {"seats": step}, key="N1", timestamp_ms=first_ms + step * step_ms)
            flights = [{"plane": "N1", "ms": first_ms + step * step_ms} for step in range(10)]
            await send_flights(t, flights, join, time)
        assert [orjson.loads(row)["seats"] for row in await t.sent("joined")] == [2, 2, 2, 5, 5, 5, 8, 8]


@pytest.mark.parametrize("time", [get_ms, None])
async def test_the_backlog_of_a_live_program_is_joined_as_of_each_event(app: RedBroker, time: Time) -> None:
    orders = app.stream("orders", timestamp=time, partitions=1)
    orders.join(app.table("customers", partitions=1), lambda order, city: [city], how="left").to("cities")
    async with app.test(start=START) as t:
        async with t.backlog():
            for number, city in enumerate(["Rome", "Oslo", "Bern"]):
                await t.send("orders", {"ms": NOW_MS + number * 20 * MINUTE}, key="ann")
                await t.advance(600)
                await t.send("customers", city, key="ann")
                await t.advance(600)
        assert await t.sent("cities") == [b"[null]", b'["Rome"]', b'["Oslo"]']
        assert count_events(app, "unmatched") == 1


@pytest.mark.parametrize("time", [get_ms, None])
async def test_a_live_program_whose_table_was_empty_for_hours_has_one_clock(app: RedBroker, time: Time) -> None:
    orders = app.stream("orders", timestamp=time, partitions=1)
    orders.join(app.table("customers", partitions=1), lambda order, city: [city], how="left").to("cities")
    async with app.test(start=START) as t:
        for _ in range(3):
            await t.send("orders", {"ms": t.clock.now_ms()}, key="ann")
            await t.advance("50m")
        await t.send("customers", "Rome", key="ann")
        async with t.backlog():
            for city in "Oslo", "Bern":
                await t.advance(60)
                await t.send("orders", {"ms": t.clock.now_ms()}, key="ann")
                await t.advance(60)
                await t.send("customers", city, key="ann")
        assert (await t.sent("cities"))[3:] == [b'["Rome"]', b'["Oslo"]']


@pytest.mark.parametrize("time", [get_ms, None])
async def test_an_event_that_misses_the_row_of_its_time_is_late(
    app: RedBroker, time: Time, warnings: list[str]
) -> None:
    warnings.append("its row had changed")
    join_directly(app, time).to("joined")
    first_ms = NOW_MS - 7 * DAY
    async with app.test(start=START) as t:
        for minute in (0, 10):
            await t.send("planes", {"seats": minute}, key="N1", timestamp_ms=first_ms + minute * MINUTE)
        await send_flights(t, [{"plane": "N1", "ms": first_ms + 5 * MINUTE}], join_directly, time)
        assert count_events(app, "late") == 1


async def test_changes_of_reference_data_do_not_keep_a_stream_from_being_idle(app: RedBroker) -> None:
    flights = app.stream("flights", timestamp=get_ms, partitions=1).join(app.table("planes", partitions=1), add_seats)
    flights.group_by_key().windowed_by(tumbling("1m", grace="0s"), idle="1m").final().count().to("counts")
    async with app.test(start=START) as t:
        await send_planes(t)
        await t.send("flights", {"ms": NOW_MS - DAY}, key="N1")
        for _ in range(4):
            await t.advance(30)
            await t.send("planes", {"seats": 1}, key="N999")
        assert await t.sent("counts") == [b"1"]
