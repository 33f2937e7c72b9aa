"""Chooses the tests of `make test` from what `make coverage` has measured, and lists the others in `tests/slow.txt`.

1. Tests that cost next to nothing, and those in `ALWAYS`.
2. From each file, the cheapest test that uses a real server. If it has none, its cheapest test.
3. While the budget lasts, the test that adds the most statements for its cost.
"""

from __future__ import annotations

import heapq
import json
import sys
from collections import defaultdict
from collections.abc import Callable, Iterable
from pathlib import Path

from tests.runs.coverage import BLOCKS_PATH
from tests.runs.measured_tests import Measurement, read_measurements, read_other_blocks
from tests.runs.slow_list import SLOW_LIST, get_file, read_slow_list, strip_case

BUDGET_S = 350
"""Two cores have 600 s in five minutes. The rest is for the collection, for shared servers, and for slower machines."""
TRIVIAL_S = 0.015
FILE_COST_S_MAX = 3.0
"""A file whose tests all cost more only gets one if it adds statements."""
WAITING_WEIGHT = 1 / 8
"""A test that waits occupies one of the eight processes."""
ALWAYS = (
    "tests/test_house.py",
    "tests/interface/test_interface.py",
    "tests/kafka_clients/test_every_client_on_every_storage.py",
)
REDIS_CLIENT = "redbroker/engine/redis/storage.py"
"""A test has a real server if one of its processes runs a function of this file."""
HEADER = """\
# `make test` leaves out these functions, except for the cases after a "!". `make slow` runs them.
# Add a new test unless it is quick.
# To choose anew: make coverage && .venv/bin/python -m tests.runs.choice
"""


def get_cost_s(test: Measurement) -> float:
    return max(test.cpu_s, WAITING_WEIGHT * test.wall_s)


def group_by(tests: Iterable[Measurement], get_key: Callable[[str], str]) -> dict[str, list[Measurement]]:
    """Group tests by a part of their name."""
    groups = defaultdict(list)
    for test in tests:
        groups[get_key(test.name)].append(test)
    return groups


class Choice:
    """The quick tests so far, their cost, and the blocks of statements that they run."""

    def __init__(self, block_sizes: list[int], imported_blocks: set[int]) -> None:
        self.names: set[str] = set()
        self.cost_s = 0.0
        self.blocks = set(imported_blocks)
        self._block_sizes = block_sizes

    def __str__(self) -> str:
        share = self.count_statements(self.blocks) / sum(self._block_sizes)
        return f"{len(self.names):,} tests cost {self.cost_s:,.0f} s, and run {share:.1%} of the statements"

    def add(self, tests: Iterable[Measurement]) -> None:
        for test in tests:
            if test.name not in self.names:
                self.names.add(test.name)
                self.cost_s += get_cost_s(test)
                self.blocks.update(test.blocks)

    def count_statements(self, blocks: Iterable[int]) -> int:
        return sum(self._block_sizes[block] for block in blocks)

    def rate(self, test: Measurement) -> float:
        """Return how many statements a test would add for each second."""
        return self.count_statements(set(test.blocks) - self.blocks) / get_cost_s(test)

    def add_trivial(self, tests: list[Measurement]) -> None:
        for name, cases in group_by(tests, strip_case).items():
            if name.startswith(ALWAYS) or sum(map(get_cost_s, cases)) <= TRIVIAL_S * len(cases):
                self.add(cases)

    def add_one_of_each_file(self, tests: list[Measurement], server_blocks: set[int]) -> None:
        for file_tests in group_by(tests, get_file).values():
            real_tests = [test for test in file_tests if not server_blocks.isdisjoint(test.blocks)]
            cheapest = min(real_tests or file_tests, key=get_cost_s)
            if get_cost_s(cheapest) <= FILE_COST_S_MAX:
                self.add([cheapest])

    def fill(self, tests: list[Measurement], budget_s: float) -> None:
        """Add the tests with the best rates. Rates only fall, so only the best one is computed anew."""
        heap = [(-self.rate(test), test.name, test) for test in tests]
        heapq.heapify(heap)
        while heap:
            _, name, test = heapq.heappop(heap)
            rate = self.rate(test)
            if rate == 0 or self.cost_s + get_cost_s(test) > budget_s:
                continue
            if heap and rate < -heap[0][0]:
                heapq.heappush(heap, (-rate, name, test))
            else:
                self.add([test])


def format_slow_list(tests: list[Measurement], quick_names: set[str]) -> str:
    """Return the text of `tests/slow.txt`."""
    sections = [HEADER]
    for file, file_tests in sorted(group_by(tests, get_file).items()):
        names = []
        for function, cases in sorted(group_by(file_tests, strip_case).items()):
            quick_cases = sorted(case.name for case in cases if case.name in quick_names)
            if len(quick_cases) < len(cases):
                names.append(function.removeprefix(f"{file}::"))
                names += ["!" + case.removeprefix(f"{file}::") for case in quick_cases]
        if names:
            sections.append("\n  ".join([file, *names]) + "\n")
    return "\n".join(sections)


def main() -> None:
    """Write the list, and print what the quick tests and all tests cover."""
    tests = read_measurements()
    listed_files = {file for file in read_slow_list(Path()) if Path(file).exists()}
    if not tests or not listed_files <= {get_file(test.name) for test in tests}:
        sys.exit("not all tests have been measured; fix: run make coverage, without ARGS")
    blocks = json.loads(BLOCKS_PATH.read_text())
    imported_blocks = read_other_blocks()
    client_blocks = {number for number, (path, _) in enumerate(blocks) if path == REDIS_CLIENT}

    choice = Choice([len(lines) for _, lines in blocks], imported_blocks)
    choice.add_trivial(tests)
    choice.add_one_of_each_file(tests, server_blocks=client_blocks - imported_blocks)
    choice.fill(tests, BUDGET_S)
    SLOW_LIST.write_text(format_slow_list(tests, choice.names))
    print(f"quick: {choice}")
    choice.add(tests)
    print(f"all: {choice}")


if __name__ == "__main__":
    main()
