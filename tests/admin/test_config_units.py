"""Times and sizes with units."""

import pytest

from redbroker.admin.config_units import parse_duration_flag, parse_size_flag
from redbroker.base.errors import UsageError
from redbroker.settings.kafka_configs.values import without_units


def test_programs_find_the_function_where_it_was() -> None:
    assert without_units({"retention.ms": "7\u00a0d"}) == {"retention.ms": "604800000"}


def test_amounts_may_have_fractions() -> None:
    assert parse_size_flag("1.5GB", "--per-day") == 1_500_000_000
    assert parse_duration_flag("0.5 h", "--local") == 1_800_000


@pytest.mark.parametrize("text", ["", "50", "0GB", "-1GB", "7d", "GB", "1e3GB", "٣GB"])
def test_other_texts_are_rejected(text: str) -> None:
    with pytest.raises(UsageError, match="--per-day takes a number above 0 with a unit"):
        parse_size_flag(text, "--per-day")
