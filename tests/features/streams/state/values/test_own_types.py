"""Values and keys that functions return keep their types: behind internal topics, in stores, and after a restart."""

import collections
import enum
import json
from collections.abc import Callable
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from typing import Any
from uuid import UUID

import msgspec
import pytest
from pydantic import BaseModel

from redbroker import RedBroker, WindowedKey, tumbling
from redbroker.app.values.encoding import cached_serializer
from redbroker.client.values.serdes import JSON, TEXT
from redbroker.features.streams.state.values.own_types import Types

pytestmark = pytest.mark.slow


class Genre(enum.Enum):
    HIP_HOP = "hip hop"


class Size(enum.StrEnum):
    SMALL = "S"


@dataclass
class Artist:
    name: str


@dataclass
class Song:
    name: str
    genre: Genre
    artist: Artist | None = None


@dataclass
class Plays:
    song: Song
    plays: int = 0


class Chart(BaseModel):
    best: list[Song]


class Hit(msgspec.Struct):
    name: str


RADIO = Song("Radio", Genre.HIP_HOP, Artist("Ann"))


def of(*functions: Callable[..., Any], declared: tuple[Any, ...] = ()) -> Types:
    """The types of an app with these functions."""
    types = Types(cached_serializer)
    types.declare(*declared)
    types.register_value_functions(*functions)
    return types


def count(song: Song, plays: Plays | None) -> Plays:
    return Plays(song, plays.plays + 1 if plays else 1)


def genre(song: Song) -> Genre | None:
    return song.genre


def hit(name: str) -> Hit:
    return Hit(name)


@pytest.mark.parametrize(
    ("value", "function"),
    [
        (RADIO, lambda: Song),
        (Plays(RADIO, 3), count),
        (RADIO.artist, count),  # the type of a field of a field
        ([RADIO, {"by": RADIO.artist, "plays": 3}, None], count),
        ({"at": datetime(2026, 1, 1, tzinfo=UTC), "cents": [Decimal("1.10")]}, len),
        (Chart(best=[RADIO]), lambda: [Chart(best=[each]) for each in ()]),
        (Hit("Radio"), lambda: hit("Radio")),  # the type that another function returns
        (Genre.HIP_HOP, genre),
        (timedelta(seconds=5), len),
        (Decimal("1.10"), len),
        (b"\n\xff", len),
        ({1, 2}, len),
        (collections.Counter(a=2), len),
    ],
)
def test_a_value_comes_back_as_what_it_was_in_another_process(value: Any, function: Any) -> None:
    stored = of(function).value.encode(value)
    found = Types(cached_serializer).register_value_functions(function).decode(stored)
    assert found == value
    assert type(found) is type(value)


@pytest.mark.parametrize(
    "value",
    [
        None,
        "@",
        "",
        5,
        1 << 70,
        1.5,
        True,
        {"a": [None, "ü"]},
        [1, "2"],
        {"id": UUID(int=5)},
        Size.SMALL,
        Genre.HIP_HOP,
        UUID(int=5),
        ["(", 40, [1]],
    ],
)
def test_json_is_stored_as_before(value: Any) -> None:
    types = of(count)
    assert types.value.encode(value) == JSON.encode(value)
    assert types.value.decode(JSON.encode(value)) == JSON.decode(JSON.encode(value))


@pytest.mark.parametrize(
    "key", [42, -1, 1.5, True, UUID(int=5), Genre.HIP_HOP, RADIO.artist, WindowedKey(42, 0, 60), "42", ""]
)
def test_a_key_comes_back_as_what_it_was(key: Any) -> None:
    found = of(count).key.decode(of(count).key.encode(key))
    assert found == key
    assert type(found) is type(key)


@pytest.mark.parametrize("key", [None, "u42", "int:42", "ü"])
def test_a_key_that_is_text_is_stored_as_before(key: Any) -> None:
    assert of(count).key.encode(key) == TEXT.encode(key)
    assert of(count).key.decode(TEXT.encode(key)) == key


def test_a_type_that_the_app_does_not_name_is_refused_with_the_fix() -> None:
    with pytest.raises(TypeError, match=r"Hit cannot be stored, .* Fix: return it from a function with .*-> Hit"):
        of(count).value.encode([Hit("Radio")])
    with pytest.raises(TypeError, match=r"object cannot be stored as JSON\. Fix: return dict"):
        of(count).value.encode(object())
    with pytest.raises(TypeError, match="bytes cannot be stored within other values"):
        of(count).value.encode({"a": b"", "b": RADIO})


def test_stored_names_are_only_looked_up() -> None:
    stored = b'@[["Popen"]]\n["true"]'
    with pytest.raises(ValueError, match="the type Popen, which the app does not know any more"):
        of(count).value.decode(stored)
    assert Types(cached_serializer).value.decode(stored) == ["true"]  # of a process that only asks


def test_two_types_with_one_name_are_refused() -> None:
    other = type("Hit", (BaseModel,), {})
    with pytest.raises(TypeError, match="two types with the name Hit"):
        of(hit, declared=(other,)).value.encode(Hit("Radio"))


async def test_types_survive_each_operation() -> None:
    app = RedBroker(application_id="songs")
    songs = app.table("songs", value=Song, partitions=2)
    played = app.stream("plays", partitions=2).join(songs, lambda play, song: song)
    genres = played.group_by(lambda song: song.genre)
    genres.aggregate(lambda: None, count, store="plays")
    genres.aggregate(list, lambda song, last: [*last, song], store="last")
    genres.reduce(lambda one, other: replace(other, name=one.name + other.name), store="names")
    genres.windowed_by(tumbling(timedelta(minutes=1), grace="0s")).aggregate(lambda: None, count, store="per-minute")

    def remember(song: Song, ctx: Any) -> None:
        ctx.state = [*(ctx.state or []), song]
        ctx.forward(ctx.state[0])

    genres.process(remember).map(lambda song: song.artist).group_by(lambda artist: artist).count(store="artists")
    songs.group_by(lambda song: song.genre).reduce(lambda one, other: other, lambda one, other: one, store="table")
    async with app.test() as t:
        await t.send("songs", RADIO, key="7")
        await t.send("plays", {}, key="7")
        await t.send("plays", {}, key="7")
        assert await app.query("plays").get(Genre.HIP_HOP) == Plays(RADIO, 2)
        assert await app.query("last").get(Genre.HIP_HOP) == [RADIO, RADIO]
        assert await app.query("names").get(Genre.HIP_HOP) == replace(RADIO, name="RadioRadio")
        assert list((await app.query("per-minute").windows(Genre.HIP_HOP)).values()) == [Plays(RADIO, 2)]
        assert [found async for found in app.query("artists").items()] == [(RADIO.artist, 2)]
        assert await app.query("table").get(Genre.HIP_HOP) == RADIO


async def test_keys_that_are_numbers_meet_those_of_topics() -> None:
    app = RedBroker(application_id="shop")
    customers = app.table("customers", key=int, partitions=4)
    calls = app.stream("calls", key=int, partitions=4)
    orders = app.stream("orders", partitions=4).select_key(lambda order: order["customer"])
    orders.join(customers, lambda key, order, customer: [key, customer]).to("with-table")
    orders.join(calls, lambda key, order, call: [key, call], within=timedelta(minutes=1), grace="0s").to("with-stream")
    minutes = orders.group_by_key().windowed_by(tumbling(timedelta(minutes=1), grace="0s")).count(store="minutes")
    minutes.to("per-minute")
    async with app.test() as t:
        for number in range(8):
            await app.send("customers", f"name {number}", key=number)
            await app.send("calls", f"call {number}", key=number)
        await t.settle()
        for number in range(8):
            await app.send("orders", {"customer": number})
        await t.settle()
        assert {record.value for record in await t.records("with-table")} == {
            b'[%d,"name %d"]' % (number, number) for number in range(8)
        }
        assert {record.key for record in await t.records("with-stream")} == {b"%d" % number for number in range(8)}
        assert all([len(await app.query("minutes").windows(number)) == 1 for number in range(8)])
        keys = sorted(record.key.partition(b"@")[0] for record in await t.records("per-minute"))
        assert keys == [b"%d" % number for number in range(8)]


async def test_streams_of_several_types_can_be_merged() -> None:
    app = RedBroker(application_id="merged")
    songs = app.stream("songs", value=Song, partitions=1)
    artists = app.stream("artists", value=Artist, partitions=1)
    merged = songs.merge(artists, app.stream("others", partitions=1))
    merged.group_by(lambda value: "all").aggregate(list, lambda value, values: [*values, value], store="values")
    async with app.test() as t:
        for topic, value in [("songs", RADIO), ("artists", RADIO.artist), ("others", {"name": "Radio"})]:
            await t.send(topic, value)
        assert await app.query("values").get("all") == [RADIO, RADIO.artist, {"name": "Radio"}]


async def test_topics_get_no_types() -> None:
    app = RedBroker(application_id="songs")
    songs = app.stream("songs", value=Song, partitions=1).group_by(lambda song: song.genre)
    minute = songs.windowed_by(tumbling(timedelta(minutes=1), grace="0s"), late="late")
    app.stream("read", partitions=1).peek(print)
    changes = minute.aggregate(list, lambda song, last: [song]).to_stream()
    changes.map(lambda songs: {"songs": songs}).to("out")
    changes.to("read")
    async with app.test() as t:
        for ms in (90_000, 5):
            await t.send("songs", RADIO, timestamp_ms=ms)
        stored = {"name": "Radio", "genre": "hip hop", "artist": {"name": "Ann"}}
        assert [(each.key, json.loads(each.value)) for each in await t.records("late")] == [(b'"hip hop"', stored)]
        assert [json.loads(value) for value in await t.sent("out")] == [{"songs": [stored]}]
        assert await t.sent("read") == [[stored]]


async def test_a_window_can_be_a_key() -> None:
    app = RedBroker(application_id="articles")
    hours = (
        app.stream("views", partitions=2).group_by_key().windowed_by(tumbling(timedelta(hours=1), grace="0s")).count()
    )
    hours.group_by(lambda window, count: window._replace(key="en")).count(store="per-language").to("out")
    hours.group_by(lambda window, count: str(window._replace(key="en"))).count().to("as-text")
    async with app.test() as t:
        await t.send("views", {}, key="news", timestamp_ms=5)
        assert [record.key for record in await t.records("out")] == [b"en@0/3600000"]
        assert [record.key for record in await t.records("as-text")] == [b"en@0/3600000"]
        assert [key async for key, _ in app.query("per-language").items()] == [WindowedKey("en", 0, 3_600_000)]
    assert repr(WindowedKey("en", 0, 1)) == "WindowedKey(key='en', start_ms=0, end_ms=1)"


@pytest.mark.parametrize("key", [{"city": "Rome"}, ["Rome", 1], ("Rome", 1), object()])
def test_a_key_that_cannot_be_stored_is_refused_with_the_fix(key: Any) -> None:
    with pytest.raises(TypeError, match=f"{type(key).__name__} cannot be a key. Fix: return text or a number"):
        of(count).key.encode(key)


def test_a_dict_whose_keys_are_not_text_is_refused_with_the_fix() -> None:
    for value in ({1: "x"}, [{1: RADIO}]):
        with pytest.raises(TypeError, match=r"a dict has a key that is not text.*Fix: \{str\(key\)"):
            of(count).value.encode(value)


def test_bytes_as_keys_stay_text_as_in_stored_state() -> None:
    assert of(count).key.encode(b"Rome") == b"Rome"
    assert of(count).key.decode(b"Rome") == "Rome"


async def test_a_key_of_bytes_that_are_not_text_is_refused_before_it_is_stored() -> None:
    app = RedBroker(application_id="devices")
    events = app.stream("events", partitions=1, on_failure="skip").group_by(lambda event: bytes([event]))
    events.count(store="events")
    async with app.test() as t:
        for number in (255, 65):
            await t.send("events", number)
        assert [record.key for record in await t.records("devices-repartition-1")] == [b"A"]
        assert await app.query("events").get("A") == 1
        assert t.failures
    with pytest.raises(ValueError, match=r"a key is text, and these bytes are not.*Fix: return key\.hex"):
        of(count).key.encode(b"\xff")


async def test_a_key_that_is_not_text_in_an_internal_topic_does_not_stop_the_app() -> None:
    app = RedBroker(application_id="devices")
    app.stream("events", partitions=1).group_by(lambda event: bytes([event]).hex()).count(store="events")
    async with app.test() as t:
        await app.send_bytes("devices-repartition-1", b"255", key=b"\xff")  # a key without a type
        await t.send("events", 255)
        assert [found async for found in app.query("events").items()] == [("\\xff", 1), ("ff", 1)]


@pytest.mark.parametrize("kind", [bytes, str])
async def test_bytes_that_a_function_returns_meet_the_keys_of_topics(kind: Any) -> None:
    app = RedBroker(application_id="cities")
    app.topic("out", key=kind, value=str)
    names = app.table("names", key=kind, partitions=4)
    events = app.stream("events", value=str, partitions=4).select_key(lambda event: event.encode())
    events.join(names, lambda event, name: name).to("out")
    cities = {city: city.encode() if kind is bytes else city for city in ("Rome", "Oslo", "Bern", "Graz")}
    async with app.test() as t:
        for city, key in cities.items():
            await app.send("names", city.upper(), key=key)
        await t.settle()
        for city in cities:
            await app.send("events", city)
        await t.settle()
        found = {(record.key, record.value) for record in await t.records("out")}
        assert found == {(key, city.upper()) for city, key in cities.items()}
