"""Drawn programs keep their limits, and faults that are planted in a copy of the product are found."""

import os
import shutil
import subprocess
import sys
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.simulation.test_runs import ROOT
from tests.support.repetitions import long_seeds, quick_and_long

PLANTED_RUNS = 60
KEYS = ("--kind", "keys")


class Planted(NamedTuple):
    """A fault: in a file of `redbroker/`, `right` becomes `wrong`. The checker must report `anomaly`."""

    anomaly: str
    file: str
    right: str
    wrong: str
    options: tuple[str, ...] = ()


FAULTS = {
    "a start is forgotten too early": Planted(
        "above-rate",
        "features/jobs/lua/take_permits.lua",
        "entry.time_ms + limit.span_ms > now",
        "entry.time_ms + limit.span_ms / 2 > now",
    ),
    "each process has a max_running of its own": Planted(
        "too-many-running", "features/jobs/lua/take_permits.lua", " - (running[limit.name] or 0)", ""
    ),
    "a job of a limited function does not count for its queue": Planted(
        "too-many-running",
        "features/jobs/lua/take_permits.lua",
        "if limit ~= all_limits[1] then take(all_limits[1]) end",
        "",
    ),
    "a dead process keeps its permits": Planted(
        "idle-room", "features/jobs/lua/take_permits.lua", "tonumber(end_ms) > now", "true"
    ),
    "parking costs an attempt": Planted(
        "lost-attempt", "features/jobs/lua/parked_jobs.lua", "park_ms, 1)", "park_ms, 0)"
    ),
    "a key is not held": Planted("too-many-of-key", "features/jobs/lua/take_permits.lua", "take(key_limit)", "", KEYS),
    "each job is in the front": Planted(
        "overtaken", "features/jobs/lua/line_up.lua", "not is_in_front(job)", "false", KEYS
    ),
    "all keys count as one": Planted(
        "idle-room", "features/jobs/rules/key_names.py", "blake2b(key,", 'blake2b(b"",', KEYS
    ),
}


def run_seeds(folder: Path, seeds: range, options: tuple[str, ...]) -> tuple[int, str]:
    """Return the exit code and the output of the seeds. If `folder` has a `redbroker`, that one runs."""
    environment = {**os.environ, "PYTHONHASHSEED": "0", "PYTHONPATH": str(ROOT)}
    command = [sys.executable, "-m", "tests.simulation.limits", str(seeds.start), str(len(seeds)), *options]
    ended = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True)
    return ended.returncode, ended.stdout + ended.stderr


@pytest.mark.slow
@pytest.mark.timeout(1_800)
@pytest.mark.parametrize("seeds", quick_and_long(range(4), long_seeds(0, 150)))
@pytest.mark.parametrize("options", [(), KEYS], ids=["totals", "keys"])
def test_drawn_programs_have_no_anomaly(seeds: range, options: tuple[str, ...], tmp_path: Path) -> None:
    code, output = run_seeds(tmp_path, seeds, options)
    assert code == 0, output
    assert output.count("ok seed") == len(seeds)


def test_each_fault_has_its_place_in_the_source() -> None:
    for name, fault in FAULTS.items():
        assert (ROOT / "redbroker" / fault.file).read_text().count(fault.right) == 1, name


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.parametrize("name", FAULTS)
def test_a_planted_fault_is_found(name: str, tmp_path: Path) -> None:
    fault = FAULTS[name]
    shutil.copytree(ROOT / "redbroker", tmp_path / "redbroker")
    path = tmp_path / "redbroker" / fault.file
    path.write_text(path.read_text().replace(fault.right, fault.wrong))
    code, output = run_seeds(tmp_path, range(PLANTED_RUNS), fault.options)
    assert code == 1
    assert f" x {fault.anomaly}: " in output
