"""The list of problems keeps its two rules in drawn programs, planted faults are found, and watching costs nothing."""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.simulation.limits.test_runs import Planted, run_seeds
from tests.simulation.standstill.checker import AFTER_START
from tests.simulation.test_runs import ROOT
from tests.support.repetitions import in_long, long_seeds

STANDSTILL = ("--kind", "standstill")
QUICK_SEEDS = (0, 1, 8, 13, 14, 32)
"""Jobs fail for ever, requests fail, a service is scaled to zero, a call hangs, a pause is planned, jobs time out."""
SYMPTOMS = "admin/reports/problems/symptoms.py"
FAULTS = {
    "a stopped service is listed late": (5, Planted("unlisted", SYMPTOMS, "\nSTOPPED_S = 60.0", "\nSTOPPED_S = 600.0")),
    "a call that hangs is listed late": (
        13,
        Planted("unlisted", "app/handlers/due_steps.py", "\nLONG_CALL_S = 60.0", "\nLONG_CALL_S = 300.0"),
    ),
    "a service without work has stopped": (
        8,
        Planted("false-warning", SYMPTOMS, "if has_no_reader and waited_s >= STOPPED_S:", "if has_no_reader:"),
    ),
}
"""Each with a seed that finds it."""
COSTS_MAX = {"idle": 8_603, "idle after a failure": 9_147, "scrape": 205}
IDLE_TOLERANCE = 1.02
"""The phases of timers decide whether a periodic task runs once more within the measured time."""


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    "seed", [*QUICK_SEEDS, *in_long(*(seed for seed in long_seeds(0, 77) if seed not in QUICK_SEEDS))]
)
def test_drawn_programs_have_no_anomaly(seed: int, tmp_path: Path) -> None:
    code, output = run_seeds(tmp_path, range(seed, seed + 1), STANDSTILL)
    if output.count(" x ") == output.count(f" x {AFTER_START}: ") == 1:
        pytest.xfail("a new process does not know that the calls of the one before have hung or failed")
    assert code == 0, output
    assert "ok seed" in output


def test_each_fault_has_its_place_in_the_source() -> None:
    for name, (_, fault) in FAULTS.items():
        assert (ROOT / "redbroker" / fault.file).read_text().count(fault.right) == 1, name


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.parametrize("name", FAULTS)
def test_a_planted_fault_is_found(name: str, tmp_path: Path) -> None:
    seed, fault = FAULTS[name]
    shutil.copytree(ROOT / "redbroker", tmp_path / "redbroker")
    path = tmp_path / "redbroker" / fault.file
    path.write_text(path.read_text().replace(fault.right, fault.wrong))
    _, output = run_seeds(tmp_path, range(seed, seed + 1), STANDSTILL)
    assert f" x {fault.anomaly}: " in output


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_idle_processes_and_scrapes_send_few_commands() -> None:
    command = [sys.executable, "-m", "tests.simulation.standstill.costs"]
    ended = subprocess.run(command, cwd=ROOT, env={**os.environ, "PYTHONHASHSEED": "0"}, capture_output=True, text=True)
    assert ended.returncode == 0, ended.stdout + ended.stderr
    costs = json.loads(ended.stdout)
    assert 0 < costs["scrape"] <= COSTS_MAX["scrape"]
    for name in ("idle", "idle after a failure"):
        assert 0 < costs[name] <= IDLE_TOLERANCE * COSTS_MAX[name], name
