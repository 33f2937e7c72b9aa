"""Parameters for tests that run once in `make test`, and more often or with more work in `pytest -m long`.

@pytest.mark.parametrize("storage", ["valkey", *in_long("cluster", "quorum")])
@pytest.mark.parametrize("seed", seeds(quick=3, total=30))
@pytest.mark.parametrize("examples", quick_and_long(20, 200))
"""

from __future__ import annotations

from typing import Any

import pytest


def in_long(*cases: Any) -> list[Any]:
    """Mark cases as `long`. A tuple has one value for each argument of the test."""
    marked = []
    for case in cases:
        values = case if isinstance(case, tuple) else (case,)
        marked.append(pytest.param(*values, marks=pytest.mark.long))
    return marked


def seeds(*, quick: int, total: int) -> list[Any]:
    """Return the seeds below `total`. All but the first `quick` ones are `long`."""
    return [*range(quick), *in_long(*range(quick, total))]


def quick_and_long(quick_amount: Any, long_amount: Any) -> list[Any]:
    """Return two cases of one argument that says how much a test does, such as its examples, records or seconds."""
    return [
        pytest.param(quick_amount, id="quick"),
        pytest.param(long_amount, id="long", marks=pytest.mark.long),
    ]
