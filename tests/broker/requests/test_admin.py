"""What the admin APIs share."""

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.broker.requests.admin import find_duplicates, format_error_message


def test_keys_that_occur_twice_are_returned() -> None:
    assert find_duplicates("abca") == {"a"}


def test_a_short_message_fits_into_every_string_field() -> None:
    assert len(format_error_message(KafkaError(ErrorCode.INVALID_CONFIG, "é" * 40_000)).encode()) < 2**15
