"""Tuples, enums and UUIDs come back from the state, and all other readers get the same JSON as without them."""

import enum
import json
from datetime import date
from typing import Any
from uuid import UUID

import pytest
from hypothesis import given
from hypothesis import strategies as st

from redbroker import RedBroker, tumbling
from redbroker.app.values.encoding import cached_serializer
from redbroker.client.values.serdes import JSON
from redbroker.features.streams.state.values.own_types import Types
from tests.support.repetitions import quick_examples


class Genre(enum.Enum):
    JAZZ = "jazz"


class Level(enum.IntEnum):
    HIGH = 2


def values(*more: Any) -> st.SearchStrategy[Any]:
    return st.recursive(
        st.sampled_from([None, 40, 1 << 70, "(", "] \t", 1.5, True, Genre.JAZZ, Level.HIGH, UUID(int=5), *more]),
        lambda inner: st.lists(inner) | st.lists(inner).map(tuple) | st.dictionaries(st.sampled_from("abc"), inner),
        max_leaves=8,
    )


TYPES = Types(cached_serializer)
TYPES.register_value_functions(lambda: (Genre, Level))


@quick_examples(20)
@given(values(date(2026, 1, 1), frozenset([1])))
def test_a_value_comes_back_with_all_its_types(value: Any) -> None:
    assert repr(TYPES.state.decode(TYPES.state.encode(value))) == repr(value)


@quick_examples(20)
@given(values().filter(lambda value: value is not None))
def test_other_readers_get_plain_json(value: Any) -> None:
    plain = JSON.encode(value) or b""
    assert json.loads(TYPES.state.encode(value) or b"") == json.loads(plain)
    assert TYPES.state.adapt_for_other_apps().encode(value) == plain


def test_an_enum_that_cannot_come_back_is_logged(caplog: pytest.LogCaptureFixture) -> None:
    other = Types(cached_serializer)
    other.register_value_functions(len)
    assert other.state.decode(TYPES.state.encode([Genre.JAZZ])) == ["jazz"]
    assert other.state.encode(Level.HIGH) == b"2"
    assert "A stored Genre is read as its value" in caplog.text
    assert "Level is stored as its value" in caplog.text


async def test_only_state_keeps_a_uuid_so_keys_stay_plain_json(app: RedBroker) -> None:
    def once(value: Any, ctx: Any) -> None:
        if UUID(int=5) not in (ctx.state or []):
            ctx.state = [UUID(int=5)]
            ctx.forward((UUID(int=5),))

    found: list[Any] = []
    app.stream("in", partitions=1).process(once).repartition().peek(found.append)
    async with app.test() as t:
        for _ in range(2):
            await t.send("in", "a", key="k")
    assert found == [(str(UUID(int=5)),)]


async def test_topics_get_stored_tuples_as_lists(app: RedBroker) -> None:
    app.topic("lists", value=list)
    windows = app.stream("in", partitions=1).group_by_key().windowed_by(tumbling("1s", grace="0s")).final()
    pairs = windows.aggregate(tuple, lambda value, before: (*before, (value, 1)))
    pairs.to("lists")
    pairs.to("any")
    pairs.map(lambda found: ("a", 1) in found).to("found")
    async with app.test() as t:
        for ms in (0, 5000):
            await t.send("in", "a", key="k", timestamp_ms=ms)
        assert [await t.sent(each) for each in ("lists", "any", "found")] == [[[["a", 1]]], [b'[["a",1]]'], [b"true"]]
