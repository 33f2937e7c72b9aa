"""A check names the position and the field of a record that breaks, and shows nothing of its content unless asked."""

import logging
from collections.abc import Callable
from dataclasses import dataclass
from typing import Annotated, Any, Literal
from uuid import UUID

import msgspec
import pytest
from pydantic import AfterValidator, BaseModel, Field
from pydantic_core import PydanticCustomError

from redbroker import Avro, RedBroker, Retry
from redbroker.app.checking.backlog import Backlog
from redbroker.app.checking.backlog_verdict import judge_backlog
from redbroker.app.checking.disclosure import Disclosure
from redbroker.app.checking.view import format_json, format_text
from redbroker.app.declarations.listing import iterate_declarations
from redbroker.base.types import ConsumerRecord

PRIVATE = "Zq7xK9"


def build_validator(make_error: Callable[[str], Exception]) -> AfterValidator:
    def validate(value: str) -> str:
        raise make_error(value)

    return AfterValidator(validate)


class Card(BaseModel):
    kind: Literal["card"]


class Cash(BaseModel):
    kind: Literal["cash"]


class Payment(BaseModel, extra="forbid"):
    id: UUID | None = None
    iban: Annotated[str, build_validator(ValueError)] = ""
    mail: Annotated[str, build_validator(lambda value: PydanticCustomError("mail", "no {it}", {"it": value}))] = ""
    city: Annotated[str, build_validator(KeyError)] = ""
    shares: dict[str, int] = {}
    method: Annotated[Card | Cash, Field(discriminator="kind")] | None = None


@dataclass
class Address:
    street: str
    country: str


class Level(msgspec.Struct):
    name: Literal["gold"]


def render(app: RedBroker, decoder: Callable[[ConsumerRecord], object], value: str, *, shows_values: bool) -> str:
    """Return the output in both formats for a waiting record with this value."""
    private = PRIVATE.encode()
    record = ConsumerRecord("payments", 0, 7, 0, key=private, value=value.encode(), headers=[("user", private)])
    backlog = Backlog("payments", "billing", records_max=1, decoder=decoder)
    backlog.decode([record])
    disclosure = Disclosure(iterate_declarations(app._declared), shows_values=shows_values)
    results = [judge_backlog(backlog, None, disclosure)]
    return format_text(results, "redis://host") + format_json(results, "billing", "redis://host")


@pytest.mark.parametrize(
    ("options", "value", "reason"),
    [
        ({"value": Address}, '{"street": "Zq7xK9"}', "country: Field required"),
        ({"value": Address}, "Zq7xK9", "is rejected (json_invalid)"),
        ({"value": Payment}, '{"id": "Zq7xK9"}', "id: is rejected (uuid_parsing)"),
        ({"value": Payment}, '{"iban": "Zq7xK9"}', "iban: is rejected (value_error)"),
        ({"value": Payment}, '{"mail": "Zq7xK9"}', "mail: is rejected (mail)"),
        ({"value": Payment}, '{"city": "Zq7xK9"}', "decoding it raises KeyError"),
        ({"value": Payment}, '{"shares": {"Zq7xK9": "half"}}', "shares.*: Input should be a valid integer"),
        ({"value": Payment}, '{"Zq7xK9": 1}', "*: Extra inputs are not permitted"),
        ({"value": Payment}, '{"method": {"kind": "Zq7xK9"}}', "method: is rejected (union_tag_invalid)"),
        ({"value": Level}, '{"name": "Zq7xK9"}', "a value is rejected - at `$.name`"),
        ({"value": Level}, '{"other": "Zq7xK9"}', "Object missing required field `name`"),
        ({"value": int, "value_deserializer": int}, "Zq7xK9", "decoding it raises ValueError"),
        ({"value": dict, "key": Address}, '{"other": "Zq7xK9"}', "is rejected (json_invalid). The key of"),
    ],
)
def test_a_value_is_shown_only_on_request(options: dict[str, Any], value: str, reason: str) -> None:
    app = RedBroker("redis://127.0.0.1:1")
    payments = app.topic("payments", **options)
    payments.subscribe(group="billing")(lambda payment: None)
    output = render(app, payments.decode, value, shows_values=False)
    assert f"payments:0:7 fails: {reason}" in output
    assert PRIVATE not in output
    assert PRIVATE in render(app, payments.decode, value, shows_values=True)


def test_the_arguments_of_a_job_are_shown_only_on_request() -> None:
    app = RedBroker("redis://127.0.0.1:1")
    payments = app.queue("payments")

    @payments.function(name="pay")
    async def pay(payment: Payment) -> None: ...

    signature = payments.workers[0].targets["pay"].signature
    value = '{"function": "pay", "arguments": {"payment": {"iban": "Zq7xK9"}}}'
    output = render(app, lambda record: signature.decode(record.value), value, shows_values=False)
    assert "The arguments do not fit pay: payment.iban: is rejected (value_error)" in output
    assert PRIVATE not in output


async def test_the_log_of_a_service_has_no_record_that_does_not_fit(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO)
    app = RedBroker("redis://127.0.0.1:1")
    schema = Avro({"type": "record", "name": "Address", "fields": [{"name": "street", "type": "string"}]})
    for name, value_schema in ("plain", None), ("avro", schema):
        topic = app.topic(name, value=Address, value_schema=value_schema)
        topic.subscribe(group=name, retry=Retry(attempts=1), dlq=f"{name}.dlq")(lambda address: None)

    @app.queue("moves", retry=Retry(attempts=1)).function(name="move")
    async def move(address: Address) -> None: ...

    street = b'{"street": "Zq7xK9"}'
    async with app.test() as t:
        await app.topics["avro"].register_schemas()
        await app.send_bytes("plain", street)
        await app.send_bytes("avro", b"\0\0\0\0\1\x0cZq7xK9")
        await app.send_bytes("moves", b'{"function":"move","arguments":{"address":%b}}' % street)
        await t.settle()
        assert t.failures
    assert caplog.text.count("country: Field required") >= 3
    assert PRIVATE not in caplog.text
