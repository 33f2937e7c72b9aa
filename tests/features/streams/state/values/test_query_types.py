"""A reader that declares no streams finds each kind of key, and gets keys and values back as its own classes."""

from dataclasses import dataclass
from datetime import date
from enum import Enum, IntEnum, StrEnum
from typing import Any, NamedTuple
from uuid import UUID

import msgspec
import pytest
from pydantic import BaseModel

from redbroker import RedBroker, WindowedKey, session, tumbling
from tests.support.servers import Server
from tests.support.streams import until_settled


@dataclass(frozen=True)
class Route:
    origin: str
    dest: str


class Model(BaseModel, frozen=True):
    day: date


class Struct(msgspec.Struct, frozen=True):
    number: int


class Pair(NamedTuple):
    first: str
    second: int


class Size(Enum):
    SMALL = "s"


class Colour(StrEnum):
    RED = "red"


class Level(IntEnum):
    HIGH = 2


KEYS = [
    Route("JFK", "LAX"),
    Model(day=date(2013, 1, 1)),
    Struct(1),
    Pair("a", 1),
    Size.SMALL,
    Colour.RED,
    Level.HIGH,
    UUID(int=7),
    date(2013, 1, 2),
    42,
    "text",
]


@pytest.mark.slow
@pytest.mark.parametrize("is_topic_key", [False, True], ids=["group_by", "topic"])
@pytest.mark.parametrize("key", KEYS, ids=lambda key: type(key).__name__)
async def test_a_reader_uses_its_own_classes(valkey: Server, key: Any, is_topic_key: bool) -> None:
    key_type = type(key)
    app = RedBroker(valkey.url, application_id="keys")
    routes = app.stream("routes", key=key_type, value=Route, partitions=2)
    grouped = routes.group_by_key() if is_topic_key else routes.group_by(lambda key, route: key)
    grouped.reduce(lambda first, route: first, store="plain")
    grouped.windowed_by(session("1h", grace="0s")).reduce(lambda first, route: first, store="sessions")
    days = grouped.windowed_by(tumbling("1d", grace="0s")).reduce(lambda first, route: first, store="days")
    days.to_stream().to_table(store="day-table")
    route = Route("EWR", "SFO")
    async with app, RedBroker(valkey.url, application_id="keys") as reader:
        await app.send("routes", route, key=key)
        await until_settled(app)
        for process in (reader, app):
            [(listed_key, value)] = [item async for item in process.query("plain", key=key_type, value=Route).items()]
            assert (type(listed_key), listed_key, value) == (key_type, key, route)
        for store in ("days", "sessions", "day-table"):
            for passed_type in (key_type, WindowedKey[key_type]):
                [(window, value)] = [item async for item in reader.query(store, key=passed_type, value=Route).items()]
                assert (type(window.key), window.key, value) == (key_type, key, route)
            assert await reader.query(store, value=Route).get(window) == route
        assert list((await reader.query("days", value=Route).windows(key)).values()) == [route]
        # Without types, the results do not depend on what other queries have asked for.
        assert await reader.query("plain").get_many([key]) == {key: {"origin": "EWR", "dest": "SFO"}}


def test_a_wrong_type_is_refused_at_once() -> None:
    with pytest.raises(TypeError, match="not a type for keys or values"):
        RedBroker(application_id="keys").query("plain", key=Route("JFK", "LAX"))
