"""Exceptions as text. Making the text never raises."""

from __future__ import annotations

from redbroker.base.error_text import LoggedTracebacks, format_error, format_error_location, format_traceback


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
