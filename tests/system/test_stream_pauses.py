"""Live results equal a replay and SQL, although writers pause. The referee is in `tests/features/streams/pauses`."""

import asyncio
from itertools import product

import pytest

from redbroker import RedBroker
from tests.features.streams.pauses.feeds import PATIENT_SEED, REST_S, Feed, Planner, draw_feed, find_overdue
from tests.features.streams.pauses.programs import IDLE_S, PROGRAMS
from tests.features.streams.pauses.running import APPLICATION, Trial
from tests.features.streams.pauses.simulated import run_simulated
from tests.features.streams.pauses.verdict import Judge, Observed
from tests.support.command import own_process
from tests.support.repetitions import in_long, long_seeds
from tests.support.servers import Server

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

SAMPLE = (
    ("tumbling-region-running", "short", 0),
    ("tumbling-region-final", "long", 0),
    ("join-left-key", "short", 0),
    ("timer-key", "short", 0),
)
DRAWN = in_long(*product(PROGRAMS, ("short", "long"), long_seeds(1, 3)))


@pytest.mark.parametrize(("name", "mode", "seed"), [*SAMPLE, *DRAWN])
def test_live_results_equal_the_replay_and_sql(name: str, mode: str, seed: int) -> None:
    seed %= PATIENT_SEED
    feed = draw_feed(PROGRAMS[name], mode, seed)
    outcome = run_simulated(PROGRAMS[name], feed, seed)
    assert not outcome.faults, f"python -m tests.features.streams.pauses {name} --modes {mode} --seeds {seed}"


@pytest.mark.long
@pytest.mark.parametrize(
    ("name", "feed"),
    [
        ("tumbling-key-final", Feed("short", unused=True)),
        ("timer-key", Feed("short", rounds=3, sudden=True, rest="between", rest_s=REST_S)),
        ("tumbling-region-running", Feed("short", rest="before", rest_s=REST_S)),
        ("tumbling-region-running", Feed("long", pace="live")),
    ],
    ids=str,
)
def test_the_wait_of_15_minutes(name: str, feed: Feed) -> None:
    assert not run_simulated(PROGRAMS[name], feed, PATIENT_SEED).faults


@pytest.mark.long
def test_files_with_more_records_than_a_task_keeps_in_memory() -> None:
    assert not run_simulated(PROGRAMS["timer-region"], Feed("short", density=600), seed=0).faults


@pytest.mark.long
async def test_on_a_real_server_with_the_reset_command(valkey: Server) -> None:
    async def reset(client: RedBroker) -> None:
        words = ("streams", "reset", APPLICATION, "--yes", f"--storage={valkey.url}")
        result = await asyncio.to_thread(own_process, *words)
        assert result.code == 0, result

    trial = Trial(PROGRAMS["tumbling-region-final"], Feed("short", processes=2), seed=0, url=valkey.url)
    outcome = await trial.run(reset)
    assert set(outcome.faults) <= {"slow"}, outcome.faults  # the machine may be busy


@pytest.mark.parametrize("name", [name for name, program in PROGRAMS.items() if program.kind != "ordered"])
def test_the_referee_finds_a_loss_that_is_not_counted(name: str) -> None:
    feed = Feed("long", idle=True)
    writes = Planner(PROGRAMS[name], feed, seed=0, clock_ms=1_800_000_000_000).draw_writes()
    overdue = find_overdue(writes, IDLE_S)
    judge = Judge(PROGRAMS[name], feed.unit_ms, [event for write in writes for event in write.events], overdue)
    incomplete_rows = judge.run_query(without={event.id for event in overdue[:5]})
    assert judge.find_fault(Observed(judge.expected, late_records=[], late_count=0)) is None
    assert judge.find_fault(Observed(incomplete_rows, late_records=[], late_count=0))
