"""Parameters for tests that run once in CI, and more often or with more work in `make test-long`.

@pytest.mark.parametrize("storage", ["valkey", *in_long("cluster", "quorum")])
@pytest.mark.parametrize("seed", seeds(quick=3, total=30))
@pytest.mark.parametrize("examples", quick_and_long(20, 200))
@quick_examples(20)
"""

import inspect
from collections.abc import Callable
from typing import Any

import hypothesis
import pytest

seed_offset = 0
"""What `--seed` adds to the seeds of long cases."""


def in_long(*cases: Any) -> list[Any]:
    """Mark cases as `long`. A tuple has one value for each argument of the test."""
    marked = []
    for case in cases:
        values = case if isinstance(case, tuple) else (case,)
        marked.append(pytest.param(*values, marks=pytest.mark.long))
    return marked


def in_real_time(why: str, *values: Any) -> Any:
    """Return one `long` case with a limit of wall time that a busy machine can exceed. It gets a second try."""
    return pytest.param(*values, marks=[pytest.mark.long, pytest.mark.flaky(reruns=1, reason=why)])


def seeds(*, quick: int, total: int) -> list[Any]:
    """Return the seeds below `total`. All but the first `quick` ones are `long`."""
    return [*range(quick), *in_long(*long_seeds(quick, total))]


def long_seeds(first: int, end: int) -> range:
    """Return seeds for long cases. In `make search-faults`, these are as many new ones."""
    return range(seed_offset + first, seed_offset + end)


def quick_and_long(quick_amount: Any, long_amount: Any) -> list[Any]:
    """Return two cases of one argument that says how much a test does, such as its examples, records or seconds."""
    return [
        pytest.param(quick_amount, id="quick"),
        pytest.param(long_amount, id="long", marks=pytest.mark.long),
    ]


def quick_examples(count: int) -> Callable[[Any], Any]:
    """Split a synchronous test with `@given`: the quick case draws `count` examples, and the `long` case draws all.

    Write it above the decorators of Hypothesis. Both cases run each `@example`.
    """

    def decorate(test: Any) -> Any:
        # Hypothesis has no public way to run one test with two settings.
        long_settings = test._hypothesis_internal_use_settings
        quick_settings = hypothesis.settings(long_settings, max_examples=count)

        def run(*, drawing: hypothesis.settings, **arguments: Any) -> None:
            test._hypothesis_internal_use_settings = drawing
            test(**arguments)

        parameters = list(inspect.signature(test).parameters.values())
        parameters.append(inspect.Parameter("drawing", inspect.Parameter.KEYWORD_ONLY))
        run.__signature__ = inspect.Signature(parameters)
        run.pytestmark = getattr(test, "pytestmark", [])
        return pytest.mark.parametrize("drawing", quick_and_long(quick_settings, long_settings))(run)

    return decorate
