"""A run of these tests hides nothing: it names each failure, each second try, and each tool that is missing."""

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

@pytest.mark.long
@pytest.mark.flaky(reruns=1, reason="it measures a pause")
@pytest.mark.parametrize("failures", [0, 1, 2])
def test_marked(failures):
    tries[failures] += 1
    assert tries[failures] > failures, f"too late with {failures}"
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


def run_as_configured(pytester: pytest.Pytester, *words: str) -> pytest.RunResult:
    """Run pytest with the options and the conftest.py of this repository."""
    pytester.makepyprojecttoml((ROOT / "pyproject.toml").read_text())
    plugins = ("-pxdist", "-prerunfailures", "-ptimeout", "-panyio", "-ptests.conftest")
    return pytester.runpytest_subprocess(*plugins, "-m", "", *words, ".")


def test_a_run_names_each_second_try_and_its_error(pytester: pytest.Pytester) -> None:
    pytester.makepyfile(test_tries=TRIES)
    result = run_as_configured(pytester, "-n1")
    assert {line.partition(" - ")[0] for line in result.outlines if line.startswith(("RERUN", "FAILED"))} == {
        "RERUN test_tries.py::test_marked[1]",
        "RERUN test_tries.py::test_marked[2]",
        "FAILED test_tries.py::test_marked[2]",
    }
    result.stdout.fnmatch_lines(["*AssertionError: too late with 1"])


def test_a_process_that_dies_fails_the_run_once(pytester: pytest.Pytester) -> None:
    pytester.makepyfile("import os\ndef test_dies(): os._exit(0)")
    result = run_as_configured(pytester, "-n1")
    assert result.ret == pytest.ExitCode.TESTS_FAILED
    result.assert_outcomes(failed=1)


@pytest.mark.parametrize(
    ("markers", "fix"),
    [
        ("mark.flaky(reruns=1, reason='a pause')", "also mark it long"),
        ("mark.long, mark.flaky(reruns=1)", "write flaky"),
        ("mark.long, mark.flaky(reruns=9, reason='a pause')", "write flaky"),
    ],
)
def test_a_marker_that_weakens_a_run_is_rejected(pytester: pytest.Pytester, markers: str, fix: str) -> None:
    source = f"from pytest import mark\npytestmark = [{markers}]\ndef test_marked(): ..."
    pytester.makepyfile(**{"tests/engine/log/test_marked": source})
    result = run_as_configured(pytester, "-n1")
    assert result.ret != 0
    assert f"fix: {fix}" in result.stdout.str() + result.stderr.str()
