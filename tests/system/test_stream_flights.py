"""Programs on real flights give the results of their SQL queries. The referee: `tests/features/streams/flights`."""

from typing import Any

import pytest

from redbroker import Table
from tests.features.streams.flights.feeds import FEEDS, Feed, plan_rounds
from tests.features.streams.flights.programs import PROGRAMS, Sources
from tests.features.streams.flights.running import START_MS, run_in_memory, run_on_server
from tests.features.streams.flights.verdict import Observed, compute_expected, find_faults

pytestmark = pytest.mark.slow


FEEDS_BY_NAME = {str(feed): feed for feed in FEEDS}
SAMPLE = (
    ("mean_delay", "backlog-week-value-before"),
    ("moving_average", "backlog-year-record-before"),
    ("top_destinations", "backlog-week-record-before"),
    ("busiest_airport", "backlog-year-value-before"),
    ("aircraft_sessions", "backlog-year-value-before"),
    ("movements_per_hour", "live-today-record-behind"),
    ("inner_join", "backlog-week-value-before"),
    ("inner_join", "live-today-value-after"),
    ("left_join", "live-today-record-after"),
    ("left_join", "live-week-record-after"),
    ("seats_per_hour", "live-year-value-before"),
    ("global_join", "backlog-year-value-after"),
    ("foreign_key_join", "backlog-year-record-after"),
    ("weather_with_grace", "backlog-week-value-behind"),
    ("left_stream_join", "backlog-year-record-behind"),
    ("silent_airports", "backlog-week-value-before"),
)
"""The runs that are not `long`."""


def list_runs() -> list[Any]:
    runs = []
    for name, program in PROGRAMS.items():
        for feed_name, feed in FEEDS_BY_NAME.items():
            if feed.applies_to(program.topics):
                marks = [] if (name, feed_name) in SAMPLE else [pytest.mark.long]
                runs.append(pytest.param(name, feed_name, marks=marks))
    return runs


@pytest.mark.timeout(300)
@pytest.mark.parametrize(("name", "feed_name"), list_runs())
def test_a_program_gives_the_result_of_its_query(name: str, feed_name: str) -> None:
    assert run_in_memory(PROGRAMS[name], FEEDS_BY_NAME[feed_name]).faults == {}


@pytest.mark.timeout(300)
@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=[] if name == "seats_per_hour" else [pytest.mark.long]) for name in PROGRAMS]
)
def test_a_backlog_on_a_server_gives_the_result_of_its_query(name: str) -> None:
    feed = Feed("backlog", "year", "value", "before")
    assert run_on_server(PROGRAMS[name], feed).faults == {}


def test_a_program_that_loses_flights_is_found() -> None:
    def lose_cancelled_flights(sources: Sources) -> Table:
        departed = sources.flights().filter(lambda flight: flight["delay"] is not None)
        return departed.group_by(lambda flight: flight["carrier"]).count()

    program = PROGRAMS["count_per_carrier"]._replace(declare=lose_cancelled_flights)
    assert list(run_in_memory(program, FEEDS_BY_NAME["backlog-week-value-before"]).faults) == ["results"]


def test_only_the_expected_counts_and_warnings_are_accepted() -> None:
    program = PROGRAMS["movements_per_hour"]
    feed = FEEDS_BY_NAME["live-year-value-behind"]
    expected = compute_expected(program, feed, plan_rounds(feed, program.topics, START_MS))
    right = Observed(expected.rows, expected.rows, [], expected.late, unmatched=0, warnings=["It came too late."])
    assert expected.late > 0
    assert find_faults(expected, right) == {}

    def list_faults(**changes: Any) -> list[str]:
        return list(find_faults(expected, right._replace(**changes)))

    assert list_faults(late=expected.late + 1) == ["late"]
    assert list_faults(unmatched=1) == ["unmatched"]
    assert list_faults(rows_after_retention=expected.rows - expected.rows) == ["retention"]
    assert list_faults(timestamps_ms=[START_MS]) == ["time"]
    assert list_faults(warnings=[]) == ["warning"]
    assert list_faults(warnings=[*right.warnings, "3 records found no row."]) == ["warning"]
