"""Drawn programs with job sets have no anomaly, and faults that are planted in a copy of the product are found."""

import re
import shutil
from pathlib import Path

import pytest

from tests.simulation.limits.test_runs import PLANTED_RUNS, Planted, run_seeds
from tests.simulation.sets import checker
from tests.simulation.test_runs import ROOT
from tests.support.repetitions import long_seeds, quick_and_long

SETS = ("--kind", "sets")
FAULTS = {
    "a block that raises closes its set": Planted(
        "unclosed-set-ran", "features/jobs/app/sets/opening.py", "        if has_failed:", "        if False:"
    ),
    "a set waits for expired members": Planted(
        "unfinished", "features/jobs/lua/lib/job_sets.lua", " + set.expired", ""
    ),
    "a retry does not find its set": Planted(
        "second-final", "features/jobs/lua/close_set.lua", "{set.creator, set.unique}", "{set.unique}"
    ),
    "a set does not wait for its last member": Planted(
        "early-final", "features/jobs/lua/lib/job_sets.lua", "== set.total", ">= set.total - 1"
    ),
    "the first member is not listed": Planted(
        "wrong-members", "features/jobs/lua/read_set_members.lua", "number = after + 1,", "number = after + 2,"
    ),
    "a failure stays": Planted("missed-repair", "features/jobs/lua/end_set_member.lua", " or is_repaired", ""),
    "a result is lost": Planted(
        "wrong-outcome", "features/jobs/app/sets/members.py", '"succeeded", state.value', '"succeeded"'
    ),
    "a retry adds its members again": Planted(
        "ran-twice",
        "features/jobs/app/sets/additions.py",
        "self._adder = adder",
        "self._adder = __import__('os').urandom(8)",
    ),
    "no job expires": Planted(
        "expired-job-ran",
        "features/jobs/app/job_processor.py",
        "_sender.clock.now_ms() > expiry_ms",
        "_sender.clock.now_ms() > expiry_ms + 60_000",
    ),
    "a retry expires": Planted(
        "dropped-job", "features/jobs/app/job_processor.py", " and job.attempt == 1 and ", " and "
    ),
    "the cancel of a set is not stored": Planted(
        "cancelled-job-ran", "features/jobs/lua/cancel_set.lua", "store_set(sets, id, set)", ""
    ),
    "a key is not held": Planted("too-many-of-key", "features/jobs/lua/take_permits.lua", "take(key_limit)", ""),
    "a running job keeps its unique key": Planted(
        "missed-change", "engine/lua/delay.lua", " and not takes_over(id, other_id, offset)", ""
    ),
    "on_failure is not called": Planted(
        "wrong-on-failure",
        "features/jobs/app/failure_callbacks.py",
        "if not self.has_callback(job.record):",
        "if True:",
    ),
    "results are not deleted": Planted("leftover", "features/jobs/lua/take_due_sets.lua", " id .. '=' .. number,", ""),
    "a job does not get its set": Planted("error", "features/jobs/app/job_processor.py", "context.set = ", ""),
}
SECOND_FAULTS = {
    "a set does not wait for its last member": Planted(
        "early-final",
        "features/jobs/app/sets/keeper.py",
        "await store.retry(partial(self._check_repairs, store))",
        "False",
    ),
}
"""These remove a second guard, which would make the fault of the same name harmless."""


@pytest.mark.slow
@pytest.mark.timeout(1_800)
@pytest.mark.parametrize("seeds", quick_and_long(range(3), long_seeds(0, 100)))
def test_drawn_programs_have_no_anomaly(seeds: range, tmp_path: Path) -> None:
    code, output = run_seeds(tmp_path, seeds, SETS)
    assert code == 0, output
    assert output.count("ok seed") == len(seeds)


def test_each_anomaly_has_a_fault_with_a_place_in_the_source() -> None:
    anomalies = re.findall(r"^\| ([a-z-]+) \|", checker.__doc__, re.MULTILINE)[1:]
    assert {fault.anomaly for fault in FAULTS.values()} == set(anomalies)
    for name, fault in [*FAULTS.items(), *SECOND_FAULTS.items()]:
        assert (ROOT / "redbroker" / fault.file).read_text().count(fault.right) == 1, name


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.parametrize("name", FAULTS)
def test_a_planted_fault_is_found(name: str, tmp_path: Path) -> None:
    fault = FAULTS[name]
    shutil.copytree(ROOT / "redbroker", tmp_path / "redbroker")
    for planted in filter(None, [fault, SECOND_FAULTS.get(name)]):
        path = tmp_path / "redbroker" / planted.file
        path.write_text(path.read_text().replace(planted.right, planted.wrong))
    outputs = (run_seeds(tmp_path, range(seed, seed + 1), SETS)[1] for seed in range(PLANTED_RUNS))
    assert any(f" x {fault.anomaly}: " in output for output in outputs)
