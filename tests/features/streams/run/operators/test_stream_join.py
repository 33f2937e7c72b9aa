"""Joins of two streams: what the comparison with Kafka Streams in test_stream_model.py leaves out."""

from datetime import timedelta
from typing import Any

import pytest

from redbroker import RedBroker
from redbroker.base.errors import KafkaError
from redbroker.features.streams.run.operators.stream_join import KeyRecords
from tests.support.servers import Server
from tests.support.streams import until_settled, values

pytestmark = pytest.mark.slow


SECOND = timedelta(seconds=1)


def an_app(storage: str | None = None, *, group: bool = False, partitions: int = 1) -> RedBroker:
    """Joins `left` and `right`. The time of a record is in its value."""
    app = RedBroker(storage, application_id="test")
    left = app.stream("left", partitions=1, timestamp=lambda value: value["ms"], on_failure="skip")
    right = app.stream("right", partitions=partitions, timestamp=lambda value: value["ms"])
    app.topic("out", key=str, value=list, partitions=1)
    if group:
        left, right = (each.select_key(lambda value: value["user"]) for each in (left, right))

    def joined(one: Any, other: Any) -> list[Any]:
        return [one and one["ms"], other and other["ms"]]

    left.join(right, joined, how="outer", within=SECOND, grace="0s").to("out")
    return app


async def settled(app: RedBroker) -> list[Any]:
    """Wait for the streams, and return all results."""
    await until_settled(app)
    return await values(app, "out")


@pytest.mark.parametrize("group", [False, True])
async def test_records_that_wait_in_both_topics_are_joined_in_the_order_of_time(valkey: Server, group: bool) -> None:
    async with RedBroker(valkey.url) as sender:
        for topic, first in ("left", 0), ("right", 1000):
            sender.topic(topic, key=str, value=dict, partitions=1)
            for ms in range(first, 8000, 2000):
                await sender.send(topic, {"ms": ms, "user": "u"}, key="a")
                if ms == 4000:  # one failure makes the task process its batch again, record by record
                    await sender.send(topic, {"ms": None}, key="a")
    pairs = [(0, 1), (2, 1), (2, 3), (4, 3), (4, 5), (6, 5), (6, 7)]
    async with an_app(valkey.url, group=group) as app:
        found = await settled(app)
        assert (sorted(found) if group else found) == [[left * 1000, right * 1000] for left, right in pairs]


async def test_streams_with_new_keys_are_repartitioned_to_equal_numbers_of_partitions() -> None:
    async with an_app(group=True, partitions=3).test() as t:
        await t.send("left", {"ms": 1, "user": "u"}, key="x")
        await t.send("right", {"ms": 2, "user": "u"}, key="y")
        await t.send("right", {"ms": 3, "user": "v"}, key="x")
        [record] = await t.records("out")
        assert (record.key, record.value) == ("u", [1, 2])


async def test_topics_with_other_numbers_of_partitions_are_refused() -> None:
    with pytest.raises(KafkaError, match="left has 1, right has 3"):
        await an_app(partitions=3).test().__aenter__()


async def test_a_repartitioned_stream_gets_as_many_partitions_as_the_topic_that_it_joins(app: RedBroker) -> None:
    app.topic("out", key=str, value=str)
    left = app.stream("left", partitions=2)
    right = app.stream("right", partitions=3)
    left.join(right.repartition(), lambda one, other: one + other, within=SECOND, grace="0s").to("out")
    async with app.test() as t:
        for topic in ("left", "right"):
            for key in "abcdef":
                await t.send(topic, topic[0] + key, key=key)
        assert sorted(await t.sent("out")) == [f"l{key}r{key}" for key in "abcdef"]


@pytest.mark.parametrize(
    ("arguments", "problem"),
    [
        ({}, "needs a window. Fix: join"),
        ({"within": SECOND}, 'needs grace=.*Fix: add grace="1m"'),
        ({"within": SECOND, "grace": 0}, "grace = 0 is wrong"),
        ({"within": SECOND, "how": "right"}, "how='right' is not possible with a stream"),
        ({"before": SECOND, "after": -2 * SECOND}, "leave no time for partners"),
        ({"within": 5}, "within = 5 is wrong: it has no unit"),
        ({"within": SECOND, "on": str}, "a join with a stream has no on="),
    ],
)
async def test_wrong_arguments_are_refused(app: RedBroker, arguments: Any, problem: str) -> None:
    with pytest.raises(KafkaError, match=problem):
        app.stream("left").join(app.stream("right"), lambda one, other: one, **arguments)


async def test_records_find_partners_and_come_out_alone_after_a_restart(valkey: Server) -> None:
    async def run(topic: str, key: str, ms: int) -> list[Any]:
        async with an_app(valkey.url) as app:
            await app.send(topic, {"ms": ms}, key=key)
            return await settled(app)

    assert await run("left", "a", 1000) == []
    assert await run("left", "b", 1100) == []
    assert await run("right", "a", 1500) == [[1000, 1500]]
    assert await run("right", "c", 2101) == [[1000, 1500], [1100, None]]
    assert await run("left", "c", 9999) == [[1000, 1500], [1100, None], [None, 2101]]
    assert not valkey.command("KEYS", "*:store:join-1-left:1000")


async def test_the_last_records_come_out_alone_if_no_others_follow(app: RedBroker) -> None:
    left, right = (app.stream(name, partitions=1) for name in ("left", "right"))
    left.join(right, lambda one, other: [one, other], how="left", within=SECOND, grace="0s", idle=30 * SECOND).to("out")
    async with app.test() as t:
        await t.send("left", 1, key="a")
        await t.advance(29)
        assert await t.sent("out") == []
        await t.advance(2)
        assert await t.sent("out") == [b"[1,null]"]


def test_the_records_of_a_key_are_stored_as_before() -> None:
    """Each has its time, whether it has no partner yet, its size and its value."""
    stored = bytes.fromhex("00000000000007d0 01 00000001 32" + "00000000000003e8 00 00000002 3130")
    records = KeyRecords(stored)
    assert [(time_ms, records.get_value(at)) for time_ms, at in records.find_between(0, 5000)] == [
        (1000, b"10"),
        (2000, b"2"),
    ]
    assert [records.clear_unmatched_flag(at) for _, at in records.find_between(0, 5000)] == [False, True]
    records.add(bytes.fromhex("00000000000005dc 01 00000000"), 1500)
    assert [time_ms for time_ms, _ in records.find_between(1001, 2000)] == [1500, 2000]
    assert records.data == stored.replace(b"\x01", b"\x00", 1) + bytes.fromhex("00000000000005dc 01 00000000")
