"""The search for the tags of a topic's types is done once, and in short steps."""

import asyncio
from typing import Any, Literal

import pytest
from pydantic import Field, TypeAdapter, create_model

from redbroker import RedBroker
from redbroker.app.declarations.listing import list_declarations
from redbroker.app.hosting.declarer import Declarer
from tests.app.checking.deploys import build_app_with_types


@pytest.fixture
def schemas(monkeypatch: pytest.MonkeyPatch) -> list[object]:
    """The JSON Schemas that have been built."""
    built: list[object] = []
    build = TypeAdapter.json_schema

    def build_and_keep(adapter: TypeAdapter[Any], **options: Any) -> object:
        built.append(build(adapter, **options))
        return built[-1]

    monkeypatch.setattr(TypeAdapter, "json_schema", build_and_keep)
    return built


def test_a_type_is_searched_for_tags_once_for_all_groups(schemas: list[object]) -> None:
    declarations = list_declarations(build_app_with_types(5, group_count=3))
    assert [declaration.tags for declaration in declarations] == [(f"e{number}",) for number in range(5)] * 4
    assert len(schemas) == 5


def test_a_tag_with_an_alias_is_declared_under_it() -> None:
    types = [create_model(name, type=(Literal[name], Field(alias="@type"))) for name in ("Paid", "Placed")]
    app = RedBroker("redis://127.0.0.1:1")
    app.topic("orders", value=types[0] | types[1])
    assert [declaration.tag_field for declaration in list_declarations(app)] == ["@type", "@type"]


async def test_a_sender_searches_one_type_in_each_turn_of_the_loop(schemas: list[object]) -> None:
    unused: Any = None
    declarer = Declarer(build_app_with_types(5)._declared, unused, unused, "shop", ())
    building = asyncio.create_task(declarer._build_manifest())
    counts = set()
    while not building.done():
        counts.add(len(schemas))
        await asyncio.sleep(0)
    assert counts == set(range(6))
    assert len(building.result().entries) == 5
