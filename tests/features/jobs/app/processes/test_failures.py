"""Exceptions on their way from a child to the app."""

import json
import sys
import threading
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pydantic
import pytest

from redbroker import TryAgain
from redbroker.base.error_text import format_error, format_error_location, format_traceback
from redbroker.features.jobs.app.answers import decode_answer, encode_answer
from tests.support.children import children


class Declined(Exception):
    """Pickle calls it with one argument."""

    def __init__(self, card: str, code: int) -> None:
        super().__init__(f"{card} declined with {code}")


class Prefixed(OSError):
    """Pickle repeats its prefix."""

    def __init__(self, text: str) -> None:
        super().__init__(f"disk: {text}")


@dataclass(frozen=True)
class Frozen(Exception):
    lock: Any


class TooDear(Exception):
    """Pickle drops its slot, and passes its limit as the product."""

    __slots__ = ("product",)

    def __init__(self, product: str, limit: int = 0) -> None:
        super().__init__(limit)
        self.product = product

    def __str__(self) -> str:
        return "too dear"


class NoText(Exception):
    def __str__(self) -> str:
        raise ZeroDivisionError


def local_class() -> type[Exception]:
    class Local(LookupError):
        pass

    return Local


async def raised_by(function: Callable[[Any], Any]) -> Exception:
    async with children(function) as c:
        try:
            await c.run(function)
        except Exception as error:
            return error
    raise AssertionError


async def test_class_and_text_arrive_also_if_pickle_loses_them() -> None:
    with pytest.raises(pydantic.ValidationError) as invalid:
        pydantic.TypeAdapter(int).validate_python("x")
    errors = [
        KeyError("a"),
        FileNotFoundError(2, "No such file", "a.png"),
        json.JSONDecodeError("bad", "{", 1),
        Declined("visa", 51),
        Prefixed("full"),
        Frozen(threading.Lock()),
        NoText(),
        ValueError(threading.Lock()),
        local_class()("first"),
        local_class()("second"),
        TryAgain("30s"),
        TimeoutError("own"),
        invalid.value,
        ExceptionGroup("two", [KeyError(1), Declined("visa", 51)]),
        ExceptionGroup("one", [KeyError(1)]),
    ]

    def fail(_: Any, number: int) -> None:
        raise errors[number]

    async with children(fail) as c:
        for number, expected in enumerate(errors):
            with pytest.raises(type(expected)) as raised:
                await c.run(fail, number)
            assert format_error(raised.value) == format_error(expected)
            assert getattr(raised.value, "delay_ms", None) == getattr(expected, "delay_ms", None)
            inner = [
                [format_error(each) for each in getattr(one, "exceptions", ())] for one in (raised.value, expected)
            ]
            assert inner[0] == inner[1]


async def test_attributes_arrive_also_if_pickle_loses_their_exception() -> None:
    def fail(_: Any) -> None:
        error = Declined("visa", 51)
        vars(error).update(details={"limits": (3, Path("a"))}, lock=threading.Lock())
        raise error

    assert vars(await raised_by(fail)) == {"details": {"limits": (3, Path("a"))}}


async def test_an_answer_is_stored_as_it_was_raised() -> None:
    class Local(TooDear):
        pass

    errors = [TooDear("apple", 5), Local("apple", 5), Declined("visa", 51), Prefixed("full")]

    def fail(_: Any, number: int) -> None:
        raise errors[number]

    answers = (TooDear, Declined, Prefixed)
    async with children(fail) as c:
        for number, expected in enumerate(errors):
            with pytest.raises(answers) as raised:
                await c.run(fail, number)
            arrived = decode_answer(encode_answer(raised.value, answers) or b"", answers)
            assert (arrived.args, str(arrived)) == (expected.args, str(expected))
            assert getattr(arrived, "product", None) == getattr(expected, "product", None)


async def test_a_class_that_only_the_child_has_imported_keeps_its_name_and_bases(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "late_library.py").write_text("class Late(ConnectionError): pass")
    monkeypatch.syspath_prepend(tmp_path)

    def fail(_: Any) -> None:
        raise __import__("late_library").Late("reset")

    error = await raised_by(fail)
    assert isinstance(error, ConnectionError)
    assert format_error(error) == "Late: reset"
    assert "late_library" not in sys.modules


async def test_the_traceback_has_the_lines_of_the_child_and_its_causes() -> None:
    def charge() -> None:
        raise Declined("visa", 51)

    def bill(_: Any) -> None:
        try:
            charge()
        except Declined as error:
            error.add_note("a note")
            raise ValueError("not paid") from error

    error = await raised_by(bill)
    assert format_error_location(error) == f" (test_failures.py:{bill.__code__.co_firstlineno + 5} in bill)"
    text = format_traceback(error, 10_000)
    assert 'in charge\n    raise Declined("visa", 51)\n' in text
    assert "Declined: visa declined with 51\na note\n\nThe above exception was the direct cause" in text
    assert text.endswith('raise ValueError("not paid") from error\nValueError: not paid\n')


async def test_sys_exit_is_a_failure_as_in_a_thread() -> None:
    assert format_error(await raised_by(lambda _: sys.exit(2))) == "RuntimeError: The handler raised SystemExit(2)."
