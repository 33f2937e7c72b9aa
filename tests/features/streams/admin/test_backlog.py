"""A stream application is done with a record only if none of its results can wait in an internal topic."""

import asyncio
from typing import Any

import pytest

from redbroker import RedBroker
from redbroker.admin.over_redis import OverRedis
from redbroker.admin.trace.evidence import NO_MEMBERS
from redbroker.admin.trace.lines import Outcome
from redbroker.app.wiring.admin_extensions import ADMIN_EXTENSIONS
from redbroker.base.background import cancel_and_wait
from redbroker.features.streams.admin import backlog as stream_backlog
from tests.admin.trace.tracing import trace
from tests.support.servers import Server

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]


def build_search(url: str, shape: str = "plain", *, is_broken: bool = False, work_s: float = 0) -> RedBroker:
    """Count bookings by city, behind an internal topic. A broken application waits there at the city `Atlantis`."""
    app = RedBroker(url, application_id="search")
    app.topic("bookings", key=str, value=str, partitions=2)

    async def check(city: str) -> str:
        await asyncio.sleep(work_s)
        if is_broken and city == "Atlantis":
            raise ValueError("no such city")
        return city

    options: dict[str, Any] = {"timestamp": lambda _: 1_000} if shape == "own times" else {}
    cities = app.stream("bookings", **options).filter(lambda city: city != "nowhere")
    if shape == "two topics":
        app.topic("regions", key=str, value=str, partitions=2)
        cities = cities.select_key(lambda city: city[0]).join(app.table("regions"), lambda city, _: city, how="left")
    if shape == "store":
        cities = cities.group_by_key().reduce(lambda _, city: city, store="latest").to_stream()
    cities.select_key(lambda city: city).repartition(name="by-city").map_async(check).group_by_key().count(
        store="visits"
    )
    return app


def build_sender(url: str) -> RedBroker:
    sender = RedBroker(url)
    sender.topic("bookings", key=str, value=str, partitions=2)
    return sender


async def trace_booking(sender: RedBroker, key: str) -> Outcome:
    timeline = await trace(OverRedis(sender.connection.engine, ADMIN_EXTENSIONS), key)
    [line] = [line for line in timeline.lines if line.origin.topic == "bookings"]
    [outcome] = line.outcomes
    return outcome


async def run_until_atlantis(sender: RedBroker, app: RedBroker) -> None:
    """Let the broken application count one booking, drop one, and wait at the third."""
    async with app:
        for key, city in (("counted", "Rome"), ("dropped", "nowhere"), ("stuck", "Atlantis")):
            await sender.send("bookings", city, key=key)
            await asyncio.sleep(10)
        assert "no such city" in app.health()["streams"]["problem"]


@pytest.mark.parametrize(
    ("shape", "states"),
    [
        ("plain", ["done", "done", "waiting"]),
        ("two topics", ["done", "done", "waiting"]),
        ("own times", ["unknown", "unknown", "unknown"]),
        ("store", ["unknown", "unknown", "waiting"]),
    ],
)
async def test_a_record_that_holds_its_task_is_not_done(valkey: Server, shape: str, states: list[str]) -> None:
    sender = build_sender(valkey.url)
    async with sender.sending():
        await run_until_atlantis(sender, build_search(valkey.url, shape, is_broken=True))
        outcomes = [await trace_booking(sender, key) for key in ("counted", "dropped", "stuck")]
        assert [outcome.state for outcome in outcomes] == states
        assert outcomes[-1].detail.startswith("It was read, but")
        assert outcomes[-1].detail.endswith(f"search-by-city. {NO_MEMBERS}")
        async with build_search(valkey.url, shape):
            await asyncio.sleep(10)
        assert (await trace_booking(sender, "stuck")).state == "done"


async def test_nothing_is_done_if_more_records_wait_than_are_read(
    valkey: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(stream_backlog, "RECORDS_MAX", 0)
    sender = build_sender(valkey.url)
    async with sender.sending():
        await run_until_atlantis(sender, build_search(valkey.url, is_broken=True))
        assert (await trace_booking(sender, "stuck")).state == "unknown"


@pytest.mark.parametrize(("shape", "state"), [("plain", "waiting"), ("own times", "unknown")])
async def test_a_record_is_not_done_while_a_later_step_works_on_it(valkey: Server, shape: str, state: str) -> None:
    async with build_search(valkey.url, shape, work_s=25) as app:
        await app.send("bookings", "Rome", key="slow")
        await asyncio.sleep(12)
        outcome = await trace_booking(app, "slow")
        assert (outcome.state, outcome.detail.endswith("The application runs.")) == (state, True)
        await asyncio.sleep(30)
        assert (await trace_booking(app, "slow")).state == "done"


@pytest.mark.parametrize("shape", ["plain", "two topics", "own times"])
async def test_an_old_record_is_done_under_steady_load(valkey: Server, shape: str) -> None:
    async def send_steadily() -> None:
        for number in range(1_000):
            await app.send("bookings", f"city {number % 7}", key=f"booking-{number}")
            await asyncio.sleep(0.2)

    # The application keeps up, but is so busy that its internal topic is rarely empty.
    async with build_search(valkey.url, shape, work_s=0.21) as app:
        load = asyncio.create_task(send_steadily())
        await asyncio.sleep(12)
        for _ in range(5):
            assert (await trace_booking(app, "booking-1")).state == "done"
            await asyncio.sleep(0.7)
        await cancel_and_wait(load)
