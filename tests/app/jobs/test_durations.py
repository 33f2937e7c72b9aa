"""Durations as texts, numbers and timedeltas."""

from __future__ import annotations

from datetime import timedelta
from typing import Any

import pytest

from redbroker.app.jobs.durations import in_ms


@pytest.mark.parametrize(
    ("duration", "ms"),
    [("250ms", 250), ("30s", 30_000), ("2m", 120_000), ("1.5h", 5_400_000), ("1d", 86_400_000), (2, 2000), (0.25, 250)],
)
def test_a_duration_in_ms(duration: Any, ms: int) -> None:
    assert in_ms("delay", duration) == ms
    assert in_ms("delay", timedelta(milliseconds=ms)) == ms


@pytest.mark.parametrize("duration", ["2 moments", "", "m", "-1s", -1, True, None, float("nan"), float("inf"), "1y"])
def test_the_error_shows_a_right_duration(duration: Any) -> None:
    with pytest.raises(ValueError, match=r'^delay = .* is wrong\. Write delay="30s"'):
        in_ms("delay", duration)


def test_a_duration_can_be_too_short() -> None:
    with pytest.raises(ValueError, match="lock = '1s' is too short: at least 5 s"):
        in_ms("lock", "1s", least_ms=5000)
