"""Fixed seeds find no anomaly, and each repeats its run exactly."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.simulation.__main__ import arguments
from tests.simulation.run import LOADS
from tests.support import repetitions
from tests.support.repetitions import quick_and_long

pytestmark = pytest.mark.slow


ROOT = Path(__file__).parents[2]


def simulated(folder: Path, *words: str, **environment: str) -> tuple[int, str]:
    """Exit code and output of the command. If `folder` has a `redbroker`, that one runs."""
    environment = {**os.environ, "PYTHONHASHSEED": "0", "PYTHONPATH": str(ROOT), **environment}
    command = [sys.executable, "-m", "tests.simulation", *words]
    ended = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True)
    return ended.returncode, ended.stdout + ended.stderr


@pytest.mark.timeout(300)
def test_a_seed_has_no_anomaly_and_is_repeated_exactly(tmp_path: Path) -> None:
    """This seed has the load of handlers, and kills, pauses and a failover."""
    words = ("--seed=2", "--runs=1", "--faults-s=20")
    code, output = simulated(tmp_path, *words)
    assert code == 0, output
    assert "runs: 1, failed: 0" in output
    assert b'"fault"' in (tmp_path / "build" / "simulate" / "2.jsonl").read_bytes()
    assert simulated(tmp_path, *words) == (0, output)


@pytest.mark.timeout(600)
@pytest.mark.parametrize("runs", quick_and_long(1, 12))
@pytest.mark.parametrize("load", ["service-single", "service-cluster"])
def test_a_service_keeps_its_promise_although_redis_goes_back(load: str, runs: int, tmp_path: Path) -> None:
    words = (f"--seed={repetitions.seed_offset}", f"--load={load}", f"--runs={runs}")
    code, output = simulated(tmp_path, *words, "--faults-s=30", "--processes=1")
    assert code == 0, output
    assert f"runs: {runs}, failed: 0" in output
    assert "restart-from-" in output


@pytest.mark.long
@pytest.mark.timeout(900)
def test_a_seed_of_each_load_has_no_anomaly_and_is_repeated_exactly(tmp_path: Path) -> None:
    code, output = simulated(tmp_path, "--seed=0", "--faults-s=20", "--processes=1")
    assert code == 0, output
    digests = dict(re.findall(r"^ok +seed (\d+), .* digest (\w+)$", output, re.M))
    assert len(set(digests.values())) == len(LOADS)
    code, output = simulated(tmp_path, "--seed=2", "--runs=1", "--faults-s=20", PYTHONHASHSEED="random")
    assert (code, output.splitlines()[-1].rpartition(" ")[2]) == (0, digests["2"])
    assert b'"fault"' in (tmp_path / "build" / "simulate" / "2.jsonl").read_bytes()


@pytest.mark.long
@pytest.mark.timeout(1_800)
def test_whole_runs_of_all_loads_are_repeated_exactly(tmp_path: Path) -> None:
    first, second = (simulated(tmp_path, f"--seed={len(LOADS)}", f"--processes={count}") for count in (1, 2))
    assert first[0] == 0, first[1]
    assert sorted(first[1].splitlines()) == sorted(second[1].splitlines())


@pytest.mark.parametrize("argument", ["--minutes=-1", "--minutes=nan", "--faults-s=0", "--runs=0"])
def test_a_run_without_faults_is_rejected(argument: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "argv", ["simulate", argument])
    with pytest.raises(SystemExit, match="2"):
        arguments()
