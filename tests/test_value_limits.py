"""JSON with too many items is undecodable. What is in its strings does not count."""

from __future__ import annotations

import json
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from redbroker import value_limits
from redbroker.client.serializers import serializer_for
from redbroker.streams.any_value import ANY


@pytest.mark.parametrize("serde", [serializer_for(list), serializer_for(list[dict[str, int]]), ANY])
def test_each_decoder_has_the_limit(serde: Any) -> None:
    with pytest.raises(ValueError, match="more than 2,000,000 fields and elements"):
        serde.decode(b"[" + b"{}," * 1_000_000 + b"{}]")


@settings(max_examples=60, deadline=None)
@given(st.lists(st.text('\\",[{a'), min_size=1, max_size=9))
def test_only_items_count(texts: list[str]) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(value_limits, "ITEMS_MAX", len(texts))
        value_limits.check_json(json.dumps(texts).encode())
        with pytest.raises(ValueError, match="fields and elements"):
            value_limits.check_json(json.dumps([*texts, 1]).encode())
