"""Each pair of job options keeps the promises of the guides, also during deploys and repairs: see `job_options/`."""

import asyncio
import dataclasses
import logging
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path

import pytest
import sqlalchemy as sa

from redbroker.features.jobs.app.function import FunctionSender
from redbroker.features.jobs.storage.redis_store import RedisStore
from tests.features.outbox.virtual_table import VirtualTable
from tests.support.outbox_service import METADATA
from tests.support.repetitions import long_seeds
from tests.support.servers import Server
from tests.system.job_options.checker import find_faults
from tests.system.job_options.choices import EVENTS, OPTIONS, VIRTUAL_OPTIONS, cover_pairs
from tests.system.job_options.history import Action, History
from tests.system.job_options.program import Program
from tests.system.job_options.service import Service

pytestmark = pytest.mark.slow

Play = Callable[[str], Awaitable[History]]
[LONG_SEED] = long_seeds(1, 2)
RARE_CASES = {
    "a limited job fails slowly in an outage": "delay+outage_on+partitions+per_key+queue_per_key+result-deploy-1",
    "a key is sent again during its run": "unique_until-nothing-0",
    "a key is sent again after its job has expired": "expires+unique-downtime-9",
    "a set is opened again during its final job": "final+retry+unique-nothing-3",
    "a member that expires waits for the last final job": "expires+final+member+on_failure+retry+unique-run-4",
    "a member and its final job are redriven": "member-redrive-1",
    "jobs of a key are given back at a stop": "burst+per_key-downtime-0",
}
"""Few seeds draw these situations. If you change what `Program` draws, look for new ones."""


def list_cases(names: list[str], events: tuple[str, ...], *, size: int, seed: int) -> list[str]:
    """Return cases such as `delay+unique-deploy-0` that have each pair of the options. The events take turns."""
    groups = cover_pairs(names, size, f"{events} {seed}")
    return [f"{'+'.join(group)}-{events[index % len(events)]}-{seed}" for index, group in enumerate(groups)]


@pytest.fixture
def play(
    request: pytest.FixtureRequest,
    valkey: Server,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> Iterator[Play]:
    """Runs a case, and prints its history, which pytest shows if the test fails."""
    if request.node.get_closest_marker("virtual_time"):
        database = VirtualTable(valkey.url, tmp_path, monkeypatch).engine
        slack_s = 0.05
    else:
        database = sa.create_engine(f"sqlite:///{tmp_path}/outbox.db")
        METADATA.create_all(database)
        slack_s = 0.7

    async def run(case: str) -> History:
        names, event, seed = case.split("-")
        history = await Program(valkey.url, database, names.split("+"), event, int(seed), slack_s).run()
        history.warnings = [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING]
        print(history.format())
        return history

    yield run
    database.dispose()


@pytest.mark.virtual_time
@pytest.mark.parametrize("case", list_cases(VIRTUAL_OPTIONS, EVENTS, size=7, seed=0))
async def test_each_pair(play: Play, case: str) -> None:
    assert not find_faults(await play(case))


@pytest.mark.virtual_time
@pytest.mark.parametrize("case", RARE_CASES.values(), ids=RARE_CASES)
async def test_a_rare_case(play: Play, case: str) -> None:
    assert not find_faults(await play(case))


@pytest.mark.virtual_time
async def test_a_queue_whose_jobs_all_poll_says_that_it_is_stuck(play: Play, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tests.system.job_options.service.POLL_COUNT", 70)
    faults = find_faults(await play("polls_status-pause-0"))
    assert any("wait for jobs of this queue" in fault for fault in faults)
    assert all(fault.startswith("check_log") for fault in faults)


@pytest.mark.long
@pytest.mark.virtual_time
@pytest.mark.parametrize(
    "case", [case for event in EVENTS for case in list_cases(VIRTUAL_OPTIONS, (event,), size=5, seed=LONG_SEED)]
)
async def test_each_pair_with_each_event(play: Play, case: str) -> None:
    assert not find_faults(await play(case))


@pytest.mark.long
@pytest.mark.flaky(reruns=1, reason="a busy machine can exceed the slack of the checker")
@pytest.mark.parametrize("case", list_cases(list(OPTIONS), EVENTS, size=7, seed=LONG_SEED))
async def test_each_pair_on_a_real_server(play: Play, case: str) -> None:
    assert not find_faults(await play(case))


# --- planted faults ---------------------------------------------------------------------------------------------------


@pytest.mark.virtual_time
@pytest.mark.parametrize(
    ("names", "option", "value", "fault"),
    [
        ("delay", "delay", 1, "before it is due"),
        ("burst+expires+rate", "expires", 60, "after it has expired"),
        ("unique", "unique_until", "start", "holds its key"),
        ("unique_until", "unique_until", "end", "has freed its key"),
        ("unique", "unique", "same", "has another key"),
        ("send_timeout", "timeout_s", 0.2, "its limit is 5"),
    ],
)
async def test_a_wrong_option_of_a_send_is_found(
    play: Play, monkeypatch: pytest.MonkeyPatch, names: str, option: str, value: object, fault: str
) -> None:
    set_options = FunctionSender.options

    def set_wrong_options(self: FunctionSender, **options: object) -> FunctionSender:
        if option in options:
            options[option] = value
        return set_options(self, **options)

    monkeypatch.setattr(FunctionSender, "options", set_wrong_options)
    assert fault in str(find_faults(await play(f"{names}-nothing-0")))


@pytest.mark.virtual_time
async def test_a_set_that_starts_during_a_final_job_is_found(play: Play, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(RedisStore, "is_set_held", lambda *args: asyncio.sleep(0, False))
    faults = str(find_faults(await play(RARE_CASES["a set is opened again during its final job"])))
    assert "the member" in faults


@pytest.mark.virtual_time
async def test_a_wrong_order_of_members_is_found_unless_their_set_has_waited(play: Play) -> None:
    history = await play("final+member+queue_per_key+unique-nothing-1")
    assert not find_faults(history)
    assert "check_order" in str(find_faults(dataclasses.replace(history, sends=history.sends[::-1])))


@pytest.mark.virtual_time
async def test_ignored_limits_are_found(play: Play, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Service, "_collect", lambda self, level: {})
    monkeypatch.setattr("tests.system.job_options.service.CONCURRENCY", 16)
    faults = str(find_faults(await play("max_running+member+queue_per_key+rate-nothing-0")))
    for limit in ("max_running of", "max_running_per_key of", "the rate", "concurrency"):
        assert f"exceeds {limit}" in faults


@pytest.mark.virtual_time
async def test_a_falsified_history_is_found(play: Play) -> None:
    history = await play("member+on_failure+per_key+schedule-nothing-0")
    assert not find_faults(history)
    runs = history.runs
    success = next(run for run in runs if run.outcome == "succeeded" and run.id in history.states)
    member_id = next(job.id for job in history.sends if job.route == "member")
    late_run = dataclasses.replace(success, start_s=100, end_s=101)
    falsifications = {
        "is lost": {"runs": [run for run in runs if run is not success]},
        "runs again": {"runs": [*runs, late_run]},
        "idle seconds": {"runs": [*runs, late_run]},
        "before the end of": {"runs": [*runs, dataclasses.replace(late_run, id=member_id, start_s=0)]},
        "check_order": {"sends": history.sends[::-1]},
        "for the same time": {"sends": [*history.sends, history.sends[-1]]},
        "the schedule has run only": {"sends": [send for send in history.sends if send.route != "schedule"]},
        "its status is": {"states": {success.id: "waiting"}},
        "dead letters for": {"dead_ids": [success.id]},
        "on_failure got": {"on_failure_ids": [success.id]},
        "during the pause": {"actions": [Action("pause", None, 0, 100)]},
        "after it was cancelled": {"actions": [Action("cancel", success.id, -1, -1)]},
        "stay in the queue": {"unfinished_count": 1},
        "a lock was lost": {"warnings": ["a lock was lost"]},
    }
    for fault, fields in falsifications.items():
        assert fault in str(find_faults(dataclasses.replace(history, **fields)))
