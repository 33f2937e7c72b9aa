"""A number in JSON keeps its digits in a `Decimal`, and nothing beside it changes. `Decimal(text)` judges."""

import dataclasses
from decimal import Decimal
from typing import Annotated, Any

import msgspec
import pydantic
import pytest
from hypothesis import given
from hypothesis import strategies as st
from pydantic import BaseModel, BeforeValidator, ConfigDict, Field

from redbroker.client.serializers import make_serializer
from redbroker.features.jobs.app.values.value_codec import ValueCodec

LONG = "99999999999999.99"
type Money = Decimal


@dataclasses.dataclass
class Plain:
    price: Decimal | None
    ratio: float
    extra: Any
    note: str


@pydantic.dataclasses.dataclass
class Checked(Plain):
    pass


class Model(BaseModel):
    price: Decimal | None
    ratio: float
    extra: Any
    note: str


class Strict(Model):
    model_config = ConfigDict(strict=True)


class Deferred(Model):
    model_config = ConfigDict(defer_build=True)


class Struct(msgspec.Struct):
    price: Decimal | None
    ratio: float
    extra: Any
    note: str


class Tree(BaseModel):
    default: Money
    type: dict[str, Money] = {}
    children: list[Tree] = []


class WithInit(BaseModel):
    price: Decimal

    def __init__(self, **fields: Any) -> None:
        super().__init__(**fields)


def decode(annotation: Any, text: str) -> Any:
    return make_serializer(annotation).decode(text.encode())


@pytest.mark.parametrize("cls", [Plain, Checked, Model, Strict, Deferred, Struct])
@pytest.mark.parametrize("number", [LONG, "-12345678901234567.89", "9007199254740993e0", "1E-400", "19.90"])
def test_only_the_decimal_gets_all_digits(cls: type, number: str) -> None:
    value = decode(cls, f'{{"price": {number}, "ratio": {number}, "extra": [{number}], "note": "\\" {number}"}}')
    assert value.price == Decimal(number)
    assert repr([value.ratio, *value.extra]) == repr([float(number)] * 2)
    assert value.note == f'" {number}'
    assert decode(cls, f'{{"price": "1.10", "ratio": {number}, "extra": 1, "note": ""}}').price == Decimal("1.10")
    with pytest.raises(ValueError, match="note"):
        decode(cls, f'{{"price": {number}, "ratio": 1, "extra": 1, "note": {number}}}')


@given(st.from_regex(r"-?(0|[1-9][0-9]{0,19})(\.[0-9]{1,20})?([eE][-+]?[0-9]{1,2})?", fullmatch=True))
def test_each_number_is_exact(number: str) -> None:
    assert decode(Decimal, number) == Decimal(number)


def test_nested_decimals_are_exact() -> None:
    tree = decode(Tree, f'{{"default": 1.5, "children": [{{"default": {LONG}, "type": {{"a": {LONG}0}}}}]}}')
    assert tree == Tree(default=Decimal("1.5"), children=[Tree(default=Decimal(LONG), type={"a": Decimal(LONG)})])
    assert decode(list[int | str | Decimal], f'[1, "2", {LONG}]') == [1, "2", Decimal(LONG)]
    assert decode(list[Decimal | int | str], f'[1, "2", {LONG}]') == [1, "2", Decimal(LONG)]
    assert ValueCodec(list[Decimal]).decode_plain(f"[{LONG}]".encode()) == [Decimal(LONG)]


def test_constraints_see_all_digits() -> None:
    assert decode(Annotated[Decimal, Field(ge=Decimal(LONG))], LONG) == Decimal(LONG)
    with pytest.raises(ValueError, match="2 decimal places"):
        decode(Annotated[Decimal, Field(decimal_places=2)], "1.0000000000000000001")


def test_a_validator_that_passes_the_number_on_keeps_it_exact() -> None:
    assert decode(Annotated[Decimal, BeforeValidator(lambda number: number or 0)], LONG) == Decimal(LONG)


@pytest.mark.parametrize(
    ("annotation", "text"),
    [
        (list[Decimal], f"[{LONG}, 99999999999999.98]"),
        (Annotated[Decimal, BeforeValidator(str)], LONG),
        (WithInit, f'{{"price": {LONG}}}'),
    ],
)
def test_what_cannot_be_exact_is_refused(annotation: Any, text: str) -> None:
    with pytest.raises(ValueError, match="Fix: send it as a JSON string"):
        decode(annotation, text)


@pytest.mark.parametrize("text", [f"[{LONG}", "[1e-99999999999999999999]", "[" * 300 + LONG])
def test_bad_numbers_and_bad_json_raise_value_error(text: str) -> None:
    with pytest.raises(ValueError, match="validation error"):
        decode(list[Decimal], text)
