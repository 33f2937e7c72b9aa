"""The messages of errors in responses."""

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.broker.error_messages import format_error_message


def test_a_short_message_fits_into_every_string_field() -> None:
    assert len(format_error_message(KafkaError(ErrorCode.INVALID_CONFIG, "é" * 40_000)).encode()) < 2**15
