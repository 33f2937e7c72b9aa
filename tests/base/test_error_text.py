"""Exceptions as text. Making the text never raises."""

from __future__ import annotations

from redbroker.base.error_text import LoggedTracebacks, cause_of, line_of, traceback_of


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
    assert cause_of(ValueError("wrong")) == "ValueError: wrong"
    assert cause_of(ValueError()) == "ValueError"
    assert cause_of(SilentError()) == "SilentError: its text cannot be made (ValueError)"


def test_the_line_of_code_that_raised() -> None:
    assert line_of(caught()).startswith(" (test_error_text.py:")
    assert line_of(caught()).endswith(" in total_of)")
    assert line_of(ValueError()) == ""


def test_a_traceback_is_cut_at_its_beginning() -> None:
    whole = traceback_of(caught(), 3_000)
    assert whole.endswith("KeyError: 'cents'\n")
    assert "in total_of" in whole
    assert whole.endswith(traceback_of(caught(), 30))
    assert len(traceback_of(caught(ValueError("é" * 100)), 50).encode()) <= 50
    assert "SilentError" in traceback_of(caught(SilentError()), 3_000)


def test_the_traceback_of_each_line_of_code_is_logged_once() -> None:
    tracebacks = LoggedTracebacks()
    assert [tracebacks.new(caught()) is not None for _ in range(3)] == [True, False, False]
    assert tracebacks.new(caught(ValueError())) is not None
    assert tracebacks.new(ValueError()) is None
