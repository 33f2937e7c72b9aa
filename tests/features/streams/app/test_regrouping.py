"""A version that gives records or rows other keys is refused until the reset. One that is only refactored starts."""

from collections.abc import Callable, Iterator
from operator import itemgetter
from typing import Any

import pytest

from redbroker import KafkaError, RedBroker
from tests.features.streams.following.deployments import Deployments, Send, make_app

pytestmark = pytest.mark.slow

GetKey = Callable[[Any], Any]
Declare = Callable[[RedBroker, GetKey], Any]
TRIPS = [
    Send("drivers", "1", "ann"),
    Send("trips", "1", {"from": "Rome", "to": "Oslo"}),
    Send("trips", "2", {"from": "Oslo", "to": "Rome"}),
    Send("trips", "3", {"from": "Rome", "to": "Oslo"}),
]
SHAPES: dict[str, Declare] = {
    "table": lambda app, get_key: app.table("trips").group_by(get_key),
    "derived table": lambda app, get_key: app.table("trips").filter(bool).map(dict).group_by(get_key),
    "joined tables": lambda app, get_key: (
        app.table("trips").join(app.table("drivers"), lambda trip, _: trip, how="left").group_by(get_key)
    ),
    "stream": lambda app, get_key: app.stream("trips").group_by(get_key),
    "mapped stream": lambda app, get_key: app.stream("trips").filter(bool).map(dict).group_by(get_key),
    "expanded stream": lambda app, get_key: (
        app.stream("trips").flat_map(lambda trip: [{}, trip]).filter(bool).group_by(get_key)
    ),
}


def count_trips(shape: str, get_key: GetKey, store: str = "totals") -> RedBroker:
    app = make_app()
    SHAPES[shape](app, get_key).count(store=store)
    return app


async def get_totals(app: RedBroker, store: str = "totals") -> dict[str, int]:
    return {key: count async for key, count in app.query(store).items()}


def get_origin(journey: dict[str, str]) -> str:
    origin = journey.get("from", "")
    return origin.strip()


@pytest.mark.parametrize("shape", SHAPES)
async def test_a_refactoring_starts_and_other_keys_need_a_reset(shape: str) -> None:
    """Both versions make the same set of keys, so only the key of a known record shows the change."""
    run = Deployments()
    async with run:
        await run.deploy(count_trips(shape, lambda trip: trip["from"]))
        await run.run_round(TRIPS)
        refactored = count_trips(shape, get_origin)
        await run.deploy(refactored)
        assert await get_totals(refactored) == {"Rome": 2, "Oslo": 1}

        with pytest.raises(KafkaError, match=r"another key than before, so 'totals'.*redbroker streams reset shop"):
            await run.deploy(count_trips(shape, lambda trip: trip["to"]))
        await run.reset()
        changed = count_trips(shape, lambda trip: trip["to"])
        await run.deploy(changed)
        assert await get_totals(changed) == {"Rome": 1, "Oslo": 2}


@pytest.mark.parametrize("is_changed", [True, False])
@pytest.mark.parametrize("follows_join", [True, False])
async def test_a_change_that_no_example_shows_starts_with_a_warning(
    caplog: pytest.LogCaptureFixture, follows_join: bool, is_changed: bool
) -> None:
    def declare(get_key: GetKey) -> RedBroker:
        app = make_app()
        trips = app.stream("trips")
        if follows_join:
            trips = trips.join(app.table("drivers"), lambda trip, _: trip, how="left")
        trips.group_by(get_key).count(store="totals")
        return app

    def get_city(trip: dict[str, str]) -> str:
        return "Oslo" if trip["from"] == "Christiania" else trip["from"]

    run = Deployments()
    async with run:
        await run.deploy(declare(itemgetter("from")))
        await run.run_round(TRIPS)
        await run.deploy(declare(get_city if is_changed else itemgetter("from")))
    assert ("'totals' has another function for its keys" in caplog.text) == is_changed


async def test_a_stream_with_other_keys_can_begin_anew_in_another_store() -> None:
    run = Deployments()
    async with run:
        await run.deploy(count_trips("stream", itemgetter("from")))
        await run.run_round(TRIPS)
        changed = count_trips("stream", itemgetter("to"), store="arrivals")
        await run.deploy(changed)
        await run.run_round(TRIPS[:2])
        assert await get_totals(changed, "arrivals") == {"Oslo": 1}


@pytest.mark.parametrize("shape", ["stream", "table"])
async def test_only_for_a_stream_may_an_unchanged_function_give_other_keys(shape: str) -> None:
    regions = {"Rome": "south", "Oslo": "north"}
    run = Deployments()
    async with run:
        versions = [count_trips(shape, lambda trip: regions[trip["from"]]) for _ in range(2)]
        await run.deploy(versions[0])
        await run.run_round(TRIPS)
        regions["Rome"] = "middle"
        if shape == "stream":
            await run.deploy(versions[1])
        else:
            with pytest.raises(KafkaError, match="gives a stored row another key"):
                await run.deploy(versions[1])


async def test_a_function_may_use_what_a_hook_loads() -> None:
    def declare(region_of_rome: str) -> RedBroker:
        regions: dict[str, str] = {}
        app = count_trips("table", lambda trip: regions.get(trip["from"], "unknown"))

        @app.around_process
        def load_regions() -> Iterator[None]:
            regions["Rome"] = region_of_rome
            yield

        return app

    run = Deployments()
    async with run:
        await run.deploy(declare("south"))
        await run.run_round(TRIPS)
        await run.deploy(declare("south"))
        with pytest.raises(KafkaError, match="gives a stored row another key"):
            await run.deploy(declare("middle"))


def filter_rows(app: RedBroker, field: str) -> None:
    app.table("trips").filter(lambda trip: trip[field] == "Rome").group_by(lambda trip: "all").count(store="totals")


def join_rows(app: RedBroker, field: str) -> None:
    app.table("trips").join(app.table("cities"), lambda trip, city: city, on=itemgetter(field), store="totals")


def sum_rows(app: RedBroker, field: str) -> None:
    app.table("trips").map(lambda trip: ord(trip[field][0])).group_by(lambda _: "all").sum(store="totals")


@pytest.mark.parametrize("declare", [filter_rows, join_rows, sum_rows])
async def test_a_changed_filter_amount_or_foreign_key_is_refused(declare: Callable[[RedBroker, str], None]) -> None:
    first, same, changed = make_app(), make_app(), make_app()
    for app, field in (first, "from"), (same, "from"), (changed, "to"):
        declare(app, field)
    run = Deployments()
    async with run:
        await run.deploy(first)
        await run.run_round(TRIPS)
        await run.deploy(same)
        with pytest.raises(KafkaError, match="gives a stored row another key"):
            await run.deploy(changed)


@pytest.mark.parametrize(("shape", "is_kept"), [("stream", False), ("table", True)])
async def test_no_example_outlives_its_data(shape: str, is_kept: bool) -> None:
    run = Deployments()

    async def load_task() -> bytes:
        key = f"{run.engine.settings.key_prefix}:{{s:shop:trips:0}}:task".encode()
        stored = repr(await run.engine.storage.call(key, "HGETALL", key)).encode()
        assert b"example totals" in stored
        return stored

    async with run:
        await run.deploy(count_trips(shape, lambda trip: "all"))
        await run.run_round([Send("trips", "1", "private"), Send("trips", "2", "secret"), Send("trips", "3", "other")])
        assert (b"secret" in await load_task()) == is_kept
        await run.deploy(count_trips(shape, lambda trip: "all"))
        await run.run_round([Send("trips", "1", "hidden"), Send("trips", "2", None)])
        assert b"private" not in await load_task()
        assert b"secret" not in await load_task()
