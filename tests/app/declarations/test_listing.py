"""Listing the types of an app never fails, and does not change the app."""

import functools
import operator
from typing import TYPE_CHECKING, Annotated, Any, Literal

import pytest
from pydantic import BaseModel, BeforeValidator, ConfigDict, Discriminator, create_model

from redbroker import RedBroker
from redbroker.app.declarations.listing import list_declarations
from redbroker.app.shapes.compare import compare

if TYPE_CHECKING:
    from decimal import Decimal as Later


class Size(BaseModel):
    width: int


def test_a_type_with_an_undefined_name_is_unknown() -> None:
    class Placed(BaseModel):
        price: Later

    app = RedBroker()
    app.topic("orders", value=Placed)
    [declaration] = list_declarations(app)
    assert declaration.shape is not None
    assert "cannot be inspected" in str(declaration.shape.unknown_reason)


def test_a_validator_around_a_union_counts_for_its_members() -> None:
    placed = create_model("Placed", type=Literal["placed"], cents=int)
    paid = create_model("Paid", type=Literal["paid"])
    repair = BeforeValidator(lambda fields: fields)
    for value_type, verdict in (
        (Annotated[placed | paid, Discriminator("type")], "safe"),
        (Annotated[placed | paid, repair], "unknown"),
        (Annotated[placed, repair] | paid, "unknown"),
        (placed | Annotated[paid, repair], "safe"),
    ):
        app = RedBroker()
        app.topic("orders", value=value_type).group("billing").on(placed)(lambda event: None)
        sent, read = [declaration.shape for declaration in list_declarations(app) if declaration.name == "Placed"]
        assert sent is not None
        assert read is not None
        assert compare(sent, read).verdict == verdict


def test_the_type_of_a_parameter_can_still_be_defined_afterwards(monkeypatch: pytest.MonkeyPatch) -> None:
    app = RedBroker()

    @app.queue("images").function
    async def resize(size: Later) -> None: ...

    list_declarations(app)
    monkeypatch.setitem(globals(), "Later", Size)
    job = resize.signature.encode((Size(width=1),), {})
    assert resize.signature.decode(job) == {"size": Size(width=1)}


def test_a_type_of_event_is_not_inspected_again_for_each_other_one() -> None:
    def count_inspections(type_count: int) -> int:
        schemas: list[Any] = []
        config = ConfigDict(json_schema_extra=lambda schema: schemas.append(schema))
        tags = [f"event{number}" for number in range(type_count)]
        events = [create_model(tag, __config__=config, type=(Literal[tag], tag)) for tag in tags]
        app = RedBroker()
        app.topic("orders", value=functools.reduce(operator.or_, events))
        assert [declaration.tags for declaration in list_declarations(app)] == [(tag,) for tag in tags]
        return len(schemas)

    assert count_inspections(8) <= 4 * count_inspections(2)
