"""A value that one version of a class has stored, and another one reads."""

import asyncio
from dataclasses import field, make_dataclass
from typing import Annotated, Any
from uuid import UUID, uuid4

import msgspec
import pytest
from pydantic import BaseModel, Field, create_model, model_validator

from redbroker.base.advice import forget_reminders
from redbroker.client.serializers import make_serializer
from redbroker.features.streams.state.values.stored_fields import ChangedClass, add_class_check

pytestmark = pytest.mark.slow


STORED = b'{"payments":2,"total":1000}'
PAYMENTS = ("payments", int, 0)


def model(name: str, fields: list[Any]) -> Any:
    return create_model(name, **{each[0]: each[1:] if each[2:] else (each[1], ...) for each in fields})


KINDS = pytest.mark.parametrize("kind", [make_dataclass, model, msgspec.defstruct])


def read(kind: Any, stored: bytes = STORED) -> Any:
    return add_class_check(make_serializer(kind), "Account").decode(stored)


@KINDS
def test_a_renamed_field_is_refused_also_within_other_values(kind: Any) -> None:
    account = kind("Account", [PAYMENTS, ("cents", int, 0)])
    bank = kind("Bank", [("accounts", dict[str, list[account]])])  # type: ignore[valid-type]
    for each, stored in ((account, STORED), (bank, b'{"accounts":{"ann":[%b]}}' % STORED)):
        with pytest.raises(ChangedClass, match=r"the field 'total'.* 'cents' would get its default.*alias='total'"):
            read(each, stored)


@KINDS
@pytest.mark.parametrize("fields", [[("total", str, "")], [("owner", str), ("total", int, 0)]])
def test_a_value_that_does_not_fit_is_refused_and_not_shown(kind: Any, fields: Any) -> None:
    with pytest.raises(ChangedClass, match=f"does not fit its type any more.*{fields[0][0]}") as caught:
        read(kind("Account", [*fields, PAYMENTS]))
    assert "1000" not in str(caught.value)


@KINDS
def test_fields_can_be_added_widened_and_removed(kind: Any, caplog: pytest.LogCaptureFixture) -> None:
    forget_reminders()
    assert read(kind("Account", [("total", float | None, None), PAYMENTS, ("owner", str, "")])).total == 1000
    assert not caplog.text
    assert read(kind("Account", [PAYMENTS])).payments == 2
    assert "has the field 'total', which its class lacks. It is dropped" in caplog.text


class Converted(BaseModel):
    payments: int
    cents: int = 0

    @model_validator(mode="before")
    @classmethod
    def convert(cls, stored: Any) -> Any:
        return {**stored, "cents": stored["total"]} if "total" in stored else stored


@pytest.mark.parametrize(
    "kind",
    [
        make_dataclass("Account", [PAYMENTS, ("cents", Annotated[int, Field(alias="total")], 0)]),
        model("Account", [PAYMENTS, ("cents", Annotated[int, Field(validation_alias="total")], 0)]),
        msgspec.defstruct("Account", [PAYMENTS, ("cents", int, msgspec.field(name="total", default=0))]),
        Converted,
    ],
)
def test_the_ways_out_keep_the_value(kind: Any) -> None:
    assert read(kind).cents == 1000


def test_a_default_that_is_always_new_hides_nothing() -> None:
    with pytest.raises(ChangedClass, match="'total'"):
        read(make_dataclass("Account", [PAYMENTS, ("id", UUID, field(default_factory=uuid4))]))


@pytest.mark.virtual_time
@KINDS
async def test_dropped_fields_are_logged_every_ten_minutes_with_their_number(
    kind: Any, caplog: pytest.LogCaptureFixture
) -> None:
    forget_reminders()
    account = kind("Account", [PAYMENTS])
    for _ in range(13):
        read(account)
        await asyncio.sleep(110)
    forget_reminders()  # its times are those of the virtual clock
    endings = [message.partition("It is dropped.")[2] for message in caplog.messages]
    assert endings == ["", " (and 5 more like this)", " (and 5 more like this)"]
