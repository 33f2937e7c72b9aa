"""Searches for faults with new seeds: `make search-faults`. It runs the long tests, the simulations and the fault runs.

The part that has not run for the longest time comes first. The journal that says so is in the user's folder, so that
all clones share it.
"""

import argparse
import json
import os
import random
import subprocess
import sys
import time
from collections import defaultdict
from collections.abc import Callable, Iterable
from dataclasses import asdict
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from tests.runs.parts import FAULT_SETUPS, Result, describe_checkout, print_results, run_part
from tests.system.faults.lossy import LOSSY_SETUPS

LOGS = Path("build/search")
RUN_MINUTES = 3
LARGE_FOLDERS = ("tests", "tests/kafka_clients", "tests/simulation", "tests/system")
"""Each of their files is a part. Any other folder is one part, whose files run side by side."""
LIBRDKAFKA_FILE = "tests/kafka_clients/test_share_librdkafka.py"
"""It needs a program that must be built by hand."""

Entry = dict[str, Any]


class Journal:
    """A file with one line of JSON for each part that has run: its `Result`, its time and its commit."""

    def __init__(self, path: Path) -> None:
        self.path = path

    def add(self, result: Result, commit: str) -> None:
        entry = {"time": datetime.now(UTC).isoformat(timespec="microseconds"), "commit": commit, **asdict(result)}
        self.path.parent.mkdir(parents=True, exist_ok=True)
        with self.path.open("a") as file:
            print(json.dumps(entry), file=file)

    def read_last_runs(self) -> dict[str, Entry]:
        """Return the last entry of each part."""
        lines = self.path.read_text().splitlines() if self.path.exists() else []
        return {entry["name"]: entry for entry in map(json.loads, lines)}


def find_long_files() -> list[str]:
    """Return the files that have long tests. If pytest cannot collect them, end with its output."""
    words = [sys.executable, "-m", "pytest", "--collect-only", "-m", "long"]
    collection = subprocess.run(words, capture_output=True, text=True, check=False)
    if collection.returncode:
        sys.exit(collection.stdout[-3_000:] + collection.stderr)
    files = {line.partition("::")[0] for line in collection.stdout.splitlines() if ".py::" in line}
    if not os.environ.get("LIBRDKAFKA_TESTS"):
        print(f"Without LIBRDKAFKA_TESTS, the search leaves out {LIBRDKAFKA_FILE}.")
        files.remove(LIBRDKAFKA_FILE)
    return sorted(files)


def list_parts(long_files: list[str], seed: int) -> dict[str, str]:
    """Return the command of each part."""
    files_by_part = defaultdict(list)
    for file in long_files:
        folder = os.path.dirname(file)
        files_by_part[file if folder in LARGE_FOLDERS else folder].append(file)
    parts = {name: f'make test-long SEED={seed} ARGS="{" ".join(files)}"' for name, files in files_by_part.items()}
    setups = FAULT_SETUPS | {name: f"--lossy {name}" for name in LOSSY_SETUPS}
    for index, (name, options) in enumerate(setups.items()):
        parts[f"faults/{name}"] = f'make faults MINUTES={RUN_MINUTES} SEED={seed + index} ARGS="{options}"'
    parts["jitter"] = f"make test ARGS=\"-m 'virtual_time and not long' --seed {seed}\""
    parts["simulate"] = f"make simulate MINUTES={RUN_MINUTES} SEED={seed}"
    return parts


def sort_by_neglect(names: Iterable[str], last_runs: dict[str, Entry]) -> list[str]:
    """Begin with the parts that have never run. Their order is random, so that new machines search different ones."""
    return sorted(names, key=lambda name: (last_runs.get(name, {}).get("time", ""), random.random()))


def search(
    long_files: list[str],
    names: list[str],
    minutes: float,
    journal: Journal,
    clock: Callable[[], float] = time.monotonic,
) -> list[Result]:
    """Run the named parts, again and again, until the time is over. A part that has begun runs to its end.

    A part that has not passed does not run again in this search, so that its log stays.
    """
    deadline_s = clock() + 60 * minutes
    results: list[Result] = []
    remaining_names = list(names)
    while remaining_names and clock() < deadline_s:
        name = sort_by_neglect(remaining_names, journal.read_last_runs())[0]
        parts = list_parts(long_files, seed=random.randrange(10_000, 1_000_000))
        commit = describe_checkout()
        result = run_part(name, parts[name], LOGS)
        journal.add(result, commit)
        results.append(result)
        if result.outcome != "passed":
            remaining_names.remove(name)
    return results


def print_last_runs(names: list[str], last_runs: dict[str, Entry]) -> None:
    for name in sorted(names):
        entry = last_runs.get(name)
        if entry is None:
            print(f"{'never':46} {name}")
            continue
        result = Result(name, entry["outcome"], entry["seconds"], entry["command"])
        advice = "" if result.outcome == "passed" else f"; repeat it: {result.command}"
        print(f"{entry['time'][:16]}Z {entry['commit']:9} {result}{advice}")


def main() -> int:
    """Return 1 unless parts have run, and all of them have passed."""
    parser = argparse.ArgumentParser(
        prog="make search-faults",
        usage='make search-faults [MINUTES=15] [PARTS="A B"] [ARGS=--list]',
        description=__doc__,
    )
    parser.add_argument(
        "parts", nargs="*", help="only the parts whose names begin so, such as faults or tests/features/streams"
    )
    parser.add_argument("--minutes", type=float, required=True, help="begin parts for so long")
    parser.add_argument("--list", action="store_true", help="only show when each part has last run")
    options = parser.parse_args()
    if not options.minutes > 0:
        parser.error("there is no time to search; fix: set MINUTES above 0")

    long_files = find_long_files()
    names = list(list_parts(long_files, seed=0))
    for prefix in options.parts:
        if not any(name.startswith(prefix) for name in names):
            advice = (
                f"make test-long SEED=7000 ARGS={prefix}"
                if prefix in long_files
                else "see make search-faults ARGS=--list"
            )
            parser.error(f"no part begins with {prefix}; fix: {advice}")
    if options.parts:
        names = [name for name in names if name.startswith(tuple(options.parts))]
    state_folder = Path(os.environ.get("XDG_STATE_HOME") or Path.home() / ".local/state")
    journal = Journal(state_folder / "redbroker/search.jsonl")
    if options.list:
        print_last_runs(names, journal.read_last_runs())
        return 0

    print(f"The output of each part is in {LOGS}, and the journal is {journal.path}.")
    results = search(long_files, names, options.minutes, journal)
    print_results(results)
    print(f"This search has run {len({result.name for result in results})} of {len(names)} parts.")
    return 0 if {result.outcome for result in results} == {"passed"} else 1


if __name__ == "__main__":
    sys.exit(main())
