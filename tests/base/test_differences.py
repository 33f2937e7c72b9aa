"""`difference` compares the data of two values, also where `==` would compare something else."""

import dataclasses
import math
from datetime import UTC, datetime, timedelta, timezone
from typing import Any
from zoneinfo import ZoneInfo

import pytest
from pydantic import BaseModel, Field, PrivateAttr, SecretStr

from redbroker.base.differences import describe_difference


@dataclasses.dataclass(eq=False)
class Point:
    """Has no `__eq__`, so `==` compares identity."""

    x: float


class Plain:
    """Has no `__eq__` either."""

    def __init__(self, x: int) -> None:
        self.x = x


class Array:
    """Compares element by element, as numpy does."""

    def __eq__(self, _: object) -> Any:
        return self

    def __bool__(self) -> bool:
        raise ValueError("The truth value of an array is ambiguous.")


class Account(BaseModel):
    """Has a field that is not encoded."""

    name: str
    local: int = Field(0, exclude=True)
    password: SecretStr = SecretStr("")
    _cached: int = PrivateAttr(0)


def account(cached: int, **fields: Any) -> Account:
    """An account with a private attribute."""
    account = Account(name="ann", **fields)
    account._cached = cached
    return account


HOUR_THAT_REPEATS = datetime(2026, 10, 25, 2, 30, tzinfo=ZoneInfo("Europe/Berlin"))


@pytest.mark.parametrize(
    ("sent", "read"),
    [
        (1, 1.0),
        ({"a": [1]}, {"a": [1]}),
        (math.nan, math.nan),
        ([Point(1)], [Point(1.0)]),
        (Plain(1), Plain(1)),
        (Array(), Array()),
        (account(7, local=1), account(8)),
        (HOUR_THAT_REPEATS, HOUR_THAT_REPEATS.replace(tzinfo=timezone(timedelta(hours=2)))),
    ],
)
def test_values_with_the_same_data_do_not_differ(sent: Any, read: Any) -> None:
    assert describe_difference(sent, read) is None


@pytest.mark.parametrize(
    ("sent", "read", "message"),
    [
        (math.nan, None, "it is nan and would be read as null"),
        ({"a": [1, (2,)]}, {"a": [1, [2]]}, "a.1 is of type tuple and would be read as list"),
        ({1: 2}, {"1": 2}, "it would be read with other keys"),
        ({"a": [1, 2]}, {"a": [1]}, "a would be read with other items"),
        ([Point(1)], [Point(2)], "0.x is of type int and would be read as another value"),
        (Plain(1), Plain(2), "x is of type int and would be read as another value"),
        (
            account(0, password="x"),
            account(0, password="*"),
            "password is of type SecretStr and would be read as another value",
        ),
        (
            HOUR_THAT_REPEATS,
            HOUR_THAT_REPEATS.replace(tzinfo=UTC),
            "it is of type datetime and would be read as another value",
        ),
    ],
)
def test_a_difference_names_the_part_but_not_its_value(sent: Any, read: Any, message: str) -> None:
    assert describe_difference(sent, read) == message
