"""Each event reaches the handler of its type, in the order of the topic, as a small model says."""

import asyncio
import json
from dataclasses import dataclass, make_dataclass
from typing import Annotated, Any, Literal

import msgspec
import pytest
from google.protobuf import wrappers_pb2
from hypothesis import given, settings
from hypothesis import strategies as st
from prometheus_client import CollectorRegistry
from pydantic import Field, create_model

from redbroker import Avro, Context, JsonSchema, Protobuf, RedBroker, Retry
from tests.support.repetitions import in_long

pytestmark = pytest.mark.slow

NAMES = "A", "B", "C", "New"
"""All have the same fields. Only the producer knows the last one."""
LITERAL: Any = Literal
CLASSES: dict[str, Any] = {
    "dataclass": lambda name: make_dataclass(name, [("id", int), ("type", LITERAL[name], name)]),
    "alias": lambda name: create_model(name, id=(int, ...), what=(LITERAL[name], Field(name, alias="@type"))),
    "written": lambda name: create_model(name, id=(int, ...), t=(LITERAL[name], Field(name, serialization_alias="T"))),
    "msgspec": lambda name: msgspec.defstruct(name, [("id", int)], tag=True),
    "avro": lambda name: make_dataclass(name, [("id", int)]),
}
CLASSES |= {"json schema": CLASSES["dataclass"], "any avro": CLASSES["avro"]}
EVENTS = st.tuples(st.sampled_from(NAMES), st.sampled_from([0, 0, 1, 2, "damaged"]))
"""The type, and how often its handler fails."""


@dataclass
class Paid:
    id: int
    type: Literal["paid"] = "paid"


@dataclass
class Refunded:
    id: int
    type: Literal["refunded"] = "refunded"


def avro(*names: str, **more: Any) -> Avro:
    return Avro([{"type": "record", "name": one, "fields": [{"name": "id", "type": "long"}], **more} for one in names])


def declared(kind: Any, **options: Any) -> Any:
    return RedBroker(schema_registry_url="mock://events").topic("events", value=kind, partitions=1, **options)


def model(events: list[tuple[str, Any]], taken: set[str]) -> tuple[Any, ...]:
    """The calls, the results, the dead letters, and the number of unhandled events."""
    damaged = [at for at, (name, fails) in enumerate(events) if fails == "damaged" and name in taken]
    ours = [(name, at, fails) for at, (name, fails) in enumerate(events) if name in taken and at not in damaged]
    calls = [(name, name, at, attempt) for attempt in (1, 2) for name, at, fails in ours if fails >= attempt - 1]
    results, dead = ([at for _, at, fails in ours if fails in some] for some in ((0, 1), (2,)))
    return calls, results, damaged + dead, len(events) - len(ours) - len(damaged)


@pytest.mark.parametrize("form", CLASSES)
def test_each_type_of_event_with_each_failure(form: str) -> None:
    events = [(name, fails) for fails in (0, 1, 2, "damaged") for name in NAMES]
    compare_with_model(form, events, taken={"A", "B"}, once=True)


@pytest.mark.parametrize("form", ["dataclass", *in_long(*sorted(CLASSES.keys() - {"dataclass"}))])
@settings(max_examples=8, deadline=None)
@given(st.lists(EVENTS, max_size=20), st.sets(st.sampled_from(NAMES[:3]), min_size=1), st.booleans())
def test_handlers_do_what_the_model_says(form: str, events: list[tuple[str, Any]], taken: set[str], once: bool) -> None:
    compare_with_model(form, events, taken, once)


def compare_with_model(form: str, events: list[tuple[str, Any]], taken: set[str], once: bool) -> None:
    """Send the events to a group that has handlers for the types in `taken`. `once` is its `exactly_once`."""
    kinds = {name: CLASSES[form](name) for name in NAMES}
    calls = []
    known = kinds["A"] | kinds["B"] | kinds["C"]
    schema = {"avro": avro(*NAMES[:3]), "any avro": Avro(), "json schema": JsonSchema({"type": "object"})}.get(form)
    topic = declared(known, key=int, value_schema=schema)
    app = topic.app
    theirs = avro(*reversed(NAMES)) if "avro" in form else schema
    newer = app.topic("newer", value=known | kinds["New"], value_schema=theirs)
    group = topic.group("g", retry=Retry(attempts=2, backoff_s=10), dlq="dead", to="results", exactly_once=once)
    app.topic("results", key=int, value=int)
    app.topic("dead", partitions=1)
    app.metrics(registry := CollectorRegistry())
    for name in taken:

        def plain(event: Any, ctx: Context, name: str = name) -> Any:
            calls.append((name, type(event).__name__, event.id, ctx.attempt))
            if ctx.attempt <= events[event.id][1]:
                raise ValueError("not now")
            return event.id

        async def in_loop(ctx: Context, event: Any, name: str = name) -> Any:
            await asyncio.sleep(0)
            return plain(event, ctx, name)

        group.on(kinds[name])(plain if name == "A" else in_loop)

    async def run() -> None:
        async with app.test() as t:
            await newer.register_schemas()
            for at, (name, fails) in enumerate(events):
                data = newer.encode(None, kinds[name](id=at))[1]
                if fails == "damaged":
                    data = data[:-1] if "avro" in form else data.replace(b'"id"', b'"di"')
                await app.send_bytes("events", data, key=b"%d" % at)
            await t.settle()
            await t.advance(30)
            dead = [int(each.key) for each in await t.records("dead")]
            [health] = app.health()["subscriptions"]
            assert (calls, sorted(await t.sent("results")), dead, health["unhandled"]) == model(events, taken)
            metric = "redbroker_client_records_unhandled_total"
            assert registry.get_sample_value(metric, {"topic": "events", "group": "g"}) == health["unhandled"]
            t.failures.clear()  # some cases fail on purpose

    asyncio.run(run())


type Event = Paid | Refunded


@pytest.mark.parametrize("kind", [Event, Refunded, Annotated[Paid | Refunded, Field(discriminator="type")]])
async def test_a_default_does_not_replace_a_missing_tag(kind: Any, caplog: pytest.LogCaptureFixture) -> None:
    topic = declared(kind)
    got = list[Any]()
    group = topic.group("g", dlq="dead")
    group.on(None)(group.on(Refunded)(lambda event: got.append(event)))
    wrong = b'{"id":1}', b'{"id":1,"type":[]}', b"[]", b"{", b'{"type":"refunded"}'
    async with topic.app.test() as t:
        for data in (*wrong, *[b'{"type":"order.new"}'] * 2, None, b'{"type":"refunded","id":2}'):
            await topic.app.send_bytes("events", data)
        await t.settle()
        assert (got, set(await t.sent("dead"))) == ([None, Refunded(2)], set(wrong))
        assert "field 'type'" in str(t.failures[0][1])
        assert "Paid" not in str(t.failures[-1][1])
    assert caplog.text.count("no handler for the type 'order.new'") == 1


@pytest.mark.parametrize("options", [{"dlq": "dead"}, {"retry": Retry(attempts=None, keep_order=True)}, {}])
async def test_a_change_of_a_type_without_a_handler_holds_up_nothing(options: dict[str, Any]) -> None:
    topic = declared(Event, key=int)
    got = list[Paid]()
    topic.group("g", **options).on(Paid)(got.append)
    async with topic.app.test() as t:
        await topic.app.send_bytes("events", b'{"type":"refunded","number":1}', key=b"1")
        await topic.app.send_bytes("events", b'{"type":"refunded","id":1}', key=b"no number")
        await topic.app.send_bytes("events", None, key=b"no number")
        await t.send("events", Paid(1), key=1)
        assert (got, t.failures) == ([Paid(1)], [])
        assert topic.app.health()["subscriptions"][0]["unhandled"] == 3


@pytest.mark.parametrize("data", [b'{"id":1}', b"{", b'{"type":"paid","number":1}'])
async def test_a_record_that_may_be_of_a_handled_type_holds_up_its_key(data: bytes) -> None:
    topic = declared(Event, key=int)
    got = list[Paid]()
    topic.group("g", retry=Retry(attempts=None, keep_order=True)).on(Paid)(got.append)
    async with topic.app.test() as t:
        await topic.app.send_bytes("events", data, key=b"1")
        await t.send("events", Paid(1), key=1)
        await t.send("events", Paid(2), key=2)
        assert (got, len(t.failures)) == ([Paid(2)], 1)


async def test_an_avro_record_without_a_handler_need_not_fit_the_schema_of_the_reader() -> None:
    topic = declared(Event, value_schema=avro("Paid", "Refunded"))
    got = list[Paid]()
    topic.group("g").on(Paid)(got.append)
    paid = make_dataclass("Paid", [("id", int)])
    refunded = make_dataclass("Refunded", [("number", int)])
    schema = Avro(
        [
            {"type": "record", "name": "Paid", "fields": [{"name": "id", "type": "long"}]},
            {"type": "record", "name": "Refunded", "fields": [{"name": "number", "type": "long"}]},
        ]
    )
    newer = topic.app.topic("newer", value=paid | refunded, value_schema=schema)
    async with topic.app.test() as t:
        await newer.register_schemas()
        for event in (refunded(1), paid(1)):
            await topic.app.send_bytes("events", newer.encode(None, event)[1])
        await t.settle()
    assert got == [Paid(1)]


async def test_protobuf_messages_with_the_same_fields() -> None:
    small, large = (make_dataclass(name, [("value", int)]) for name in ("Int32Value", "Int64Value"))
    topic = declared(small | large, value_schema=Protobuf())
    got = []
    topic.group("g").on(large)(lambda event: got.append(event))
    kinds = wrappers_pb2.UInt64Value, wrappers_pb2.Int32Value, wrappers_pb2.Int64Value
    others = [topic.app.topic(each.__name__, value=dict, value_schema=Protobuf(each)) for each in kinds]
    async with topic.app.test() as t:
        for at, each in enumerate(others):
            await each.register_schemas()
            await topic.app.send_bytes("events", each.encode(None, {"value": at})[1])
        await t.settle()
        assert (got, topic.app.health()["subscriptions"][0]["unhandled"]) == ([large(2)], 2)


async def test_an_avro_record_with_an_earlier_name() -> None:
    topic = declared(Paid, value_schema=avro("Paid", aliases=["Settled"]))
    got = []
    topic.group("g").on(Paid)(lambda event: got.append(event))
    older = topic.app.topic("older", value=dict, value_schema=avro("Settled"))
    async with topic.app.test() as t:
        await older.register_schemas()
        await topic.app.send_bytes("events", older.encode(None, {"id": 1})[1])
        await t.settle()
    assert got == [Paid(1)]


async def test_the_class_that_a_deserializer_returns_is_the_type() -> None:
    topic = declared(int | str, value_deserializer=json.loads)
    got = []
    topic.group("g").on(str)(lambda event: got.append(event))
    async with topic.app.test() as t:
        for data in (b"1", b"[]", b'"a"'):
            await topic.app.send_bytes("events", data)
        await t.settle()
    assert got == ["a"]


async def test_what_could_go_wrong_in_silence_is_rejected() -> None:
    twin = make_dataclass("Twin", [("type", Literal["paid"])])
    for kind in (Paid | twin, Paid | CLASSES["avro"]("A"), dict, bytes):
        with pytest.raises(TypeError, match="type: Literal"):
            declared(kind).group("g")
    with pytest.raises(TypeError, match="Refunded is not the name"):
        declared(Event, value_schema=avro("Paid", "Other")).group("g")
    topic = declared(Event)
    group = topic.group("g")
    _ = topic.group("without-handlers")

    @group.on(Paid)
    def paid(event: Paid) -> None: ...

    for wrong, why in (
        (lambda: group.on(Refunded)(paid), "annotate it with Refunded"),
        (lambda: group.on(Paid)(paid), "for Paid already"),
        (lambda: topic.group("g").on(Paid)(paid), "'events' already"),
        (lambda: group.on(paid), "one of Paid, Refunded"),
        (lambda: topic.group("h", batch=5), "all types"),
    ):
        with pytest.raises((TypeError, ValueError), match=why):
            wrong()
    async with topic.app.test():
        assert [each["group"] for each in topic.app.health()["subscriptions"]] == ["g"]
        with pytest.raises(RuntimeError, match="is running"):
            group.on(Refunded)(lambda event: None)
