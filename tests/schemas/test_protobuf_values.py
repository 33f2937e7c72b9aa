"""Protobuf messages as plain values."""

from __future__ import annotations

from datetime import UTC, datetime

import pytest
from google.protobuf.timestamp_pb2 import Timestamp

from redbroker.schemas import protobuf_values
from redbroker.schemas.protobuf_values import message_to_plain


def test_lost_nanoseconds_cause_one_warning(caplog: pytest.LogCaptureFixture) -> None:
    protobuf_values._warn_of_lost_nanoseconds.cache_clear()
    expected = datetime(1970, 1, 1, microsecond=1, tzinfo=UTC)
    assert message_to_plain(Timestamp(nanos=1_000)) == expected
    assert not caplog.messages
    for _ in range(2):
        assert message_to_plain(Timestamp(nanos=1_001)) == expected
    [warning] = caplog.messages
    assert "google.protobuf.Timestamp has nanoseconds, and is cut to microseconds" in warning
