"""The function of `to` chooses the topic of each record."""

from dataclasses import dataclass
from typing import Any

import pytest

from redbroker import RedBroker
from redbroker.features.streams.run.operators import sink
from tests.support.servers import Server
from tests.support.streams import send_together, values
from tests.support.waiting import until


@dataclass
class Number:
    """A value of a declared topic."""

    n: int


async def test_each_record_goes_to_its_topic(app: RedBroker) -> None:
    app.topic("gold", key=str, value=int, partitions=3)
    numbers = app.stream("in", partitions=1)
    numbers.to(lambda key, number: "gold" if number > 2 else f"level-{number}")
    numbers.filter(lambda number: number < 2).to("level-1")
    async with app.test() as t:
        await send_together(t, "in", [("a", 1, 1), ("b", 3, 2), ("c", 2, 3), ("d", 4, 4), ("e", 1, 5)])
        assert sorted((each.key, each.value, each.timestamp_ms) for each in await t.records("gold")) == [
            ("b", 3, 2),
            ("d", 4, 4),
        ]
        assert await t.sent("level-2") == [b"2"]
        assert [each.key for each in await t.records("level-1")] == [b"a", b"a", b"e", b"e"]
    assert "[in] ─► [a topic for each record]" in str(app.topology.describe())
    assert '["[a topic for each record]"]' in app.topology.describe().mermaid()


async def test_a_table_sends_its_changes(app: RedBroker) -> None:
    counts = app.stream("in", partitions=1).group_by_key().count()
    counts.to(str)
    async with app.test() as t:
        await send_together(t, "in", [("a", 1, 1), ("a", 1, 2)])
        assert await t.sent("2") == [b"2"]


@pytest.mark.parametrize(
    ("topic", "problem"),
    [(None, "returned None. Fix: return the name"), ("a/b", "Topic name is invalid"), ("new", "topic create new")],
)
async def test_a_record_without_a_possible_topic_fails(
    monkeypatch: pytest.MonkeyPatch, topic: Any, problem: str
) -> None:
    monkeypatch.setattr(sink, "CREATED_MAX", 2)
    app = RedBroker(application_id="test")
    app.stream("in", partitions=1, dlq="failed").to(lambda value: value)
    async with app.test() as t:
        await t.engine.topics.create("old", 1)
        await send_together(t, "in", [("k", each, 1) for each in ("a", "b", topic, "old", "b")])
        [failed] = await t.records("failed")
        assert problem in str(failed.headers)
        assert await t.sent("b") == [b"b", b"b"]
        assert await t.sent("old") == [b"old"]
        assert t.engine.topics.get("new") is None


async def test_a_deleted_topic_is_created_again(valkey: Server) -> None:
    app = RedBroker(valkey.url, application_id="test")
    app.stream("in", partitions=1).to(lambda value: f"out-{value}")
    async with app:
        for _ in range(2):
            await app.send("in", 1)
            await until(lambda: app.connection.engine.topics.get("out-1"))
            await until(lambda: values(app, "out-1"))
            await app.connection.engine.topics.delete("out-1")


async def test_a_topic_is_encoded_as_declared_before(app: RedBroker) -> None:
    """A later declaration does not change what the sink accepts."""
    app.stream("in", partitions=1).map(lambda value: {"n": value}).to("out")
    app.topic("out", key=str, value=Number, partitions=1)
    async with app.test() as t:
        await send_together(t, "in", [("a", 1, 1)])
        assert await t.sent("out") == [Number(1)]
