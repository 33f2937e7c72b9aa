"""A plugin of pytest: it gives the marker `slow` to the tests in `tests/slow.txt`, which `make test` leaves out."""

from __future__ import annotations

from functools import cache
from pathlib import Path

import pytest

SLOW_LIST = Path("tests/slow.txt")


@cache
def read_slow_list(root: Path) -> dict[str, set[str]]:
    """Return the lines that stand below the name of each file. `FILE::FUNCTION` in one line counts, too."""
    lines_by_file: dict[str, set[str]] = {}
    for line in (root / SLOW_LIST).read_text().splitlines():
        if line.startswith("tests/"):
            file, _, function = line.strip().partition("::")
            file_lines = lines_by_file.setdefault(file, set())
            if function:
                file_lines.add(function)
        elif line.strip() and not line.startswith("#"):
            file_lines.add(line.strip())
    return lines_by_file


def get_file(name: str) -> str:
    """Return the path with which pytest's name of a test begins."""
    return name.partition("::")[0]


def strip_case(name: str) -> str:
    """Return the name of a test without its arguments."""
    return name.partition("[")[0]


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", f"slow: listed in {SLOW_LIST}; `make slow` runs them")


def pytest_itemcollected(item: pytest.Item) -> None:
    file, _, case = item.nodeid.partition("::")
    lines = read_slow_list(item.config.rootpath).get(file, ())
    if strip_case(case) in lines and f"!{case}" not in lines:
        item.add_marker("slow")
