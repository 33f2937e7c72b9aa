"""Protobuf messages as plain values."""

from collections import deque
from datetime import UTC, datetime
from decimal import Decimal
from typing import Any

import pytest
from google.protobuf.struct_pb2 import ListValue, Struct
from google.protobuf.timestamp_pb2 import Timestamp
from google.protobuf.wrappers_pb2 import FloatValue

from redbroker import Protobuf, SerializationError
from redbroker.features.schemas import protobuf_values
from redbroker.features.schemas.protobuf_values import build_message, message_to_plain
from tests.support.schemas import orders_with


def test_lost_nanoseconds_cause_one_warning(caplog: pytest.LogCaptureFixture) -> None:
    protobuf_values.reminders.clear()
    expected = datetime(1970, 1, 1, microsecond=1, tzinfo=UTC)
    assert message_to_plain(Timestamp(nanos=1_000)) == expected
    assert not caplog.messages
    for _ in range(2):
        assert message_to_plain(Timestamp(nanos=1_001)) == expected
    [warning] = caplog.messages
    assert "google.protobuf.Timestamp has nanoseconds, and is cut to microseconds" in warning


@pytest.mark.parametrize(
    ("message_class", "value", "content"),
    [
        (ListValue, range(2), [0, 1]),
        (ListValue, deque([(1, 2)]), [[1, 2]]),
        (Struct, {"fields": None}, {"fields": None}),
        (Struct, {"fields": []}, {"fields": []}),
        (Struct, {"inner": Struct()}, {"inner": {}}),
        (Struct, {"fields": {}}, {}),
    ],
)
def test_a_value_without_the_form_of_a_struct_or_list_is_its_content(
    message_class: Any, value: Any, content: Any
) -> None:
    message = build_message(message_class.DESCRIPTOR, value)
    assert message_to_plain(message, plain_structs=True) == content


async def test_a_decimal_that_is_too_large_for_a_float_is_not_sent() -> None:
    async with orders_with(dict, Protobuf(FloatValue)) as (orders, _):
        with pytest.raises(SerializationError, match="too large for a float"):
            await orders.send({"value": Decimal("1e300")})
