"""The advice for a wrong `rate`."""

import pytest

from redbroker.features.jobs.app.limits.parsing import parse_rate


@pytest.mark.parametrize(("wrong", "right"), [("0.5/s", "1/2s"), ("2.5/m", "5/2m"), ("3.0/h", "3/h")])
def test_a_rate_with_a_decimal_point_names_the_same_rate_in_whole_numbers(wrong: str, right: str) -> None:
    with pytest.raises(ValueError, match=f'Fix: rate="{right}"'):
        parse_rate(wrong)


@pytest.mark.parametrize("wrong", ["0.0/s", "0.01/d"])
def test_no_rate_is_suggested_that_would_be_refused(wrong: str) -> None:
    with pytest.raises(ValueError, match=r'or "10/5m"\.$'):
        parse_rate(wrong)
