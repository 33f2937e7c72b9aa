"""The work for a topic with many types of events grows with their number, and is done in short steps."""

import asyncio
import sys
from collections.abc import Callable
from typing import Any, Literal, Union

import pytest
from pydantic import Field, TypeAdapter, create_model

from redbroker import RedBroker
from redbroker.app.checking.idle_senders import check_idle_senders
from redbroker.app.checking.pairs import check_pairs
from redbroker.app.declarations.listing import list_declarations
from redbroker.app.hosting.declarer import Declarer
from tests.app.checking.deploys import build_cluster, build_sample, get_verdict


def build_app(count: int, *, group_count: int = 0, **fields: Any) -> RedBroker:
    types = [create_model(f"Event{number}", type=Literal[f"e{number}"], **fields) for number in range(count)]
    app = RedBroker("redis://127.0.0.1:1")
    topic = app.topic("orders", value=Union[tuple(types)])  # noqa: UP007
    for number in range(group_count):
        group = topic.group(f"group-{number}")
        for event_type in types:
            group.on(event_type)(lambda event: None)
    return app


def count_steps(work: Callable[[], object]) -> int:
    """Return how often `work` calls a function of Python or of C."""
    events = []
    sys.setprofile(lambda frame, event, argument: events.append(event))
    try:
        work()
    finally:
        sys.setprofile(None)
    return len(events)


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
    declarations = list_declarations(build_app(5, group_count=3))
    assert [declaration.tags for declaration in declarations] == [(f"e{number}",) for number in range(5)] * 4
    assert len(schemas) == 5


def test_a_tag_with_an_alias_is_declared_under_it() -> None:
    types = [create_model(name, type=(Literal[name], Field(alias="@type"))) for name in ("Paid", "Placed")]
    app = RedBroker("redis://127.0.0.1:1")
    app.topic("orders", value=types[0] | types[1])
    assert [declaration.tag_field for declaration in list_declarations(app)] == ["@type", "@type"]


async def test_a_sender_searches_one_type_in_each_turn_of_the_loop(schemas: list[object]) -> None:
    unused: Any = None
    declarer = Declarer(build_app(5)._declared, unused, unused, "shop", ())
    building = asyncio.create_task(declarer._build_manifest())
    counts = set()
    while not building.done():
        counts.add(len(schemas))
        await asyncio.sleep(0)
    assert counts == set(range(6))
    assert len(building.result().entries) == 5


@pytest.mark.parametrize("service", ["shop", "shipping"])
@pytest.mark.parametrize(("cents", "verdict"), [(int, "safe"), (list[int], "breaks")])
def test_each_further_type_costs_a_check_the_same(service: str, cents: Any, verdict: str) -> None:
    def count_steps_of_check(count: int) -> int:
        deployed = {"shop": build_app(count, cents=int), "shipping": build_app(count, group_count=1, cents=int)}
        new = build_app(count, group_count=int(service == "shipping"), cents=cents)
        sample = build_sample([{"type": f"e{number}", "cents": 1} for number in range(count)], "")

        def check() -> None:
            parties = build_cluster(service, new, deployed)
            parties.sample = sample
            assert get_verdict([*check_pairs(parties), *check_idle_senders(parties)]) == verdict

        return count_steps(check)

    count_steps_of_check(2)  # for what is built at its first use
    assert count_steps_of_check(40) < 10.5 * count_steps_of_check(4)
