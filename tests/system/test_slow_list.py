"""`make test` gets the tests that cover most for their cost, and `make slow` gets all others."""

from __future__ import annotations

import pytest

from tests.runs.choice import Choice, format_slow_list
from tests.runs.measured_tests import Measurement
from tests.runs.slow_list import SLOW_LIST, read_slow_list
from tests.support.programs import ROOT

TESTS = """
import pytest

@pytest.mark.parametrize("size", [1, 2])
def test_sizes(size): ...

def test_real(): ...
def test_trivial(): ...
def test_costly(): ...
def test_repeats(): ...
def test_new(): ...
def test_added(): ...
"""
SERVER_BLOCK = 9
COSTS_AND_BLOCKS = {
    "test_sizes[1]": (1, [1, 2, 3]),
    "test_sizes[2]": (2, [1, 2, 3]),
    "test_real": (2, [SERVER_BLOCK]),
    "test_trivial": (0.001, []),
    "test_costly": (60, [4, 5]),
    "test_repeats": (1, [1, 2]),
}


def test_each_test_is_either_quick_or_slow(pytester: pytest.Pytester, monkeypatch: pytest.MonkeyPatch) -> None:
    tests = [
        Measurement(f"tests/test_a.py::{name}", cpu_s=cost_s, wall_s=cost_s, blocks=blocks)
        for name, (cost_s, blocks) in COSTS_AND_BLOCKS.items()
    ]
    choice = Choice(block_sizes=[1] * 10, imported_blocks={SERVER_BLOCK})
    choice.add_trivial(tests)
    choice.add_one_of_each_file(tests, {SERVER_BLOCK})
    choice.fill(tests, budget_s=10)
    pytester.makepyfile(**{"tests/test_a": TESTS})
    (pytester.path / SLOW_LIST).write_text(format_slow_list(tests, choice.names) + "tests/test_a.py::test_added")
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")

    def collect(markers: str) -> list[str]:
        result = pytester.runpytest_subprocess("-q", "--collect-only", "-ptests.runs.slow_list", "-m", markers)
        return [line.partition("::")[2] for line in result.outlines if "::" in line]

    assert collect("not slow") == ["test_sizes[1]", "test_real", "test_trivial", "test_new"]
    assert collect("slow") == ["test_sizes[2]", "test_costly", "test_repeats", "test_added"]


def test_the_listed_files_exist() -> None:
    """Otherwise all tests of a moved file would be in `make test`."""
    missing = [file for file in read_slow_list(ROOT) if not (ROOT / file).exists()]
    assert not missing, f"fix: correct their names in {SLOW_LIST}"
