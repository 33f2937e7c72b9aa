"""A run of these tests hides nothing: it names each failure, each second try, and each tool that is missing."""

from __future__ import annotations

import pytest

from tests.support.programs import ROOT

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

def fail(name, times):
    tries[name] += 1
    assert tries[name] > times, "too late"

@pytest.mark.long
@pytest.mark.real_time("it measures a pause")
@pytest.mark.parametrize("times", [0, 1, 2])
def test_marked(times):
    fail(times, times)

def test_unmarked():
    fail("unmarked", 1)
"""
OUTCOMES = """
import os, warnings, pytest

@pytest.fixture(scope="session")
def server():
    yield
    open(f"stopped-{__name__}", "x").close()

def test_passes(server):
    open(f"ran-{__name__}", "x").close()
    warnings.warn("it is old")

def test_fails(server):
    print("output of", __name__)
    assert 1 + 1 == 3
"""


@pytest.fixture(autouse=True)
def plain(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    monkeypatch.delenv("REQUIRE_TOOLS", raising=False)


def run(pytester: pytest.Pytester, *words: str) -> pytest.RunResult:
    ours = ("-ptests.support.tools", "-ptests.support.second_try", "-ptests.support.forked_run")
    return pytester.runpytest_subprocess(
        "-q", "--strict-markers", "-omarkers=long", "-pxdist", "-prerunfailures", *ours, *words
    )


def test_without_tools_a_run_passes_and_its_last_line_says_what_to_install(pytester: pytest.Pytester) -> None:
    pytester.makepyfile(test_tools=TOOLS, test_whole_file=WHOLE_FILE)
    result = run(pytester, "--forks=2")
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


def test_only_a_marked_test_gets_a_second_try_and_the_run_names_it(pytester: pytest.Pytester) -> None:
    pytester.makepyfile(test_tries=TRIES)
    result = run(pytester, "--forks=1")
    assert [line.partition(" - ")[0] for line in result.outlines if line.startswith(("SECOND TRY", "FAILED"))] == [
        "SECOND TRY test_tries.py::test_marked[1]",
        "SECOND TRY test_tries.py::test_marked[2]",
        "FAILED test_tries.py::test_marked[2]",
        "FAILED test_tries.py::test_unmarked",
    ]
    result.stdout.fnmatch_lines(["SECOND TRY * - AssertionError: too late"])


def test_the_marker_needs_a_reason(pytester: pytest.Pytester) -> None:
    pytester.makepyfile("import pytest\n@pytest.mark.real_time\ndef test_marked(): ...")
    result = run(pytester)
    assert result.ret == pytest.ExitCode.USAGE_ERROR
    result.stderr.fnmatch_lines(["*test_marked: real_time has no reason*"])


def test_a_test_with_a_second_try_must_be_long(pytester: pytest.Pytester) -> None:
    pytester.makepyfile("import pytest\n@pytest.mark.real_time('it measures a pause')\ndef test_marked(): ...")
    result = run(pytester)
    assert result.ret == pytest.ExitCode.USAGE_ERROR
    result.stderr.fnmatch_lines(["*test_marked: *no second try; fix: also mark it long*"])


def test_forks_run_each_test_once_report_all_of_it_and_stop_their_fixtures(pytester: pytest.Pytester) -> None:
    pytester.makepyfile(test_a=OUTCOMES, test_b=OUTCOMES, test_c=OUTCOMES)
    result = run(pytester, "--forks=2")
    assert result.ret == pytest.ExitCode.TESTS_FAILED
    result.assert_outcomes(passed=3, failed=3, warnings=3)
    outputs = sorted(line for line in result.outlines if line.startswith("output of"))
    assert outputs == ["output of test_a", "output of test_b", "output of test_c"]
    result.stdout.fnmatch_lines(["E*assert (1 + 1) == 3", "*UserWarning: it is old"])
    assert len(list(pytester.path.glob("stopped-*"))) == 3


@pytest.mark.parametrize("exit_code", [0, 7])
def test_a_fork_that_dies_fails_the_run(pytester: pytest.Pytester, exit_code: int) -> None:
    pytester.makepyfile(f"import os\ndef test_dies(): os._exit({exit_code})\ndef test_next(): ...")
    result = run(pytester, "--forks=2")
    assert result.ret == pytest.ExitCode.TESTS_FAILED
    result.stdout.fnmatch_lines([f"*a fork has ended with code {exit_code} in *::test_dies; 2 tests have not run*"])
