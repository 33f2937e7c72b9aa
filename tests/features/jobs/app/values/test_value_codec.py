"""One rule for arguments and results: what fits its annotation arrives, and the advice of each refusal works."""

import io
import json
import threading
from collections import defaultdict, deque, namedtuple
from collections.abc import Iterable, Mapping, Sequence
from collections.abc import Set as AbstractSet
from dataclasses import dataclass
from datetime import UTC, date, datetime
from decimal import Decimal
from ipaddress import ip_address, ip_interface, ip_network
from pathlib import Path, PurePosixPath
from types import MappingProxyType
from typing import Any, Literal
from uuid import UUID

import msgspec
import numpy as np
import pytest
from django.db.models import TextChoices
from django.utils.datastructures import MultiValueDict
from django.utils.functional import lazystr
from django.utils.safestring import SafeString
from hypothesis import HealthCheck, given, settings
from pydantic import BaseModel, Field, HttpUrl, RootModel, SecretStr
from starlette.datastructures import QueryParams

from redbroker import JobError, RedBroker
from redbroker.features.jobs.app.job_results import decode_result, encode_result
from redbroker.features.jobs.app.signature import Signature, UnknownCall
from tests.support.drawn_values import ANNOTATED_VALUES, ANYTHING, Bag, Box, Size, is_same
from tests.support.repetitions import quick_examples
from tests.support.servers import Server

pytestmark = pytest.mark.slow

ID = UUID(int=7)
ROW = {"id": ID, "at": datetime(2026, 5, 1, tzinfo=UTC), "price": Decimal("1.50"), "icon": b"\xff", "size": (1, 2)}
FORM = MultiValueDict({"email": ["ann@example.com"]})
REPEATED = MultiValueDict({"tag": ["a", "b"]})
LOOP: list[Any] = []
LOOP.append(LOOP)
Pair = namedtuple("Pair", "left right")


class State(TextChoices):
    OPEN = "open"


class ReturnDict(dict):
    """Like the data of a serializer in Django REST Framework."""

    def __init__(self, *args: Any, serializer: Any) -> None:
        super().__init__(*args)
        self.serializer = serializer


class Hook(BaseModel):
    url: HttpUrl
    data: dict[str, Any]
    token: str = Field("", exclude=True)


class Event(msgspec.Struct, rename="upper"):
    data: Any


@dataclass
class Crate(Box):
    weight: int


@dataclass
class Page[T]:
    items: list[T]


def make_signature(annotation: Any) -> Signature:
    def function(value): ...

    if annotation is not ...:
        function.__annotations__["value"] = annotation
    return Signature(function, "f")


def pass_argument(annotation: Any, value: Any) -> Any:
    stored = make_signature(annotation).encode((value,), {})
    json.loads(stored, parse_constant=pytest.fail)
    return make_signature(annotation).decode(stored)["value"]


def return_result(annotation: Any, value: Any) -> Any:
    return decode_result(encode_result(value, annotation), annotation)


both_ways = pytest.mark.parametrize("carry", [pass_argument, return_result])


@quick_examples(100)
@settings(max_examples=3_000, deadline=None, suppress_health_check=list(HealthCheck))
@given(annotated=ANNOTATED_VALUES, other=ANYTHING)
def test_what_fits_arrives_equal_and_nothing_arrives_changed(annotated: tuple[Any, Any], other: Any) -> None:
    annotation, value = annotated
    assert is_same(value, pass_argument(annotation, value))
    assert is_same(other, pass_argument(..., other))
    result = return_result(annotation, value)
    assert annotation is Any or is_same(value, result)  # without a type, a result may have its JSON form
    try:
        assert is_same(other, pass_argument(annotation, other))
    except TypeError as error:
        assert "Fix: " in str(error)


@both_ways
@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (dict[str, Any], ROW),
        (Any, [ROW, {"$uuid": "no tag"}, {1: {2}}, deque([1]), float("inf")]),
        (list, [ip_address("::1"), ip_interface("10.0.0.1/8"), ip_network("10.0.0.0/8")]),
        (bytes, b"\x89PNG"),
        (list, [Path("a"), PurePosixPath("a/b")]),
        (Decimal, Decimal("Infinity")),
        (str | Size, Size.SMALL),
        (str | Path, Path("a")),
        (Literal[Size.SMALL], Size.SMALL),
        (dict | Box | Bag, Bag(1)),
        (State, State.OPEN),
        (Iterable[UUID], [ID]),
        (Iterable[int] | None, (1, 2)),
        (Iterable[str], {"a"}),
        (Pair, Pair(ID, b"\xff")),
        (Page[bytes], Page([b"\xff"])),
        (Hook, Hook(url="https://example.com", data=ROW)),
        (RootModel[bytes], RootModel[bytes](b"\xff")),
        (list[Event], [Event(ID)]),
    ],
)
def test_a_value_keeps_its_types(carry: Any, annotation: Any, value: Any) -> None:
    assert repr(carry(annotation, value)) == repr(value)


@both_ways
@pytest.mark.parametrize(
    ("annotation", "value", "expected"),
    [
        (str, lazystr("Hello"), "Hello"),
        (Any, {lazystr("a"): [lazystr("b"), State.OPEN]}, {"a": ["b", "open"]}),
        (Any, SafeString("<b>"), "<b>"),
        (str, State.OPEN, "open"),
        (Any, ReturnDict(ROW, serializer=threading.Lock()), ROW),
        (dict, defaultdict(list, ROW), ROW),
        (Mapping[str, Any], MappingProxyType(ROW), ROW),
        (dict, QueryParams("a=1"), {"a": "1"}),
        (dict[str, list[str]], QueryParams("a=1&a=2&b=3"), {"a": ["1", "2"], "b": ["3"]}),
        (dict[str, str | list[str]], QueryParams("a=1&a=2"), {"a": ["1", "2"]}),
        (list, [ID, FORM], [ID, FORM.dict()]),
        (bytes, memoryview(b"\xff"), b"\xff"),
        (int, np.int64(7), 7),
        (Sequence[int], range(2), [0, 1]),
        (AbstractSet[bytes], {b"\xff"}, frozenset({b"\xff"})),
        (list[Any], [Size.SMALL, Box(ID), Pair(1, 2)], ["s", {"content": ID}, (1, 2)]),
        (list, [Hook(url="https://example.com/", data={}, token="x")], [{"url": "https://example.com/", "data": {}}]),
        (dict[str, str], FORM, FORM.dict()),
        *[(cls, FORM, FORM.dict()) for cls in (Any, dict, dict[str, Any], Mapping, dict | None)],
        (list[Box], [Box({"form": FORM})], [Box({"form": FORM.dict()})]),
        *[(cls, REPEATED, {"tag": ["a", "b"]}) for cls in (dict[str, list[str]], dict[str, list])],
    ],
    ids=lambda value: type(value).__name__,
)
def test_a_value_arrives_in_its_documented_form(carry: Any, annotation: Any, value: Any, expected: Any) -> None:
    arrived = carry(annotation, value)
    assert (type(arrived), repr(arrived)) == (type(expected), repr(expected))


@both_ways
@pytest.mark.parametrize(
    ("source", "advice"),
    [
        ("(number for number in range(2))", "list(value)"),
        ("np.array([1, 2])", "value.tolist()"),
        ("io.BytesIO(b'hunter2')", "value.read()"),
        ("SecretStr('hunter2')", "value.get_secret_value()"),
        ("ValueError('hunter2')", "str(value)"),
        ("'hunter2' + chr(0xD800)", 'value.encode(errors="replace").decode()'),
    ],
)
def test_the_code_in_a_refusal_works(carry: Any, source: str, advice: str) -> None:
    names = {**globals(), "io": io, "SecretStr": SecretStr}
    with pytest.raises((TypeError, JobError)) as refusal:
        carry(dict[str, Any], {"part": eval(source, names)})
    assert advice in str(refusal.value)
    assert "hunter2" not in str(refusal.value)
    value = eval(source, names)
    corrected = {"part": eval(advice, {"value": value})}
    assert carry(dict[str, Any], corrected) == corrected


@both_ways
@pytest.mark.parametrize(
    ("annotation", "value", "converted"),
    [
        (int, "7", 7),
        (str, ID, str(ID)),
        (UUID, str(ID), ID),
        (list[int], (1,), [1]),
        (date, datetime(2026, 5, 1), date(2026, 5, 1)),
        (Box, Crate(1, 2), Box(1)),
    ],
)
def test_a_misfit_is_converted_or_annotated(carry: Any, annotation: Any, value: Any, converted: Any) -> None:
    with pytest.raises((TypeError, JobError), match="convert the value to the annotated type, or annotate the type"):
        carry(annotation, value)
    assert carry(annotation, converted) == converted
    assert carry(annotation | type(value), value) == value


@pytest.mark.parametrize("annotation", [..., "OnlyForCheckers"])
@pytest.mark.parametrize("value", [Size.SMALL, Box(1), Pair(1, 2), Event(1)])
def test_an_instance_needs_an_annotation(annotation: Any, value: Any) -> None:
    with pytest.raises(TypeError, match="Fix: annotate it with this class"):
        pass_argument(annotation, value)
    assert repr(pass_argument(type(value), value)) == repr(value)


@both_ways
def test_other_refusals(carry: Any) -> None:
    with pytest.raises((TypeError, JobError), match=r"contains itself.*Fix: use a flat list, with ids"):
        carry(list, LOOP)
    assert carry(list, [{"id": ID, "next": ID}]) == [{"id": ID, "next": ID}]
    with pytest.raises((TypeError, JobError), match=r"Fix: .*annotate.*dict"):
        carry(ReturnDict, ReturnDict(ROW, serializer=None))
    assert carry(dict, ReturnDict(ROW, serializer=None)) == ROW


@pytest.mark.parametrize("tags", [["a"], ["a", "b"]])
def test_a_form_whose_annotation_has_lists_is_stored_as_plain_json(tags: list[str]) -> None:
    annotation = dict[str, list[str]]
    form = MultiValueDict({"name": ["ann"], "tag": tags})
    expected = dict(form.lists())
    assert json.loads(make_signature(annotation).encode((form,), {}))["arguments"] == {"value": expected}
    assert json.loads(encode_result([form], list[annotation]).removeprefix(b"=")) == [expected]


@both_ways
@pytest.mark.parametrize("annotation", [Any, dict, dict[str, str]])
@pytest.mark.parametrize("form", [REPEATED, QueryParams("tag=a&tag=b")], ids=["Django", "Starlette"])
def test_a_form_does_not_lose_one_of_several_values(carry: Any, annotation: Any, form: Any) -> None:
    with pytest.raises((TypeError, JobError), match=r"Fix: annotate the form with dict\[str, list\[str\]\]"):
        carry(annotation, form)
    assert carry(dict[str, list[str]], form) == {"tag": ["a", "b"]}


def test_tagged_arguments_are_stored_in_a_list() -> None:
    def store(image: int, content: bytes = None, *more: Any, **options: Any) -> None: ...  # noqa: RUF013

    signature = Signature(store, "f")
    assert signature.encode((7, b"a"), {}) == b'{"function":"f","arguments":{"image":7,"content":"a"}}'
    stored = b'{"function":"f","arguments":[{"plain":{"image":7},"tagged":{"content":{"$bytes":"/w=="}}}]}'
    assert signature.encode((7, b"\xff"), {}) == stored
    assert encode_result(b"\xff", bytes) == b'=~{"$bytes":"/w=="}'
    arguments = signature.decode(signature.encode((7, None, ID), {"row": ROW}))
    assert arguments == {"image": 7, "content": None, "more": (ID,), "row": ROW}


@pytest.mark.parametrize(
    "tagged",
    [
        b"[]",
        b"{}",
        b'{"value":1,"other":1}',
        b'{"value":"1"}',
        b'{"value":{"$later":1}}',
        b'{"value":{"$date":"hunter2"}}',
        b'{"value":{"$class":["Size","hunter2"]}}',
        b'{"value":{"$set":[[]]}}',
    ],
)
def test_a_job_that_does_not_fit_is_left_to_other_versions(tagged: bytes) -> None:
    with pytest.raises(UnknownCall) as error:
        make_signature(int | Size).decode(b'{"function":"f","arguments":[{"plain":{},"tagged":%b}]}' % tagged)
    assert "hunter2" not in str(error.value)


def test_a_field_may_have_an_alias() -> None:
    class Image(BaseModel):
        content: bytes = Field(alias="Content")

    image = Image(Content=b"\xff")
    assert pass_argument(Any, image) == {"Content": b"\xff"}
    assert pass_argument(Image, image) == image


def test_a_reader_need_not_have_the_class() -> None:
    stored = encode_result(Box(ID), Box)
    assert decode_result(stored, Any) == {"content": ID}
    assert decode_result(stored, Bag) == Bag(ID)  # the class was renamed


def test_an_unannotated_result_has_its_json_form() -> None:
    assert [return_result(Any, value) for value in (ID, (1, 2), Box(1))] == [str(ID), [1, 2], {"content": 1}]


async def test_values_pass_a_server_and_a_child_process(valkey: Server) -> None:
    app = RedBroker(valkey.url)

    @app.queue("rows").function(result=True, own_process=True)
    def echo(row: dict[str, Any]) -> dict[str, Any]:
        return row

    async with app:
        sent = await echo.send(ROW)
        assert await sent.result(timeout_s=60) == ROW
        status = await app.job(sent.id).status()
        assert (status.state, status.result) == ("succeeded", ROW)


class Reply[T](BaseModel):
    data: T


def test_the_advice_for_a_generic_model_without_its_parameter_works() -> None:
    with pytest.raises(JobError, match=r"create the value as Reply\[X\]"):
        decode_result(encode_result(Reply(data=ID), Reply[UUID]), Reply[UUID])
    reply = Reply[UUID](data=ID)
    assert decode_result(encode_result(reply, Reply[UUID]), Reply[UUID]) == reply


def test_a_reply_may_have_either_class_of_its_annotation() -> None:
    hook = Hook(url="https://example.com/", data={})
    assert decode_result(encode_result(hook, Reply[UUID] | Hook), Reply[UUID] | Hook) == hook
