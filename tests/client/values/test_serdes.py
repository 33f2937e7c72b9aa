"""A whole column is encoded exactly as its single values are, and fails as they do."""

from collections.abc import Callable
from datetime import date
from typing import Any

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from redbroker.client.serializers import STR
from redbroker.client.values.serdes import TEXT, Serde
from redbroker.features.streams.app.undeclared_topics import undeclared_serdes
from redbroker.features.streams.state.values.own_types import Types
from redbroker.features.streams.state.values.shapes import add_json_fallback

TYPES = Types()
UNDECLARED_KEY, UNDECLARED_VALUE = undeclared_serdes(TYPES.value)
SERDES = {
    "str": STR,
    "text": TEXT,
    "key": TYPES.key,
    "key for others": TYPES.key.adapt_for_other_apps(),
    "undeclared key": UNDECLARED_KEY,
    "undeclared value": add_json_fallback(UNDECLARED_VALUE),
}
SCALARS = st.none() | st.booleans() | st.integers() | st.floats() | st.text(max_size=3) | st.dates()
OBJECTS = st.dictionaries(st.sampled_from(["a", "null"]), SCALARS | st.tuples(SCALARS))
COLUMNS = st.lists(st.text(max_size=3)) | st.lists(OBJECTS, max_size=3) | st.lists(SCALARS | OBJECTS, max_size=3)


def get_outcome(function: Callable[[], Any]) -> Any:
    """Return what a function returns, or the type and the message of its error."""
    try:
        return function()
    except (TypeError, ValueError) as error:
        return type(error), str(error)


@pytest.mark.slow
@pytest.mark.parametrize("serde", SERDES.values(), ids=SERDES)
@settings(max_examples=30)
@given(column=COLUMNS)
@example(column=["a", None, b"b"])
@example(column=["a", "\ud800"])
@example(column=[{"a": 1}, {"a": None}])
@example(column=[{"a": 1}, {"a": float("nan")}])
@example(column=[1, 2**70])
@example(column=[{"a": date(2026, 1, 1)}])
def test_a_column_is_encoded_as_its_values(serde: Serde, column: list[Any]) -> None:
    expected = get_outcome(lambda: [serde.encode(value) for value in column])
    assert get_outcome(lambda: serde.encode_all(column)) == expected


@pytest.mark.parametrize("number", [0, 7, -7, 2**63 - 1, 2**63, -(2**63), 10**30, True, 7.0])
def test_a_number_in_state_is_stored_as_any_other_result(number: Any) -> None:
    data = TYPES.state.encode(number)
    assert data == TYPES.value.encode(number)
    assert repr(TYPES.state.decode(data)) == repr(number)
