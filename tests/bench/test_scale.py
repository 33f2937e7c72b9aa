"""The simulation of a large cluster still runs."""

import subprocess
import sys

import pytest


@pytest.mark.long
def test_it_counts_the_commands_of_all_workers() -> None:
    sizes = ["--masters=2", "--workers=10", "--partitions=100", "--groups=5", "--ids=5", "--idle-seconds=1"]
    output = subprocess.run([sys.executable, "-m", "bench.scale", *sizes], capture_output=True, text=True, check=True)
    (row,) = (line for line in output.stdout.splitlines() if line.startswith("one heartbeat"))
    assert 10 <= int(row.split("|")[1].split()[0]) < 20
    assert "idle app" in output.stdout
