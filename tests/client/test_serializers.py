"""An encoded value is decoded to an equal one, or encoding it raises an error."""

import dataclasses
import json
import math
import traceback
from collections import OrderedDict
from datetime import UTC, date, datetime
from decimal import Decimal
from enum import Enum, IntEnum
from typing import Annotated, Any, Literal, NamedTuple, TypedDict
from uuid import UUID

import msgspec
import pytest
from django.utils.datastructures import MultiValueDict
from hypothesis import given, settings
from hypothesis import strategies as st
from pydantic import (
    BaseModel,
    ConfigDict,
    Field,
    Json,
    SecretStr,
    StrictInt,
    ValidationError,
    computed_field,
    create_model,
)
from pydantic.alias_generators import to_camel

from redbroker.app.values.encoding import cached_serializer
from redbroker.base.differences import describe_difference
from redbroker.client.errors import DeserializationError
from redbroker.client.serializers import BYTES, JSON, STR, decode_record, describe_error, make_serializer
from redbroker.client.types import ConsumerRecord
from tests.support.repetitions import quick_and_long

pytestmark = pytest.mark.slow


@dataclasses.dataclass
class Order:
    """A dataclass of this test."""

    id: int
    items: list[str]


class Refund(BaseModel):
    """A pydantic model of this test."""

    order: int


class Parcel(msgspec.Struct):
    """A msgspec struct of this test."""

    id: int
    to: str | None = None


class Colour(Enum):
    """An enum of this test."""

    RED = "red"
    NONE = None


class Place(NamedTuple):
    """A named tuple of this test."""

    x: int
    y: int


class Row(TypedDict, total=False):
    """A TypedDict of this test."""

    at: datetime
    size: int


class Visit(BaseModel):
    """Has aliases, and rejects unknown fields, its own computed field included."""

    model_config = ConfigDict(alias_generator=to_camel, extra="forbid")

    user_id: int
    per_day: dict[date, float] = {}

    @computed_field
    def double_id(self) -> int:
        """For consumers in other languages."""
        return 2 * self.user_id


class Uneven(BaseModel):
    """Encodes and decodes its fields with different names."""

    out: int = Field(serialization_alias="written")
    into: int = Field(validation_alias="read")
    packed: Json[list[int]]


class Sealed(BaseModel):
    """Is encoded as asterisks."""

    password: SecretStr


@dataclasses.dataclass
class Reading:
    """A dataclass of many types."""

    celsius: float
    at: datetime | None = None
    tags: set[str] = dataclasses.field(default_factory=set)
    raw: bytes = b""
    place: tuple[int, str] = (0, "")
    colour: Colour = Colour.RED
    of: Refund | int | str | None = None
    exact: Decimal = Decimal(0)
    id: UUID | None = None
    more: Any = None


WEI = 64855325985663894930836489220226401318767699022689309206020046035013068781522


@pytest.mark.parametrize(
    ("kind", "value"),
    [
        (bytes, b"\xff"),
        (str, "é"),
        (dict, {"a": [1, None]}),
        (list, [1]),
        (Any, 1.5),
        (int, 7),
        (Order, Order(1, ["tea"])),
        (Refund, Refund(order=1)),
        (list[int], [1, 2]),
        (Parcel, Parcel(3, "é")),
        (dict, {"wei": WEI, "less": [-WEI]}),
        (int, WEI),
        (Parcel, Parcel(WEI)),
        (list[Parcel], [Parcel(3)]),
        (Parcel | int, Parcel(3)),
        (dict[str, Parcel], {"a": Parcel(3, "b")}),
        (Visit, Visit(userId=7, perDay={date(2026, 1, 2): 1.5})),
        (Uneven, Uneven(out=1, read=2, packed="[3]")),
        (Row, {"at": datetime(2026, 1, 2, 3, 4, 5, 678)}),
        (Place, Place(1, 2)),
        (Colour, Colour.RED),
        (Colour, Colour.NONE),
        (set[int], {1, 2}),
        (tuple[int, str], (1, "a")),
        (Order | Refund, Refund(order=1)),
        (
            Reading,
            Reading(
                1.5,
                datetime(2026, 1, 2, tzinfo=UTC),
                {"a", "b"},
                b"raw",
                (1, "b"),
                Colour.NONE,
                "c",
                Decimal("1.10"),
                UUID(int=7),
                {"wei": WEI},
            ),
        ),
    ],
)
def test_a_value_is_decoded_to_an_equal_one(kind: Any, value: Any) -> None:
    encode, decode = make_serializer(kind)
    data = encode(value)
    assert isinstance(data, bytes)
    assert decode(data) == value and type(decode(data)) is type(value)
    assert encode(None) is None and decode(None) is None


def test_a_model_is_encoded_with_aliases_and_computed_fields() -> None:
    class Loose(Visit):
        model_config = ConfigDict(extra="ignore")

    assert JSON.decode(make_serializer(Loose).encode(Loose(userId=7))) == {"userId": 7, "perDay": {}, "doubleId": 14}
    encode, decode = make_serializer(Visit)
    assert JSON.decode(encode(Visit(userId=7))) == {"userId": 7, "perDay": {}}
    assert decode(b'{"user_id": 7}') == Visit(userId=7)  # a stored value can have names, not aliases


@pytest.mark.parametrize(
    ("kind", "value"),
    [(bytes, "text"), (str, b"bytes"), (Order, {"id": 1}), (Refund, Order(1, [])), (int, "7"), (Parcel, {"id": 3})],
)
def test_a_value_of_another_type_is_rejected(kind: Any, value: Any) -> None:
    with pytest.raises((TypeError, ValueError)):
        make_serializer(kind).encode(value)


@pytest.mark.parametrize(
    ("kind", "value", "why"),
    [
        (dict, {"a": math.nan}, "a is nan and would be read as null"),
        (dict, {"a": {"at": date(2026, 1, 2)}}, "a.at is of type date and would be read as str"),
        (dict, {"a": (1, 2)}, "a is of type tuple and would be read as list"),
        (dict, {"a": object()}, "Unable to serialize unknown type"),
        (float, math.inf, "JSON has no NaN and no Infinity"),
        (Reading, Reading(math.nan), "celsius: Input should be a valid number, not null"),
        (Reading, Reading(1, raw=b"\xff"), "invalid utf-8"),
        (Reading, Reading(1, more={1}), "more is of type set and would be read as list"),
        (Reading, Reading("warm"), "celsius: Input should be a valid number"),  # type: ignore[arg-type]
        (Sealed, Sealed(password=SecretStr("x")), "password is of type SecretStr and would be read as another value"),
        (Parcel, Parcel("x"), "Expected `int`, got `str`"),  # type: ignore[arg-type]
        (Refund | Uneven, Sealed(password=SecretStr("x")), "order: Field required"),
    ],
)
def test_a_value_that_would_be_decoded_differently_is_rejected(kind: Any, value: Any, why: str) -> None:
    with pytest.raises(ValueError, match="consumers would not decode an equal value: ") as error:
        make_serializer(kind).encode(value)
    assert why in str(error.value)


LEAVES = st.none() | st.booleans() | st.integers() | st.floats() | st.text() | st.binary() | st.datetimes()
VALUES = st.recursive(
    LEAVES, lambda inner: st.lists(inner) | st.dictionaries(st.text(), inner) | st.tuples(inner), max_leaves=8
)
RECORDS = {
    Any: VALUES,
    dict: st.dictionaries(st.text(), VALUES),
    Visit: st.builds(Visit, userId=st.integers(), perDay=st.dictionaries(st.dates(), st.floats())),
    Reading: st.builds(Reading, at=..., tags=..., raw=..., place=..., colour=..., exact=..., id=..., more=VALUES),
    Parcel: st.builds(Parcel, id=st.integers() | st.floats(), to=st.none() | st.text()),
    Order | Refund: st.builds(Order) | st.builds(Refund),
    datetime: st.datetimes(timezones=st.none() | st.timezones()),
} | {
    kind: st.from_type(kind)
    for kind in (
        int,
        float,
        str,
        bytes,
        bool,
        Decimal,
        Row,
        Place,
        Colour,
        Order,
        Refund,
        list[float],
        set[int],
        tuple[str, float],
        dict[int, bytes],
        int | str | None,
    )
}


@pytest.mark.parametrize("examples", quick_and_long(30, settings.default.max_examples))
def test_any_value_is_decoded_to_an_equal_one_or_rejected(examples: int) -> None:
    @settings(max_examples=examples)
    @given(st.data())
    def check_example(data: st.DataObject) -> None:
        kind = data.draw(st.sampled_from(list(RECORDS)))
        value = data.draw(RECORDS[kind])
        encode, decode = cached_serializer(kind)
        try:
            stored = encode(value)
        except ValueError:
            return
        assert describe_difference(value, decode(stored)) is None

    check_example()


def test_an_object_that_is_not_a_type_is_rejected() -> None:
    with pytest.raises(TypeError, match="is not a type for keys or values"):
        make_serializer(object())


def test_a_decoding_error_names_topic_partition_and_offset() -> None:
    record = ConsumerRecord("orders", 2, 41, 0, b"k", b'{"order": "x"}')
    with pytest.raises(
        DeserializationError, match=r"order: .*\. The value of orders:2:41 cannot be decoded\.$"
    ) as error:
        decode_record(record, STR, make_serializer(Refund))
    assert error.value.record is record
    with pytest.raises(DeserializationError, match="The key of orders:2:41"):
        decode_record(record._replace(key=b"\xff"), STR, BYTES)
    with pytest.raises(DeserializationError, match="The value"):
        decode_record(record._replace(value=b"{"), STR, JSON)
    for wrong in (b'{"id": "x"}', b"{}", b"{", b"\xff"):
        with pytest.raises(DeserializationError, match="The value of orders:2:41 cannot be decoded"):
            decode_record(record._replace(value=wrong), STR, make_serializer(Parcel))
    assert decode_record(record, STR, JSON)[4:6] == ("k", {"order": "x"})


class Booked(BaseModel):
    order: int
    type: Literal["booked"] = "booked"


class Expired(BaseModel):
    hold: int
    currency: Literal["EUR"] = "EUR"
    type: Literal["expired"] = "expired"


@pytest.mark.parametrize(
    ("kind", "value", "reason"),
    [
        (Booked | Expired, b'{"type": "expired"}', "Expired.hold: Field required"),
        (Booked | Expired, b'{"type": "booked"}', "Booked.order: Field required"),
        (Booked | Expired, b'{"type": "expired", "hold": 1, "currency": "USD"}', "Expired.currency: Input should"),
        (Booked | Expired, b'{"type": "lost"}', "Booked.type: Input should be 'booked'"),
        (list[Booked | Expired], b'[{"type": "expired"}]', "0.Expired.hold: Field required"),
        (Expired, b'{"currency": "USD"}', "hold: Field required"),
    ],
)
def test_a_decoding_error_is_about_the_class_that_the_tag_selects(kind: Any, value: bytes, reason: str) -> None:
    record = ConsumerRecord("orders", 0, 1, 0, None, value, ())
    with pytest.raises(DeserializationError) as error:
        decode_record(record, BYTES, make_serializer(kind))
    assert error.value.message.startswith(reason)


@dataclasses.dataclass
class Submitted:
    data: dict[str, Any]


class SubmittedModel(BaseModel):
    data: Any


class SubmittedStruct(msgspec.Struct):
    data: dict


@pytest.mark.parametrize(
    ("annotation", "wrap"),
    [(dict, dict), (Submitted, Submitted), (SubmittedModel, SubmittedModel), (SubmittedStruct, SubmittedStruct)],
)
def test_a_form_is_refused_unless_the_type_has_its_lists(annotation: Any, wrap: Any) -> None:
    form = MultiValueDict({"email": ["ann@example.com"]})
    encode, decode = make_serializer(annotation)
    with pytest.raises(ValueError, match=r"Fix: send dict\(form.items\(\)\)"):
        encode(wrap(data=form))
    for data in dict(form.items()), OrderedDict(form.lists()):
        assert decode(encode(wrap(data=data))) == wrap(data=data)
    assert make_serializer(dict[str, list[str]]).encode(form) == b'{"email":["ann@example.com"]}'


class Rank(IntEnum):
    LOW = 1


def decode_row(annotation: Any, **cells: Any) -> Any:
    return make_serializer(annotation).decode(json.dumps(cells).encode())


@pytest.mark.parametrize("kind", [int, float, bool, Decimal, date, datetime, UUID, Rank, Literal["a"], int | date])
def test_an_empty_cell_is_none_only_for_a_field_that_cannot_parse_it(kind: Any) -> None:
    row = create_model(
        "Row",
        cell=(kind | None, Field(alias="Cell")),
        text=str,
        note=str | None,
        either=int | str | None,
        price=Decimal,
    )
    decoded = decode_row(row, Cell="", text="", note="", either="", price="0.12345678901234567891")
    assert decoded == row(Cell=None, text="", note="", either="", price=Decimal("0.12345678901234567891"))


@pytest.mark.parametrize(
    ("field", "cells"),
    [
        ((int, 0), {"cell": ""}),
        (int | None, {"cell": "n/a"}),
        (int | None, {"cell": "", "other": 1}),
        (StrictInt | None, {"cell": ""}),
        (Annotated[str, Field(min_length=1)] | None, {"cell": ""}),
    ],
)
def test_other_wrong_cells_are_rejected(field: Any, cells: dict[str, Any]) -> None:
    with pytest.raises(ValidationError) as raised:
        decode_row(create_model("Row", cell=field), **cells)
    assert "input_value" not in "".join(traceback.format_exception(raised.value))


class PaidRow(BaseModel):
    type: Literal["paid"]
    coupon: int | None
    note: int | None


@dataclasses.dataclass
class ShippedRow:
    type: Literal["shipped"]
    coupon: int | None
    note: str | None


@pytest.mark.parametrize("union", [PaidRow | ShippedRow, Annotated[PaidRow | ShippedRow, Field(discriminator="type")]])
def test_each_member_of_a_union_has_its_own_empty_cells(union: Any) -> None:
    assert decode_row(union, type="paid", coupon="", note="") == PaidRow(type="paid", coupon=None, note=None)
    assert decode_row(union, type="shipped", coupon="", note="") == ShippedRow("shipped", None, "")


@pytest.mark.parametrize("number_type", [int, float, Decimal])
@pytest.mark.parametrize(("data", "has_advice"), [(b'"19,90"', True), (b'"many"', False)])
def test_the_error_for_a_number_with_a_comma_has_the_fix(number_type: type, data: bytes, has_advice: bool) -> None:
    with pytest.raises(ValidationError) as raised:
        make_serializer(number_type).decode(data)
    assert ("without a comma" in describe_error(raised.value)) is has_advice
