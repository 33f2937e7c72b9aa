"""Exceptions as text. Making the text never raises."""

import functools
import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import sqlalchemy as sa

from redbroker import RedBroker
from redbroker.base.error_text import (
    SHARED_S,
    LoggedTracebacks,
    format_error,
    format_error_location,
    format_traceback,
    parse_error_location,
)


class SilentError(Exception):
    def __str__(self) -> str:
        raise ValueError("no text")


def total_of(order: dict[str, int]) -> int:
    return order["cents"]


def caught(error: BaseException | None = None) -> BaseException:
    try:
        if error is not None:
            raise error
        total_of({})
    except BaseException as raised:
        return raised
    raise AssertionError


def test_a_cause_contains_class_and_text_even_if_str_raises() -> None:
    assert format_error(ValueError("wrong")) == "ValueError: wrong"
    assert format_error(ValueError()) == "ValueError"
    assert format_error(SilentError()) == "SilentError: its text cannot be made (ValueError)"


def test_the_line_of_code_that_raised() -> None:
    assert format_error_location(caught()).startswith(" (test_error_text.py:")
    assert format_error_location(caught()).endswith(" in total_of)")
    assert format_error_location(ValueError()) == ""


def test_a_traceback_is_cut_at_its_beginning() -> None:
    whole = format_traceback(caught(), 3_000)
    assert whole.endswith("KeyError: 'cents'\n")
    assert "in total_of" in whole
    assert whole.endswith(format_traceback(caught(), 30))
    assert len(format_traceback(caught(ValueError("é" * 100)), 50).encode()) <= 50
    assert "SilentError" in format_traceback(caught(SilentError()), 3_000)


def test_the_traceback_of_each_line_of_code_is_logged_once() -> None:
    tracebacks = LoggedTracebacks()
    assert [tracebacks.return_if_new(caught()) is not None for _ in range(3)] == [True, False, False]
    assert tracebacks.return_if_new(caught(ValueError())) is not None
    assert tracebacks.return_if_new(ValueError()) is None


def test_an_error_line_refers_to_an_equal_one_of_the_last_hour() -> None:
    now_s = 0.0
    tracebacks = LoggedTracebacks(lambda: now_s)
    error = caught()
    assert tracebacks.return_if_new(error) is error  # the log may leave that line out
    assert tracebacks.share(error, "orders:0:1") is error
    exc_info = tracebacks.share(error, "orders:0:2")
    assert exc_info == (KeyError, error, error.__traceback__)
    assert exc_info.note.endswith("orders:0:1.")
    with_cause = caught()
    with_cause.__cause__ = OSError()
    assert tracebacks.share(with_cause, "orders:0:3") is with_cause
    now_s += SHARED_S
    assert tracebacks.share(error, "orders:0:4") is error


def query_missing_table() -> None:
    with sa.create_engine("sqlite://").connect() as db:
        db.execute(sa.text("SELECT * FROM missing"))


def parse_nothing() -> None:
    json.loads("")


def raised_by(function: Callable[[], object]) -> BaseException:
    with pytest.raises(Exception, match=r".") as failure:
        function()
    return failure.value.with_traceback(failure.tb.tb_next)


@pytest.mark.parametrize("function", [query_missing_table, parse_nothing])
def test_the_location_is_not_that_of_a_library(function: Callable[[], None]) -> None:
    error = raised_by(function)
    assert format_error_location(error).endswith(f" in {function.__name__})")
    text = format_traceback(error, 600)
    assert f", in {function.__name__}\n" in text
    assert text.endswith(f"{error}\n")
    assert len(text.encode()) <= 600


def test_an_error_without_a_line_of_the_user_has_no_location() -> None:
    assert format_error_location(raised_by(functools.partial(sa.create_engine, "nothing"))) == ""


@pytest.mark.parametrize("file", ["/venv/lib/python3/site-packages/shop/billing.py", "<stdin>"])
def test_a_service_is_no_library_wherever_it_is(file: str) -> None:
    service: dict[str, Any] = {"sa": sa}
    exec(compile("def bill(order):\n    sa.create_engine(order)", file, "exec"), service)
    RedBroker("embedded:").topic("orders").subscribe(group="g")(service["bill"])
    error = raised_by(functools.partial(service["bill"], "nothing"))
    assert format_error_location(error) == f" ({Path(file).name}:2 in bill)"


@pytest.mark.parametrize("bytes_max", [600, 3_000, 100_000])
@pytest.mark.parametrize("fail", [lambda: json.loads("{"), lambda: sa.create_engine("sqlite:////no/db").connect()])
def test_a_stored_traceback_gives_the_location_that_the_log_shows(fail: Callable[[], object], bytes_max: int) -> None:
    with pytest.raises((ValueError, sa.exc.OperationalError)) as failure:
        fail()
    location = parse_error_location(format_traceback(failure.value, bytes_max))
    assert location.endswith("in <lambda>")
    assert f" ({location})" == format_error_location(failure.value)


def test_the_standard_library_of_another_machine_is_no_location() -> None:
    own_frame = '  File "/app/shop.py", line 3, in bill\n'
    standard_frame = '  File "/opt/other/lib/python3.14/json/decoder.py", line 9, in decode\n'
    assert parse_error_location(own_frame + standard_frame) == "shop.py:3 in bill"
    assert parse_error_location(standard_frame) == ""
