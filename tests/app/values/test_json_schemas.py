"""JSON Schemas of types, and their conversion to draft 7."""

from pydantic import BaseModel, ConfigDict

from redbroker.app.values.json_schemas import as_draft_7, json_schema_of


class Money:
    """A class that pydantic cannot describe."""


class Order(BaseModel):
    model_config = ConfigDict(arbitrary_types_allowed=True)

    id: int
    total: Money


def test_a_field_that_pydantic_cannot_describe_may_have_any_value() -> None:
    properties = json_schema_of(Order)["properties"]
    assert properties == {"id": {"title": "Id", "type": "integer"}, "total": {"title": "Total"}}


def test_the_flags_of_draft_4_become_limits() -> None:
    schema = {"minimum": 0, "exclusiveMinimum": True, "maximum": 9, "exclusiveMaximum": False}
    assert as_draft_7(schema, "#/order") == {"minimum": 0, "exclusiveMinimum": 0, "maximum": 9}


def test_only_references_within_the_schema_get_the_prefix() -> None:
    schema = {"anyOf": [{"$ref": "#/$defs/line"}, {"$ref": "money.json"}]}
    assert as_draft_7(schema, "#/order") == {"anyOf": [{"$ref": "#/order/$defs/line"}, {"x-ref": "money.json"}]}
