"""The counts of deliveries in the metadata of a commit."""

import re

import pytest
from hypothesis import given
from hypothesis import strategies as st

from redbroker.app.handlers.commit.deliveries import format_metadata, parse_metadata
from redbroker.client.types import OffsetAndMetadata


@given(st.integers(0, 10**12), st.dictionaries(st.integers(0, 1_000), st.integers(1, 9)), st.booleans())
def test_metadata_contains_up_to_250_deliveries(offset: int, distances: dict[int, int], closing: bool) -> None:
    deliveries = {offset + distance: times for distance, times in distances.items()}
    text = format_metadata(offset, deliveries, closing=closing)
    assert len(text) < 4_096
    assert parse_metadata(OffsetAndMetadata(offset, text)) == (not closing, dict(sorted(deliveries.items())[:250]))


@given(st.text() | st.just("open sesame") | st.just("1:2:3"))
def test_metadata_of_other_clients_is_ignored(text: str) -> None:
    ours = re.fullmatch(r"open|(open )?[0-9]+:[0-9]+( [0-9]+:[0-9]+)*", text)
    assert ours or parse_metadata(OffsetAndMetadata(5, text)) == (False, {})


@pytest.mark.parametrize("metadata", ["open x:1", "open 1:x", "open ²:1", "open 1:²"])
def test_a_delivery_has_only_ascii_digits(metadata: str) -> None:
    assert parse_metadata(OffsetAndMetadata(5, metadata)) == (False, {})
