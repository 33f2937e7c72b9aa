"""A worker calls a job function with arguments that are equal to those of its sender."""

import enum
import functools
import threading
from collections.abc import Callable
from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal
from typing import TYPE_CHECKING, Annotated, Any, Literal
from uuid import UUID

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st
from pydantic import BaseModel, Field

from redbroker.features.jobs.app.job import Job
from redbroker.features.jobs.app.signature import Signature, UnknownCall
from redbroker.features.jobs.rules.records import parse_function_name

pytestmark = pytest.mark.slow


if TYPE_CHECKING:
    from collections import OrderedDict as OnlyForCheckers


class Size(enum.Enum):
    SMALL = "s"


@dataclass
class Box:
    width: int


class Order(BaseModel):
    number: int = Field(alias="No")


class Point(msgspec.Struct):
    x: int


def called(function: Any, *args: Any, **kwargs: Any) -> Any:
    """What the function returns in a worker."""
    signature = Signature(function, "f")
    value = signature.encode(args, kwargs)
    assert parse_function_name(value) == "f"
    by_position, by_name = signature.bind(signature.decode(value), "the job")
    return function(*by_position, **by_name)


def resize(image: int, width: Annotated[int, Field(gt=0)] = 800, note: str = None, plain=None) -> Any:  # noqa: RUF013
    return image, width, note, plain


def test_only_arguments_that_were_passed_are_stored_by_name() -> None:
    value = Signature(resize, "resize").encode((7,), {"note": None})
    assert value == b'{"function":"resize","arguments":{"image":7,"note":null}}'


def test_annotated_types_arrive() -> None:
    def typed(a: datetime, b: UUID, c: Decimal, d: Size, e: list[Box], f: Order, g: Point | None, h: Box, i: set[int]):
        return a, b, c, d, e, f, g, h, i

    values = datetime.now(UTC), UUID(int=1), Decimal("1.10"), Size.SMALL, [Box(1)], Order(No=2), Point(3), Box(4), {5}
    assert called(typed, *values) == values


@given(st.lists(st.integers(), min_size=1, max_size=4), st.dictionaries(st.sampled_from("cxy"), st.text(max_size=3)))
def test_all_kinds_of_parameters_get_what_a_direct_call_gives(args: list[int], kwargs: dict[str, str]) -> None:
    def function(job: Job, a: int, /, b: int = -1, *more: int, c: str = "", **others: str) -> Any:
        return job, a, b, more, c, others

    assert called(function, *args, **kwargs) == function("the job", *args, **kwargs)


def test_decorated_functions_and_names_that_only_type_checkers_know() -> None:
    def function(rows: OnlyForCheckers, box: Box, *, job: Job | None = None) -> Any:
        return rows, box, job

    wrapper = functools.wraps(function)(lambda first, *args, **kwargs: function(first, *args, **kwargs))
    assert called(wrapper, {"a": 1}, Box(2)) == ({"a": 1}, Box(2), "the job")
    assert called(functools.partial(function, {}), Box(2)) == ({}, Box(2), "the job")


@pytest.mark.parametrize(
    ("args", "kwargs", "text"),
    [
        ((), {}, r"f\(\): missing a required argument: 'image'"),
        ((1, 2, "", 4, 5), {}, "too many positional arguments"),
        ((1,), {"image": 1}, "multiple values for argument 'image'"),
        ((1,), {"height": 1}, "unexpected keyword argument 'height'"),
        (("7",), {}, "image: Input should be a valid integer"),
        (("secret",), {}, "image: Input should be a valid integer"),
        ((None,), {}, "image: Input should be a valid integer"),
        ((1, 0), {}, "width: Input should be greater than 0"),
        ((1,), {"plain": threading.Lock()}, "plain is of type lock, which cannot be stored"),
    ],
)
def test_wrong_arguments_are_rejected_by_the_sender(args: Any, kwargs: Any, text: str) -> None:
    with pytest.raises(TypeError, match=text) as error:
        Signature(resize, "f").encode(args, kwargs)
    assert "secret" not in str(error.value)


def test_parameters_that_no_job_can_have() -> None:
    def with_a_thread(thread: threading.Thread) -> None: ...
    def bound(self, image: int) -> None: ...

    with pytest.raises(TypeError, match=r"cannot have the parameter `thread.*Fix: pass an id"):
        Signature(with_a_thread, "f")
    with pytest.raises(TypeError, match=r"Fix: `size: Annotated"):
        Signature(lambda size=Field(default=3): None, "f")  # noqa: B008
    with pytest.raises(TypeError, match="write `job: Job`"):
        Signature(bound, "f")


def test_jobs_of_other_versions_and_other_languages() -> None:
    def function(box: Box) -> None: ...

    signature = Signature(function, "größe")
    foreign = b'{"arguments": {"box": {"width": 1, "new": 2}}, "function": "f"}'
    assert (parse_function_name(foreign), signature.decode(foreign)) == ("f", {"box": Box(1)})
    assert (
        parse_function_name(b'{"function":"gr\\u00f6\\u00dfe"}')
        == parse_function_name(signature.encode((Box(1),), {}))
        == "größe"
    )
    with pytest.raises(UnknownCall, match="do not fit größe: dry_run: there is no such name"):
        signature.decode(b'{"function":"f","arguments":{"box":{"width":1},"dry_run":true}}')
    with pytest.raises(ValueError, match="not JSON"):
        signature.decode(b'{"function":"f",')
    for value in None, b"", b"[]", b'{"function":1}', b"\xff", b'{"function":"\xff"}', b'{"function":"f':
        with pytest.raises(ValueError, match="so a job is JSON such as"):
            parse_function_name(value)


def test_only_the_class_job_is_the_job() -> None:
    def function(number: Annotated[int, "Job number"], kind: Literal["Job", "CronJob"] = "CronJob") -> Any:
        return number, kind

    assert called(function, 1) == (1, "CronJob")


def test_an_old_version_does_not_convert_what_a_new_one_sends() -> None:
    def old(code: int | None = None, codes: dict[int, list[float]] | None = None) -> Any:
        return codes

    assert called(old, codes={1: [2]}) == {1: [2.0]}
    for arguments in b'{"code":"01234"}', b'{"codes":{"1":["02"]}}':
        with pytest.raises(UnknownCall):
            Signature(old, "f").decode(b'{"function":"f","arguments":%b}' % arguments)


# --- the changes that docs/guides/jobs.md allows ----------------------------------------------------------------------

ID = UUID(int=1)
CHANGES = {  # the parameters and a call, before and after; what new code gets of an old job; and old code of a new one
    "reorder": ("a: int, b: str", "1, 'x'", "b: str, a: int", "'x', 1", {"a": 1, "b": "x"}, {"a": 1, "b": "x"}),
    "add": ("a: int", "1", "a: int, b: int = 2", "1", {"a": 1, "b": 2}, {"a": 1}),
    "add and pass": ("a: int", "1", "a: int, b: int = 2", "1, 3", {"a": 1, "b": 2}, None),
    "add in between": (
        "a: int, c: int = 0",
        "1, 5",
        "a: int, b: Box = None, c: int = 0",
        "1, c=5",
        {"a": 1, "b": None, "c": 5},
        {"a": 1, "c": 5},
    ),
    "remove": ("a: int, b: int", "1, 2", "a: int, b: int = 0", "1", {"a": 1, "b": 2}, None),
    "remove the first": ("a: int, b: int", "1, 2", "b: int, a: int = 0", "2", {"a": 1, "b": 2}, None),
    "remove at last": ("a: int, b: int = 0", "1", "a: int", "1", {"a": 1}, {"a": 1, "b": 0}),
    "rename": ("a: int", "1", "b: int = 0, a: int = 0", "1", {"a": 1, "b": 0}, None),
    "rename at last": ("b: int = 0, a: int = 0", "1", "b: int", "1", {"b": 1}, {"a": 0, "b": 1}),
    "type": ("a: int", "1", "a: int | UUID", "ID", {"a": 1}, None),
    "type at last": ("a: int | UUID", "ID", "a: UUID", "ID", {"a": ID}, {"a": ID}),
    "number to text": ("a: int", "1", "a: int | str", "'1'", {"a": 1}, None),
    "one to many": ("a: int", "1", "a: int | list[int]", "[1]", {"a": 1}, None),
    "to a class": ("a: int", "1", "a: int | Box", "Box(1)", {"a": 1}, None),
    "to a struct": ("a: int", "1", "a: int | Point", "Point(1)", {"a": 1}, None),
    "text to enum": ("a: str", "'x'", "b: Size = None, a: str = ''", "Size.SMALL", {"a": "x", "b": None}, None),
}


@pytest.mark.parametrize("form", ["({})", "(job: Job, {})", "({}, /)", "({}, *more: int)", "({}) decorated"])
def test_each_allowed_change_works_in_both_directions(form: str) -> None:
    def version(parameters: str, call: str) -> tuple[Callable[[bytes], Any], bytes]:
        names = dict(globals())
        head, decorated, _ = form.format(parameters).partition(" decorated")
        exec(f"def f{head}: return {{k: v for k, v in locals().items() if len(k) == 1}}", names)
        function = functools.wraps(names["f"])(lambda *a, **k: names["f"](*a, **k)) if decorated else names["f"]
        signature = Signature(function, "f")

        def run(value: bytes) -> Any:
            try:
                args, kwargs = signature.bind(signature.decode(value), None)
            except UnknownCall:  # the job is left to the other version
                return None
            return function(*args, **kwargs)

        return run, signature.encode(*eval(f"(lambda *a, **k: (a, k))({call})"))

    for name, (before, old_call, after, new_call, in_new, in_old) in CHANGES.items():
        if "/" not in form or "=" not in new_call:
            old, old_job = version(before, old_call)
            new, new_job = version(after, new_call)
            assert (new(old_job), old(new_job)) == (in_new, in_old), name
            assert new(new_job) is not None, name
