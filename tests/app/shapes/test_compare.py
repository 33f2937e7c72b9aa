"""The verdicts on changes that teams really make, each with its twin."""

import dataclasses
import time
from collections.abc import Sequence
from datetime import datetime
from enum import Enum
from typing import Annotated, Any, Literal

import msgspec
import pytest
from pydantic import (
    AfterValidator,
    AliasChoices,
    AliasPath,
    BaseModel,
    BeforeValidator,
    ConfigDict,
    Field,
    HttpUrl,
    PlainSerializer,
    computed_field,
    create_model,
    field_validator,
)

from redbroker.app.shapes.compare import compare
from redbroker.app.shapes.describe import describe_read, describe_written
from tests.app.shapes.referee import compare_types, judge


def model(class_name: str = "Placed", /, extra: Any = "ignore", **fields: Any) -> Any:
    definitions = {name: field if isinstance(field, tuple) else (field, ...) for name, field in fields.items()}
    return create_model(class_name, __config__=ConfigDict(extra=extra), **definitions)


def summarize(sender: Any, reader: Any) -> list[str]:
    comparison, _ = judge(sender, reader, [])
    return [f"{finding.kind}: {finding.path} {finding.sentence}" for finding in comparison.findings]


@pytest.fixture(params=["dataclass", "pydantic", "msgspec"])
def make(request: pytest.FixtureRequest) -> Any:
    def make_class(**fields: Any) -> Any:
        if request.param == "pydantic":
            return model(**fields)
        items = [(name, *field) if isinstance(field, tuple) else (name, field) for name, field in fields.items()]
        return (msgspec.defstruct if request.param == "msgspec" else dataclasses.make_dataclass)("Placed", items)

    return make_class


def test_a_renamed_field_breaks_and_a_new_or_unread_one_is_safe(make: Any) -> None:
    assert summarize(make(amount=int), make(cents=int)) == ["missing: Placed.cents is missing"]
    assert summarize(make(cents=int, note=str), make(cents=int)) == []


def test_a_field_with_a_default_breaks_only_if_it_was_sent_so_far(make: Any) -> None:
    sender = make(id=int)
    reader = make(id=int, cents=(int, 0))
    [finding] = compare_types(sender, reader, earlier=[reader]).findings
    assert (finding.kind, finding.path, finding.example) == ("takes_default", "Placed.cents", {"id": 1})
    assert compare_types(sender, reader, earlier=[sender]).verdict == "safe"
    assert compare_types(sender, reader, earlier=[dict]).verdict == "unknown"


def test_a_new_value_of_an_enum_breaks_and_a_removed_one_is_safe(make: Any) -> None:
    old = make(state=Enum("State", {"OPEN": "open"}))
    new = make(state=Enum("State", {"OPEN": "open", "HELD": "held"}))
    assert summarize(new, old) == ['rejected: Placed.state can be "held", which the reader rejects']
    assert summarize(old, new) == []


def test_each_step_of_the_recipe_for_a_rename_is_safe() -> None:
    both_names = (int, Field(validation_alias=AliasChoices("cents", "amount")))
    for reader in (model(cents=both_names), model(amount=both_names)):
        for sender in (model(cents=int), model(cents=both_names), model(amount=both_names), model(amount=int)):
            comparison, decoded_count = judge(sender, reader, [sender.model_validate({"cents": 1, "amount": 1})])
            assert (comparison.verdict, decoded_count) == ("safe", 1)
    assert summarize(model(amount=both_names), model(cents=int)) == ["missing: Placed.cents is missing"]


def test_an_alias_that_the_sender_cannot_read_is_not_written() -> None:
    sender = model(cents=(int, Field(serialization_alias="amount")))
    assert judge(sender, model(cents=int), [sender(cents=1)])[1] == 1
    assert summarize(sender, model(amount=int)) == ["missing: Placed.amount is missing"]


def test_the_members_of_a_union_are_paired_by_their_tags() -> None:
    placed = model(type=(Literal["placed"], "placed"), id=int)
    paid = model("Paid", type=(Literal["paid"], "paid"), id=int)
    held = model("Held", type=(Literal["held"], "held"), id=int)
    changed = model("Paid", type=(Literal["paid"], "paid"), key=int)
    assert summarize(placed | paid | None, held | paid | placed) == []
    assert summarize(placed | held, placed | paid) == ['rejected: Held.type can be "held", which the reader rejects']
    assert summarize(placed | changed, placed | paid) == ["missing: Paid.id is missing"]
    assert compare_types(model(id=int), placed | paid, earlier=[]).verdict == "unknown"


class Total(BaseModel):
    cents: int
    secret: str = Field("", exclude=True)

    @computed_field
    def euros(self) -> float:
        return self.cents / 100


def test_a_computed_field_is_written_and_an_excluded_one_is_not() -> None:
    assert judge(Total, model(euros=float), [Total(cents=1)])[1] == 1
    assert summarize(Total, model(secret=str)) == ["missing: Total.secret is missing"]


def check_date(text: str) -> str:
    datetime.fromisoformat(text)
    return text


def check_stripped_date(text: str) -> str:
    return check_date(text.strip())


def check_past(text: str) -> str:
    if text > datetime.now().isoformat():
        raise ValueError("it is in the future")
    return text


configured_length_max = 5  # each service may set it when it starts


def check_configured_length(text: str) -> str:
    if len(text) > configured_length_max:
        raise ValueError("it is too long")
    return text


def make_length_check(length_max: int) -> Any:
    def check_length(text: str) -> str:
        if len(text) > length_max:
            raise ValueError("it is too long")
        return text

    return Annotated[str, AfterValidator(check_length)]


class UsesItsClass(BaseModel):
    day: str

    @field_validator("day")
    @classmethod
    def check(cls, day: str) -> str:
        if day in str(cls):
            raise ValueError("it is reserved")
        return day


DATE = Annotated[str, AfterValidator(check_date)]
PAST = Annotated[str, AfterValidator(check_past)]
SHORT = Annotated[str, AfterValidator(check_configured_length)]
CALLS_HELPER = Annotated[str, AfterValidator(check_stripped_date)]
LAMBDA = Annotated[str, AfterValidator(lambda text: text.strip())]


@pytest.mark.parametrize(
    ("written", "read", "verdict"),
    [
        (DATE, DATE, "safe"),
        (DATE | None, DATE | None, "safe"),
        (DATE, str, "safe"),
        (str, DATE, "unknown"),
        (PAST, PAST, "unknown"),
        (UsesItsClass, UsesItsClass, "unknown"),
        (make_length_check(5), make_length_check(5), "unknown"),
        (SHORT, SHORT, "unknown"),
        (CALLS_HELPER, CALLS_HELPER, "safe"),
        (LAMBDA, LAMBDA, "unknown"),
        (DATE, Annotated[str, Field(min_length=5)], "unknown"),
        (int, DATE, "breaks"),
        (int, Annotated[str, BeforeValidator(str)], "unknown"),
        (Annotated[int, PlainSerializer(str)], int, "unknown"),
        (Any, int, "unknown"),
        (int, Any, "safe"),
        (HttpUrl, HttpUrl, "safe"),
        (str, HttpUrl, "breaks"),
        (Sequence[int], list[float], "safe"),
        (model(a=int, extra="allow"), model(a=int), "safe"),
        (model(a=int, extra="allow"), model(a=int, extra="forbid"), "unknown"),
        (model(a=int), model(a=(int, Field(validation_alias=AliasPath("b", 0)))), "unknown"),
        (model(a=int), model(a=int, b=(DATE, Field("", validate_default=True))), "unknown"),
    ],
)
def test_custom_code_is_unknown_unless_the_sender_has_run_the_same(written: Any, read: Any, verdict: str) -> None:
    assert compare_types(model(value=written), model(value=read), earlier=[]).verdict == verdict


@pytest.mark.parametrize("untyped", [bytes, dict, Any, object()])
def test_a_value_without_a_type_is_unknown_and_says_why(untyped: Any) -> None:
    [finding] = compare_types(Total, untyped).findings
    assert finding.kind == "unknown"
    assert finding.sentence.startswith("cannot be compared: in the reader, it")


class Tree(BaseModel):
    children: list[Tree]
    size: float


class WholeTree(BaseModel):
    children: list[WholeTree]
    size: int


def test_recursive_types_are_compared() -> None:
    assert summarize(WholeTree, Tree) == []
    assert summarize(Tree, WholeTree) == ["rejected: Tree.size can be 0.5, which the reader rejects"]


def nest_twice(leaf: Any, depth: int) -> Any:
    for level in range(depth):
        leaf = msgspec.defstruct(f"Level{level}", [("left", leaf), ("right", leaf)])
    return leaf


@pytest.mark.slow
def test_huge_types_end_quickly() -> None:
    started = time.process_time()
    assert compare_types(nest_twice(int, 40), nest_twice(float, 40)).verdict == "safe"
    comparison = compare_types(nest_twice(float, 40), nest_twice(int, 40))
    assert comparison.verdict == "breaks"
    assert len(repr(comparison)) < 20_000_000
    wide = msgspec.defstruct("Wide", [(f"field_{number}", int) for number in range(5_000)])
    assert compare(describe_written(wide), describe_read(wide)).verdict == "safe"
    assert "too large" in compare_types(wide, wide).findings[0].sentence
    assert time.process_time() - started < 10
