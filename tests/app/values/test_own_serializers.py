"""Topics with serializers of their own: in handlers, retries, streams and tables."""

import asyncio
import struct
from typing import Any

import pytest

from redbroker import Consumer, Context, RedBroker, Retry, SerializationError
from tests.support.servers import Server

pytestmark = pytest.mark.slow


class Point:
    """JSON cannot encode it. The bytes of Point(64, …) begin with @, which has a meaning in the state of streams."""

    def __init__(self, x: int, y: int) -> None:
        self.x = x
        self.y = y

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Point) and vars(self) == vars(other)


POINTS: Any = {
    "key": int,
    "key_serializer": struct.Struct(">q").pack,
    "key_deserializer": lambda data: struct.unpack(">q", data)[0],
    "value": Point,
    "value_serializer": lambda point: bytes([point.x, point.y]),
    "value_deserializer": lambda data: Point(*data),
}


async def test_handlers_results_and_retries_use_them() -> None:
    app = RedBroker()
    points = app.topic("points", **POINTS)
    app.topic("mirrored", **POINTS)

    @points.subscribe(group="mirror", to="mirrored", retry=Retry(attempts=2), dlq="dead")
    def mirror(point: Point | None, ctx: Context) -> Point | None:
        if point is not None and ctx.attempt == 1:
            raise ConnectionError
        return point and Point(point.y, point.x)

    async with app.test() as t:
        await t.send("points", Point(1, 2), key=7)
        await t.send("points", None)  # neither function is called with None
        await app.send_bytes("points", b"too long")
        await t.advance(5)
        assert [(each.key, each.value) for each in await t.records("mirrored")] == [(7, Point(2, 1))]
        [dead] = await t.records("dead")
        assert dead.value == b"too long"
        assert b"The value of points" in dict(dead.headers)["redbroker-cause"]
        assert t.failures


async def test_blocking_sends_store_their_bytes(valkey: Server) -> None:
    app = RedBroker(valkey.url)
    points = app.topic("points", partitions=1, **POINTS)
    async with app, Consumer("points", storage=valkey.url, auto_offset_reset="earliest") as consumer:
        await asyncio.to_thread(points.blocking.send, Point(1, 2), key=7)
        found = await anext(aiter(consumer))
    assert (found.key, found.value) == (b"\0\0\0\0\0\0\0\7", b"\1\2")


async def test_a_table_is_joined_with_keys_that_have_other_bytes() -> None:
    app = RedBroker(application_id="map")
    app.topic("places", partitions=4, **POINTS)
    app.topic("visited", **POINTS)
    visits = app.stream("visits", key=int, value=str, partitions=4)
    visits.join(app.table("places"), lambda visit, place: place).to("visited")
    async with app.test() as t:
        for key in range(6):
            await t.send("places", Point(64, key), key=key)
        await t.advance(1)
        for key in range(6):
            await t.send("visits", "ann", key=key)
        await t.advance(60)
        assert {each.key: each.value for each in await t.records("visited")} == {n: Point(64, n) for n in range(6)}
        assert await app.query("places").get(3) == Point(64, 3)


async def test_merged_streams_keep_their_values() -> None:
    app = RedBroker(application_id="map")
    for name in ("left", "right", "all"):
        app.topic(name, partitions=1, **POINTS)
    app.stream("left").merge(app.stream("right")).repartition().to("all")
    async with app.test() as t:
        await t.send("left", Point(64, 1), key=1)
        await t.advance(60)
        assert await t.sent("all") == [Point(64, 1)]


async def test_the_type_replaces_a_missing_function() -> None:
    app = RedBroker()
    app.topic("words", value=Any, value_deserializer=lambda data: data.upper())
    async with app.test() as t:
        await t.send("words", "a")
        assert await t.sent("words") == [b'"A"']


async def test_wrong_functions_are_named() -> None:
    app = RedBroker()
    with pytest.raises(TypeError, match=r"key_deserializer = .* Fix: pass a function with one parameter, not async"):
        app.topic("a", key_deserializer=asyncio.sleep)
    with pytest.raises(TypeError, match="value_serializer = 'json' is wrong"):
        app.topic("a", value_serializer="json")
    with pytest.raises(SerializationError, match=r"value_serializer returned str\. Fix: return bytes"):
        app.topic("a", value=int, value_serializer=str).encode(None, 1)


async def test_a_serializer_that_is_cancelled_fails_its_record() -> None:
    def cancelled(_: object) -> bytes:
        raise asyncio.CancelledError

    app = RedBroker()
    app.topic("out", value=str, value_serializer=cancelled, value_deserializer=bytes.decode)
    app.topic("in", value=str).subscribe(group="g", batch=10, batch_wait=0, to="out", dlq="dead")(lambda texts: texts)
    async with app.test() as t:
        await t.send("in", "a")
        [dead] = await t.records("dead")
        assert b"is wrong: CancelledError" in dict(dead.headers)["redbroker-cause"]
