"""A plugin of pytest that varies a run: `--sample N` takes some cases of each test, and `--seed N` draws new ones."""

import shlex
from collections import defaultdict
from collections.abc import Iterator
from random import Random

import pytest

from tests.support import repetitions

SEED_ARGUMENTS = ("seed", "seeds")
"""One seed is as good as another, so a sample need not have each of them."""


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--sample", type=int, help="of each test, run a few cases that have each value; N chooses them")
    parser.addoption("--seed", type=int, help="let the long cases, jitter and Hypothesis draw from this seed")


@pytest.hookimpl(tryfirst=True)  # before Hypothesis reads its option
def pytest_configure(config: pytest.Config) -> None:
    if config.option.seed is not None:
        repetitions.seed_offset = config.option.seed
        config.option.hypothesis_seed = str(config.option.seed)


@pytest.hookimpl(wrapper=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> Iterator[None]:
    """Take the sample from the cases that all other options have left."""
    yield
    if config.option.sample is None:
        return
    cases_by_test = defaultdict(list)
    for item in items:
        name_without_case = item.nodeid.partition("[")[0]
        cases_by_test[name_without_case].append(item)
    sample = set()
    for name, cases in cases_by_test.items():
        sample.update(draw_sample(cases, Random(f"{config.option.sample} {name}")))
    config.hook.pytest_deselected(items=[item for item in items if item not in sample])
    items[:] = [item for item in items if item in sample]


def draw_sample(cases: list[pytest.Item], random: Random) -> list[pytest.Item]:
    """Return at least one case of a test, and as few as it takes to have each value of each argument."""
    values = {case: list_values(case) for case in random.sample(cases, len(cases))}
    missing = set().union(*values.values())
    sample = []
    while missing or not sample:
        best_case = max(values, key=lambda case: len(values[case] & missing))
        sample.append(best_case)
        missing -= values[best_case]
    return sample


def list_values(case: pytest.Item) -> set[str]:
    """Return a string for each argument of a case.

    A value counts once for each server that tests share. Otherwise a client might meet only Apache Kafka.
    """
    call = getattr(case, "callspec", None)
    if call is None:
        return set()
    servers = [value for name, value in call.params.items() if call._arg2scope[name].value != "function"]
    return {f"{servers} {name}={value!r}" for name, value in call.params.items() if name not in SEED_ARGUMENTS}


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter, config: pytest.Config) -> None:
    """Print the command that repeats each failure, because its case exists only with this seed."""
    if config.option.seed is None:
        return
    for report in [*terminalreporter.stats.get("failed", []), *terminalreporter.stats.get("error", [])]:
        words = [".venv/bin/pytest", "-m", "", f"--seed={config.option.seed}", report.nodeid]
        terminalreporter.write_line(f"repeat it: {shlex.join(words)}")
