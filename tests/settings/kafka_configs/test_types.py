"""Checks for the values of Kafka's configs."""

import pytest

from redbroker.settings.kafka_configs.types import check_address_limits


def test_limits_of_addresses_are_normalised() -> None:
    assert check_address_limits(" 10.0.0.7 : 500,, 0:0::1:20,") == "10.0.0.7:500,::1:20"


@pytest.mark.parametrize("value", ["10.0.0.7", "10.0.0.7:-1", "10.0.0.7:many", "shop:5", "10.0.0.7:5,:5"])
def test_a_malformed_limit_of_an_address_is_refused_with_an_example(value: str) -> None:
    with pytest.raises(ValueError, match="expected ADDRESS:NUMBER"):
        check_address_limits(value)
