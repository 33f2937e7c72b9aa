"""Draws annotations together with values that fit them."""

import dataclasses
import enum
import functools
import operator
from collections.abc import Mapping, Sequence
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from pathlib import Path
from typing import Any, Literal, NamedTuple, TypedDict
from uuid import UUID

from hypothesis import strategies as st
from pydantic import BaseModel


class Size(enum.Enum):
    SMALL = "s"
    LARGE = 1


@dataclasses.dataclass
class Box:
    content: Any


@dataclasses.dataclass
class Bag:
    """In JSON, it looks like a `Box`."""

    content: Any


class Upload(BaseModel):
    content: bytes
    boxes: list[Box | Bag]


class Row(TypedDict):
    content: str | UUID


class Kind(NamedTuple):
    """An annotation, and the values that fit it."""

    annotation: Any
    values: st.SearchStrategy[Any]


LOOKALIKES = ["s", "1", "1.5", "NaN", "2026-05-01", "12:00:00", "P1D", str(UUID(int=1)), "$uuid", "$dict", "content"]
STRINGS = st.text(max_size=3) | st.sampled_from(LOOKALIKES)
ZONES = st.sampled_from([None, UTC, timezone(timedelta(hours=5, minutes=30))])
KEYS = [
    Kind(str, STRINGS),
    Kind(int, st.integers()),
    Kind(bool, st.booleans()),
    Kind(type(None), st.none()),
    Kind(bytes, st.binary(max_size=4) | STRINGS.map(str.encode)),
    Kind(UUID, st.uuids()),
    Kind(date, st.dates()),
    Kind(datetime, st.datetimes(datetime(2, 1, 1), datetime(9998, 1, 1), timezones=ZONES)),
    Kind(time, st.times(timezones=ZONES)),
    Kind(timedelta, st.timedeltas()),
    Kind(Decimal, st.decimals(allow_nan=False, allow_infinity=False)),
    Kind(Path, st.sampled_from(LOOKALIKES).map(Path)),
]
ANY_KEY = st.one_of([kind.values for kind in KEYS])
ANYTHING = st.recursive(
    ANY_KEY | st.floats() | st.sets(ANY_KEY, max_size=2),
    lambda inner: st.one_of(
        st.lists(inner, max_size=2),
        st.tuples(inner, inner),
        st.dictionaries(STRINGS, inner, max_size=2),
        st.dictionaries(ANY_KEY | st.tuples(ANY_KEY), inner, max_size=2),
    ),
    max_leaves=4,
)
BOXES = st.builds(Box, ANYTHING)
BAGS = st.builds(Bag, ANYTHING)
HASHABLE = [*KEYS, Kind(Size, st.sampled_from(Size)), Kind(Literal["s", "t"], st.just("s"))]
OTHERS = [
    Kind(float, st.floats()),
    Kind(Any, ANYTHING),
    Kind(dict, st.dictionaries(STRINGS, ANYTHING, max_size=2)),
    Kind(list, st.lists(ANYTHING, max_size=2)),
    Kind(Box, BOXES),
    Kind(Bag, BAGS),
    Kind(Upload, st.builds(Upload, content=st.binary(max_size=3), boxes=st.lists(BOXES | BAGS, max_size=2))),
    Kind(Row, st.fixed_dictionaries({"content": STRINGS | st.uuids()})),
]


def unite(kinds: list[Kind]) -> Kind:
    annotation = functools.reduce(operator.or_, [kind.annotation for kind in kinds])
    return Kind(annotation, st.one_of([kind.values for kind in kinds]))


@st.composite
def draw_kind(draw: st.DrawFn, depth: int) -> Kind:
    shape = draw(st.sampled_from(["leaf", "union", "container"])) if depth else "leaf"
    if shape == "leaf":
        return draw(st.sampled_from(HASHABLE + OTHERS))
    if shape == "union":
        return unite(draw(st.lists(draw_kind(depth - 1), min_size=2, max_size=3)))
    key, keys = unite(draw(st.lists(st.sampled_from(HASHABLE), min_size=1, max_size=2)))
    item, items = draw(draw_kind(depth - 1))
    lists = st.lists(items, max_size=2)
    containers = [
        Kind(list[item], lists),
        Kind(tuple[item, ...], lists.map(tuple)),
        Kind(tuple[key, item], st.tuples(keys, items)),
        Kind(Sequence[item], lists | lists.map(tuple)),
        Kind(set[key], st.sets(keys, max_size=2)),
        Kind(frozenset[key], st.frozensets(keys, max_size=2)),
        Kind(dict[key, item], st.dictionaries(keys, items, max_size=2)),
        Kind(Mapping[str, item], st.dictionaries(STRINGS, items, max_size=2)),
    ]
    return draw(st.sampled_from(containers))


ANNOTATED_VALUES = draw_kind(3).flatmap(lambda kind: st.tuples(st.just(kind.annotation), kind.values))


def is_same(sent: Any, read: Any) -> bool:
    """Return whether two values are equal, where NaN is equal to NaN."""
    if sent == read:
        return True
    if type(sent) is not type(read):
        return False
    if isinstance(sent, Box | Bag | Upload):
        return is_same(vars(sent), vars(read))
    if isinstance(sent, dict):
        return sent.keys() == read.keys() and all(is_same(sent[key], read[key]) for key in sent)
    if isinstance(sent, list | tuple):
        return len(sent) == len(read) and all(map(is_same, sent, read))
    return sent != sent and read != read
