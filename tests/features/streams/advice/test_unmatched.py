"""The count of records without a row, and the warning if nearly none finds one. Each fix is followed."""

import logging
from collections.abc import Callable
from datetime import UTC, datetime
from typing import Any

import pytest

from redbroker import RedBroker
from redbroker.app.hosting.feature_metrics import build_stream_metrics
from redbroker.app.testing.app_test import AppTest
from redbroker.cli.streams_view import load_snapshot
from redbroker.features.streams.declare.topology import find_plan

START = datetime(2026, 3, 2, 12, tzinfo=UTC)
LAST_WEEK_MS = int(START.timestamp() * 1000) - 7 * 86_400_000
MINUTE = 60_000


def declare(how: Any = "inner", key: Callable[[Any], Any] | None = None, *, is_global: bool = False) -> RedBroker:
    app = RedBroker(application_id="test")
    orders: Any = app.stream("orders", partitions=2)
    customers: Any = app.global_table("customers") if is_global else app.table("customers", partitions=2)
    if key is not None:
        orders = orders.select_key(key)
    orders.join(customers, lambda order, customer: [customer], how=how, name="city").to("cities")
    return app


async def send_orders(t: AppTest, count: int, key: str = "1", first_ms: int | None = None) -> None:
    for number in range(count):
        time_ms = None if first_ms is None else first_ms + number * MINUTE
        await t.send("orders", {"customer": "1"}, key=key, timestamp_ms=time_ms)


def take_warnings(caplog: pytest.LogCaptureFixture) -> list[str]:
    warnings = [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING]
    caplog.clear()
    return warnings


async def run(app: RedBroker, rows: dict[str, int | None], count: int, **orders: Any) -> int:
    """Send rows with these keys and times, and orders, as a backlog. Return the number of results."""
    async with app.test(start=START) as t:
        async with t.backlog():
            for key, time_ms in rows.items():
                await t.send("customers", "Rome", key=key, timestamp_ms=time_ms)
            await send_orders(t, count, **orders)
        await t.advance(6)
        return len(await t.sent("cities"))


async def test_an_empty_table_is_named(caplog: pytest.LogCaptureFixture) -> None:
    assert await run(declare(), {}, 30) == 0
    [warning] = take_warnings(caplog)
    assert "30 records found no row in city and were dropped, because its table is empty: customers" in warning
    assert "only by `redbroker streams reset`, which sends all results again" in warning
    assert await run(declare(), {"1": None}, 30) == 30
    assert not take_warnings(caplog)


@pytest.mark.slow
async def test_rows_that_are_later_than_the_records_are_named(caplog: pytest.LogCaptureFixture) -> None:
    later: dict[str, int | None] = {"1": LAST_WEEK_MS + 40 * MINUTE}
    assert await run(declare(), later, 30, first_ms=LAST_WEEK_MS) == 0
    [warning] = take_warnings(caplog)
    assert "they are older than all rows of its table" in warning
    assert await run(declare(), {"1": LAST_WEEK_MS}, 30, first_ms=LAST_WEEK_MS) == 30
    assert await run(declare(is_global=True), later, 30, first_ms=LAST_WEEK_MS) == 30
    assert not take_warnings(caplog)


async def test_keys_in_another_form_are_named(caplog: pytest.LogCaptureFixture) -> None:
    assert await run(declare(), {'{"id":1}': None}, 30) == 0
    [warning] = take_warnings(caplog)
    assert "their keys are plain text, and those of its table are JSON objects with the fields id" in warning
    assert await run(declare(key=lambda order: '{"id":' + order["customer"] + "}"), {'{"id":1}': None}, 30) == 30
    assert not take_warnings(caplog)


@pytest.mark.slow
async def test_keys_of_something_else_are_named(caplog: pytest.LogCaptureFixture) -> None:
    assert await run(declare(), {"1": None}, 100, key="order") == 0
    [warning] = take_warnings(caplog)
    assert "All 100 records of city were dropped" in warning
    assert await run(declare(key=lambda order: order["customer"]), {"1": None}, 100, key="order") == 100
    assert await run(declare(how="left"), {"1": None}, 100, key="order") == 100
    assert not take_warnings(caplog)


@pytest.mark.slow
async def test_correct_programs_get_no_warning(caplog: pytest.LogCaptureFixture) -> None:
    assert await run(declare(how="left"), {}, 30) == 30
    assert await run(declare(), {"1": LAST_WEEK_MS + 25 * MINUTE}, 40, first_ms=LAST_WEEK_MS) == 15
    async with declare().test(start=START) as t:  # the table gets its rows a moment after the start
        await send_orders(t, 25)
        await t.advance(2)
        await t.send("customers", "Rome", key="1")
        await t.advance(6)
    assert not take_warnings(caplog)


@pytest.mark.slow
async def test_each_kind_of_join_counts_and_stores_its_unmatched_records() -> None:
    app = declare()
    customers = app.table("owners", partitions=2)
    cars = app.table("cars", partitions=2)
    cars.join(customers, lambda car, owner: owner, name="by-key").to_stream().to("a")
    cars.join(customers, lambda car, owner: owner, on=lambda car: car["owner"], name="by-owner").to_stream().to("b")
    app.stream("parcels").join(app.global_table("countries"), lambda parcel, country: country, name="country").to("c")
    async with app.test() as t:
        await t.send("customers", "Rome", key="1")
        await t.send("owners", "Ann", key="ann")
        await t.send("cars", {"owner": "ann"}, key="car")
        await t.send("cars", {"owner": "bob"}, key="van")
        await t.send("parcels", "book", key="it")
        await send_orders(t, 2, key="2")
        samples = {metric.name: metric.samples for metric in build_stream_metrics(app.health()["streams"])}
        counted = {sample.labels["operation"]: sample.value for sample in samples["redbroker_streams_unmatched"]}
        expected = {"by-key": 2, "by-owner": 1, "city": 2, "country": 1}
        assert {join: count for join, count in counted.items() if count} == expected
        async with t.backlog():
            await send_orders(t, 1, key="2")
            await send_orders(t, 1, key="1")
        stored = find_plan(app.topology).stored
        snapshot = await load_snapshot(t.engine, stored)
        assert {row["join"]: row["unmatched"] for row in snapshot["joins"]} == expected | {"city": 3}
        assert snapshot["unmatched"] == 7
        assert snapshot["dropped"] == []
