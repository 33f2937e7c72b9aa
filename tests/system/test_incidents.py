"""In each incident, a person gets one notification in time, and the dashboards and the console show the cause."""

import shutil
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor

import pytest

from tests.support.postgres import INITDB
from tests.support.programs import ROOT
from tests.support.tools import missing, need
from tests.system.incidents.alertmanager import PROGRAM, Notification
from tests.system.incidents.checker import check_headlines, check_notifications, check_numbers
from tests.system.incidents.replay import extend, replay
from tests.system.incidents.run import Observation, observe_all
from tests.system.incidents.table import INCIDENTS, REDIS_DOWN, REPLAYED_S, WATCHED_S, Incident

FOLDER = ROOT / "build" / "incidents"


def each_incident(test):
    test = pytest.mark.parametrize("incident", INCIDENTS, ids=lambda incident: incident.name)(test)
    return pytest.mark.long(pytest.mark.timeout(1_500)(test))


@pytest.fixture(scope="module")
def servers() -> None:
    for program in ("prometheus", "promtool", PROGRAM):
        need(program)
    if INITDB is None:
        missing("postgresql")


@pytest.fixture(scope="module")
def observations(request: pytest.FixtureRequest, servers: None) -> dict[str, Observation]:
    """Cause the incidents of all selected tests."""
    tests = [test for test in request.session.items if test.path == request.path and "incident" in test.fixturenames]
    selected = [test.callspec.params["incident"] for test in tests]
    shutil.rmtree(FOLDER, ignore_errors=True)
    return observe_all(FOLDER, [incident for incident in INCIDENTS if incident in selected], WATCHED_S)


@pytest.fixture(scope="module")
def replays(observations: dict[str, Observation]) -> Iterator[dict[str, Future[list[Notification]]]]:
    with ThreadPoolExecutor(len(observations)) as threads:
        yield {
            name: threads.submit(replay, seen.folder, seen.recording, seen.incident_index, REPLAYED_S)
            for name, seen in observations.items()
        }


@each_incident
def test_one_notification_comes_in_time(incident: Incident, observations) -> None:
    notifications = observations[incident.name].notifications
    if notifications or incident.alert_within_s <= WATCHED_S:
        assert not list(check_notifications(incident, notifications, timed=True))


@each_incident
def test_no_other_notification_comes_in_25_minutes(incident: Incident, replays) -> None:
    # Only the replay can time an alert that is due later than the real incident ends.
    timed = incident.alert_within_s > WATCHED_S
    assert not list(check_notifications(incident, replays[incident.name].result(), timed=timed))


@each_incident
def test_the_large_numbers_show_the_cause(incident: Incident, observations) -> None:
    assert not list(check_numbers(incident, observations[incident.name].numbers))


@each_incident
def test_the_headline_names_the_cause(incident: Incident, observations) -> None:
    assert not list(check_headlines(incident, observations[incident.name].headlines))


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_the_first_minute_without_redis(tmp_path, servers: None) -> None:
    (seen,) = observe_all(tmp_path, [REDIS_DOWN], REDIS_DOWN.alert_within_s).values()
    assert not [
        *check_notifications(REDIS_DOWN, seen.notifications, timed=True),
        *check_numbers(REDIS_DOWN, seen.numbers),
        *check_headlines(REDIS_DOWN, seen.headlines),
    ]


@pytest.mark.parametrize(
    ("series", "last_minute", "future"),
    [
        ("age_seconds{}", list(range(0, 65, 5)), [65, 70]),
        ("failures_total{}", [0] * 12 + [12], [13, 14]),
        ("rejects_writes{}", [0] * 12 + [1], [1, 1]),
        ("lag_records{}", [0, 1, 2, 3, 4, 5, 6, 0, 1, 2, 3, 4, 8], [8, 8]),
        ("handled_total{}", [1] * 12 + [None], [None, None]),
    ],
)
def test_only_counters_and_steady_growth_are_continued(series: str, last_minute: list, future: list) -> None:
    assert extend(series, last_minute, before=1, after=2) == [last_minute[0], *last_minute, *future]
