"""A run of these tests hides nothing: it names each failure, each second try, and each tool that is missing."""

from __future__ import annotations

import pytest

from tests.support.programs import ROOT

pytestmark = pytest.mark.slow


TOOLS = """
import pytest
from tests.support.tools import fetched, need

@pytest.fixture(scope="module")
def server():
    return need("no-server", "no-other-server")

@pytest.mark.needs("sh", "no-client")
def test_marked(): ...

@pytest.mark.parametrize("number", [1, 2])
def test_with_a_fixture(server, number): ...

def test_fetched():
    fetched("the registry does not answer", "npm")

@pytest.mark.needs("sh")
def test_has_all():
    assert need("no-shell", "sh").endswith("/sh") and fetched(7, "npm") == 7

def test_skipped_for_another_reason():
    pytest.skip("it had no voters")
"""
WHOLE_FILE = """
from tests.support.tools import missing
missing("a compiler")
"""
TRIES = """
import collections, pytest
tries = collections.Counter()

@pytest.mark.flaky(reruns=1)
@pytest.mark.parametrize("failures", [0, 1, 2])
def test_marked(failures):
    tries[failures] += 1
    assert tries[failures] > failures
"""


@pytest.fixture(autouse=True)
def plain(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    monkeypatch.delenv("REQUIRE_TOOLS", raising=False)


def run(pytester: pytest.Pytester, *words: str) -> pytest.RunResult:
    return pytester.runpytest_subprocess(
        "-q", "--strict-markers", "-pxdist", "-prerunfailures", "-ptests.support.tools", *words
    )


def test_without_tools_a_run_passes_and_its_last_line_says_what_to_install(pytester: pytest.Pytester) -> None:
    pytester.makepyfile(test_tools=TOOLS, test_whole_file=WHOLE_FILE)
    result = run(pytester, "-n2")
    assert result.ret == 0
    assert result.outlines[-2].startswith("1 passed, 6 skipped")
    assert result.outlines[-1] == (
        "5 skipped for missing tools; fix: install a compiler for 1, no-client for 1, no-server for 2, npm for 1"
    )


def test_if_tools_are_required_a_missing_one_is_a_failure(
    pytester: pytest.Pytester, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("REQUIRE_TOOLS", "1")
    pytester.makepyfile(test_tools=TOOLS, test_whole_file=WHOLE_FILE)
    result = run(pytester, "--continue-on-collection-errors")
    assert result.outlines[-2].startswith("1 failed, 1 passed, 1 skipped, 4 errors")
    assert result.outlines[-1].endswith("fix: install a compiler, no-client, no-server, npm")
    result.stdout.fnmatch_lines(["*a tool is missing*fix: install npm", "the registry does not answer"])


def test_a_parallel_run_names_each_second_try(pytester: pytest.Pytester, pytestconfig: pytest.Config) -> None:
    pytester.makepyfile(test_tries=TRIES)
    [summary_option] = [option for option in pytestconfig.getini("addopts") if option.startswith("-r")]
    result = run(pytester, "-n1", summary_option)
    assert sorted(line.partition(" - ")[0] for line in result.outlines if line.startswith(("RERUN", "FAILED"))) == [
        "FAILED test_tries.py::test_marked[2]",
        "RERUN test_tries.py::test_marked[1]",
        "RERUN test_tries.py::test_marked[2]",
    ]
