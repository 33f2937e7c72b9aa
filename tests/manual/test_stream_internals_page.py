"""The example of docs/internals/streams.md has the plan and the results that the page shows, with real flights."""

import re
import zipfile
from typing import Any

import pytest

from redbroker import RedBroker
from redbroker.cli.streams_plan_view import format_plan
from tests.features.streams.flights.data import find_folder, parse_rows, parse_scheduled_ms, read_table
from tests.manual.test_streams_page import DOCS, run_examples

pytestmark = pytest.mark.slow

PAGE = "internals/streams.md"


def read_real_flights() -> dict[str, dict[str, Any]]:
    """Return the first flights of 1 January 2013 from JFK, by their ids."""
    with zipfile.ZipFile(find_folder() / "flights.csv.zip") as archive, archive.open("flights.csv") as file:
        lines = file.read(20_000).decode().splitlines()[:-1]  # the last line is incomplete
    return {row["carrier"] + row["flight"]: row for row in parse_rows(lines) if row["origin"] == "JFK"}


async def test_the_example_has_the_plan_and_the_results_of_the_page() -> None:
    text = (DOCS / PAGE).read_text()
    [shown_plan] = re.findall(r"^\$ redbroker streams describe nyc --plan\n(.*?)\n```", text, re.M | re.S)
    shown_flights = re.findall(r"^\| (\d):(\d\d) \| (\w+) \| (\w+) \| (-?\d+) \| (.*) \|$", text, re.M)
    assert len(shown_flights) == 6
    real_flights = read_real_flights()
    tailnums = {tailnum for _, _, _, tailnum, _, _ in shown_flights}
    app: RedBroker = (await run_examples(PAGE))["app"]
    async with app.test() as t:
        assert format_plan(app.topology.stored) == shown_plan
        for plane in read_table("planes"):
            if plane["tailnum"] in tailnums:
                await t.send(
                    "planes", {"seats": int(plane["seats"]), "maker": plane["manufacturer"]}, key=plane["tailnum"]
                )
        expected = []
        for hour, minute, flight_id, tailnum, delay, what_happens in shown_flights:
            row = real_flights[flight_id]
            assert (row["sched_dep_time"], row["tailnum"], row["dep_delay"]) == (hour + minute, tailnum, delay)
            flight = {
                "id": flight_id,
                "ms": parse_scheduled_ms(row),
                "origin": "JFK",
                "tailnum": tailnum,
                "delay": int(delay),
            }
            await t.send("flights", flight, key=tailnum)
            expected += re.findall(rb"with the result `(.*?)`", what_happens.encode())
            assert sorted(await t.sent("delays")) == expected
    assert len(expected) == 2
