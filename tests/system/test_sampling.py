"""A sample has each value of each argument, and `--seed` gives the long cases new seeds."""

import itertools
import re
import shlex

import pytest

from tests.support.programs import ROOT

pytestmark = pytest.mark.slow


COMBINATIONS = """
import pytest

@pytest.fixture(scope="module", params=["worker", "kafka"])
def server(request): ...

@pytest.mark.parametrize("seed", range(20))
@pytest.mark.parametrize("login", "vwxyz")
@pytest.mark.parametrize("client", "abc")
def test_combined(server, client, login, seed): ...

@pytest.mark.parametrize("seed", [*range(30), pytest.param(30, marks=pytest.mark.long)])
def test_drawn(seed): ...

def test_single(): ...
"""
DRAWN = """
import pytest
from tests.support.repetitions import seeds

@pytest.mark.parametrize("seed", seeds(quick=1, total=3))
def test_drawn(seed):
    assert seed != 7002
"""


def run(pytester: pytest.Pytester, *words: str) -> str:
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PYTHONPATH", str(ROOT))
        patch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
        return pytester.runpytest_subprocess("-q", "-omarkers=long", "-ptests.runs.sampling", *words).stdout.str()


def collect(pytester: pytest.Pytester, *words: str) -> list[str]:
    return re.findall(r"::(.*)", run(pytester, "--collect-only", *words))


def test_a_sample_has_each_value_at_each_server_and_depends_on_its_number(pytester: pytest.Pytester) -> None:
    pytester.makepyfile(COMBINATIONS)
    sample = collect(pytester, "--sample=1")
    assert [name.partition("[")[0] for name in sample] == [*["test_combined"] * 10, "test_drawn", "test_single"]
    for server, value in itertools.product(["worker", "kafka"], "abcvwxyz"):
        assert any(server in name and f"-{value}-" in name for name in sample)
    assert collect(pytester, "--sample=1") == sample != collect(pytester, "--sample=2")
    assert collect(pytester, "--sample=1", "-m", "long") == ["test_drawn[30]"]


def test_a_new_seed_changes_the_long_cases_and_a_failure_can_be_repeated(pytester: pytest.Pytester) -> None:
    pytester.makepyfile(DRAWN)
    assert collect(pytester, "--seed=7000") == ["test_drawn[0]", "test_drawn[7001]", "test_drawn[7002]"]
    [command] = re.findall("repeat it: (.*)", run(pytester, "--seed=7000"))
    assert "\n1 failed in " in run(pytester, *shlex.split(command)[1:])
