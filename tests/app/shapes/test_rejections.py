"""The real decoder judges each verdict on some bytes: what it decodes is never rejected."""

import contextlib
import json
from collections import Counter
from collections.abc import Callable
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum, IntEnum
from typing import Annotated, Any, Literal
from uuid import UUID

import msgspec
import pydantic
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from pydantic import AfterValidator, AliasChoices, BaseModel, BeforeValidator, ConfigDict, Field, create_model

from redbroker.app.shapes.describe import describe_read
from redbroker.app.shapes.rejections import build_explainer
from redbroker.app.shapes.shape import Node, Shape, decode_shape, encode_shape
from redbroker.app.values.encoding import BY_TYPE, build_serdes
from tests.app.shapes.test_rules import LIBRARIES, build, change, draw_events, draw_record

# fmt: off
ODD_VALUES: list[Any] = [
    None, True, False, 0, 1, 2, -1, 1.0, 0.5, 0.3, 86_400, 10**30, 1e300, float("nan"), [], [1], [1, 1, 1], ["a", 1],
    {}, {"a": 1}, {"1": 1, "01": 2}, {"true": None}, {"1.5": "a"}, "", " ", "a", "A", " a ", "a\n", "ab", "é", "x", "y",
    "1", " 1 ", "1.0", "1_0", "1e2", "true", "yes", "NaN", "-Infinity", "YQ==", "YQ", "PT1S", "pt1.5s", "P1W", "-P1D",
    "2030-01-02", "2030-01-02T00:00:00", "2030-01-02 03:04:05z", "2030-01-02t03:04:05.123456789+0100", "0001-01-01",
    "2030-01-02T03:04:05-00:00", "03:04", "03:04:05.1234567Z", "03:04:05+0100", "23:59:60", "a@example.com",
    "00000000-0000-4000-8000-000000000000", "00000000000040008000000000000000", "https://example.com", "ftp://a",
]
# fmt: on
ODD_JSON = [b'"\xff"', b'"\\ud800"', b"1e999", b"-0", b"9" * 5_000, b"[" * 300 + b"]" * 300, b'"\t"', b"01", b"[1,]"]


class Judge:
    """Compares the verdicts for one type with its decoder."""

    def __init__(self, annotation: Any, counts: Counter[str]) -> None:
        self._decode = build_serdes("events", "value", annotation, BY_TYPE).in_topic.decode
        self._explain = build_explainer(decode_shape(encode_shape(describe_read(annotation)))) or (lambda _: "")
        self._annotation = annotation
        self._counts = counts

    def judge(self, data: bytes) -> None:
        problem = self._explain(data)
        try:
            self._decode(data)
        except Exception:
            self._counts["rejected" if problem else "missed"] += 1
        else:
            assert not problem, (self._annotation, data)
            self._counts["decoded"] += 1


def damage(draw: Callable[[Any], Any], value: Any) -> Any:
    """Return a JSON value in which one part is replaced, removed, or there under a second name."""
    if not value or not isinstance(value, list | dict) or draw(st.integers(0, 9)) == 9:
        return draw(st.sampled_from([*ODD_VALUES, str(value)]))
    damaged = value.copy()
    key = draw(st.sampled_from(list(value) if isinstance(value, dict) else range(len(value))))
    action = draw(st.sampled_from(["inside", "inside", "inside", "remove", "repeat"]))
    if action == "inside":
        damaged[key] = damage(draw, value[key])
    elif action == "remove":
        del damaged[key]
    elif isinstance(damaged, dict):
        damaged[key.swapcase()] = draw(st.sampled_from([value[key], None]))
    else:
        damaged.append(value[key])
    return damaged


@pytest.mark.slow
@pytest.mark.timeout(1_200)
@pytest.mark.parametrize("type_count", [60, pytest.param(3_000, marks=pytest.mark.long)])
def test_drawn_values_are_rejected_only_if_their_reader_fails(type_count: int) -> None:
    counts: Counter[str] = Counter()

    @settings(max_examples=type_count, deadline=None, database=None, suppress_health_check=list(HealthCheck))
    @given(st.data())
    def check_type(data: st.DataObject) -> None:
        spec = data.draw(st.sampled_from([draw_record, draw_events]))(data.draw, 2)
        library = data.draw(st.sampled_from(LIBRARIES))
        sender, values = build(spec, library)
        readers_spec = change(data.draw, spec) if data.draw(st.booleans()) else spec
        reader, _ = build(readers_spec, data.draw(st.sampled_from([library, *LIBRARIES])))
        judge = Judge(reader, counts)
        encode = build_serdes("events", "value", sender, BY_TYPE).in_topic.encode
        for _ in range(3):
            written = b"{}"
            with contextlib.suppress(ValueError):  # the sender cannot write it
                written = encode(data.draw(values)) or written
            judge.judge(written)
            for _ in range(8):
                judge.judge(json.dumps(damage(data.draw, json.loads(written))).encode())

    check_type()
    print(dict(counts))
    assert min(counts["decoded"], counts["rejected"]) > type_count
    assert counts["missed"] < counts["rejected"] / 5


class Mixed(Enum):
    ONE = 1
    A = "a"
    NOTHING = None


class Forgiving(Enum):
    A = "a"

    @classmethod
    def _missing_(cls, value: object) -> Forgiving:
        return cls.A


class Tree(BaseModel):
    a: list[Tree] | int


class Upgraded(BaseModel):
    cents: int

    @pydantic.model_validator(mode="before")
    @classmethod
    def upgrade(cls, value: Any) -> Any:
        return {"cents": 1}


# fmt: off
COMMON_TYPES: list[Any] = [
    bool, int, float, str, bytes, Decimal, UUID, date, time, datetime, timedelta, None, Any, int | None, Literal[1, 2],
    Literal["a", "1"], Literal["a", 1, None], IntEnum("Number", {"ZERO": 0, "ONE": 1}), Enum("Digit", {"ONE": "1"}),
    Enum("Plain", {"ONE": 1}), Forgiving, list[int], set[int], tuple[str, int], tuple[int, ...], dict[int, int],
    dict[float, str], dict[Literal[1], int],
]
PYDANTIC_TYPES: list[Any] = [
    Mixed, Tree, Upgraded, Literal[True], Enum("Half", {"HALF": 0.5, "ONE": 1.0}, type=float), dict[bool, None],
    pydantic.HttpUrl, pydantic.UUID4, pydantic.AwareDatetime, pydantic.PastDate, pydantic.Json[int], pydantic.SecretStr,
    pydantic.SkipValidation[int], pydantic.Base64Bytes, Annotated[int, BeforeValidator(lambda value: 1)],
    Annotated[str, AfterValidator(str.strip), Field(max_length=1)], Annotated[set[int], Field(max_length=1)],
    Annotated[list[pydantic.OnErrorOmit[int]], Field(max_length=1)], dict[int, pydantic.OnErrorOmit[int]],
    Annotated[str, pydantic.StringConstraints(strip_whitespace=True, to_lower=True, pattern="^a$")],
    Annotated[timedelta, Field(ge=timedelta(seconds=-1))], Annotated[timedelta, Field(le=timedelta(seconds=-1))],
    Annotated[date, Field(ge=date(2000, 1, 1))], Annotated[datetime, Field(le=datetime(2030, 1, 2, 1))],
    Annotated[Decimal, Field(ge=Decimal("0.5"), max_digits=2)], Annotated[int, Field(strict=False)],
]
MSGSPEC_TYPES: list[Any] = [
    Annotated[str, msgspec.Meta(pattern="^a$")], Annotated[float, msgspec.Meta(multiple_of=0.1)], msgspec.Raw,
    Annotated[bytes, msgspec.Meta(max_length=1)], Annotated[datetime, msgspec.Meta(tz=True)], int | msgspec.UnsetType,
]
CONFIGS = [
    ConfigDict(), ConfigDict(strict=True), ConfigDict(coerce_numbers_to_str=True, allow_inf_nan=False),
    ConfigDict(str_strip_whitespace=True, str_max_length=1, val_json_bytes="base64", regex_engine="python-re"),
    ConfigDict(val_temporal_unit="milliseconds", use_enum_values=True),
]
# fmt: on


def test_no_conversion_of_a_library_is_taken_for_a_failure() -> None:
    readers: list[Any] = [msgspec.defstruct("Box", [("a", part)]) for part in (*COMMON_TYPES, *MSGSPEC_TYPES)]
    for config in CONFIGS:
        readers += [create_model("Box", __config__=config, a=(part, ...)) for part in (*COMMON_TYPES, *PYDANTIC_TYPES)]
    readers.append(create_model("Box", __config__=ConfigDict(allow_inf_nan=True), a=(Decimal, ...)))
    readers.append(msgspec.defstruct("Box", [("other", int, 0)]))
    parts = [*ODD_JSON, *(json.dumps(value).encode() for value in ODD_VALUES)]
    counts: Counter[str] = Counter()
    for reader in readers:
        judge = Judge(reader, counts)
        for part in parts:
            judge.judge(b'{"a": %s}' % part)
    assert counts["missed"] < counts["rejected"] / 5


def explain(annotation: Any, data: bytes) -> str:
    explainer = build_explainer(describe_read(annotation))
    assert explainer is not None
    return explainer(data)


def test_it_names_the_field_and_not_the_value() -> None:
    line = create_model("Line", cents=(int, Field(validation_alias=AliasChoices("cents", "amount"))))
    placed = create_model("Placed", type=(Literal["placed"], ...), lines=(list[line] | None, ...))  # type: ignore[valid-type]
    paid = create_model("Paid", type=(Literal["paid"], ...))
    assert explain(line, b"{}") == "cents: Field required"
    problem = explain(paid | placed, b'{"type": "placed", "lines": [{"amount": "secret"}]}')
    assert problem.startswith("Placed.lines.0.amount: Input should be a valid integer")
    assert "secret" not in problem
    assert explain(line, b'{"cents": 1, "note": "caf\xe9"}').startswith("Invalid JSON")
    assert (explain(str, b"caf\xe9"), explain(str, b"{")) == ("it is not UTF-8", "")


def test_a_shape_that_contains_only_itself_ends() -> None:
    explainer = build_explainer(Shape((Node("union", children=(0, 1, 1)), Node("checked", children=(0,)))))
    assert explainer is not None
    assert explainer(b"1") == ""
