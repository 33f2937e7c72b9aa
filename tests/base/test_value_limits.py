"""JSON with too many items is undecodable. What is in its strings does not count."""

import json
from random import Random
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from redbroker.base import value_limits
from redbroker.client.serializers import make_serializer
from redbroker.client.values.any_value import ANY
from tests.support.repetitions import quick_examples


@pytest.mark.parametrize("serde", [make_serializer(list), make_serializer(list[dict[str, int]]), ANY])
def test_each_decoder_has_the_limit(serde: Any) -> None:
    with pytest.raises(ValueError, match="more than 2,000,000 fields and elements"):
        serde.decode(b"[" + b"{}," * 1_000_000 + b"{}]")


@quick_examples(12)
@settings(max_examples=60, deadline=None)
@given(st.lists(st.text('\\",[{a'), min_size=1, max_size=9))
def test_only_items_count(texts: list[str]) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(value_limits, "ITEMS_MAX", len(texts))
        patch.setattr(value_limits, "ITEMS_PER_BYTE", 0)
        value_limits.check_json(json.dumps(texts).encode())
        with pytest.raises(ValueError, match="fields and elements"):
            value_limits.check_json(json.dumps([*texts, 1]).encode())


def test_a_value_that_is_large_when_compressed_may_have_more(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(value_limits, "ITEMS_MAX", 1_000)
    numbers = Random(1).choices(range(10), k=20_000)
    encode, decode = make_serializer(list[int])
    assert decode(encode(numbers)) == numbers
    with pytest.raises(ValueError, match="more than 8 for each compressed byte"):
        encode(sorted(numbers))
