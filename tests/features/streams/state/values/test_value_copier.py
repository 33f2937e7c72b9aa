"""What is copied for a branch, and what is shared."""

import threading
from collections import defaultdict, deque
from collections.abc import Callable
from dataclasses import dataclass
from http import HTTPStatus
from typing import Any
from uuid import UUID

import pytest
from pydantic import BaseModel

from redbroker import WindowedKey
from redbroker.features.streams.state.values.value_copier import copy_data


@dataclass(frozen=True, slots=True)
class Frozen:
    item: Any


class Model(BaseModel, extra="allow"):
    item: Any = None

    def __hash__(self) -> int:
        return 0


@pytest.mark.parametrize(
    "wrap",
    [
        lambda item: {"a": [item]},
        lambda item: defaultdict(list, a=item),
        lambda item: WindowedKey(item, 0, 1),
        lambda item: Model(item=item),
        lambda item: Model(extra=item),
        Frozen,
    ],
)
def test_data_are_copied_around_objects_with_an_identity(wrap: Callable[[Any], Any]) -> None:
    shared = [object(), threading.Lock()]
    numbers = {1}
    value = wrap([numbers, *shared])
    copied = copy_data(value)
    numbers.add(2)
    assert type(copied) is type(value)
    assert copied == wrap([{1}, *shared])


def test_what_cannot_change_or_cannot_be_copied_is_shared() -> None:
    cycle: list[Any] = []
    cycle += Frozen(cycle), cycle
    for value in (Frozen(1), WindowedKey("a", 0, 1), UUID(int=1), HTTPStatus.OK, deque([threading.Lock()]), cycle):
        assert copy_data(value) is value
