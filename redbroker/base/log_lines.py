"""Keeps users' text on its line in the log of the SDK, whatever handlers and formats the program has.

A key, a header or the text of an exception could otherwise forge log lines, or control a terminal. This wraps
`Logger.makeRecord`: a filter would apply to only one logger, and programs replace the record factory.
"""

from __future__ import annotations

import contextlib
import functools
import logging
import traceback
from typing import Any

from redbroker.base.logs import printable, printable_lines


@functools.cache
def escape_own_logs() -> None:
    """From now on, escape control characters in the log records of RedBroker. Other records do not change."""
    make_record = logging.Logger.makeRecord

    @functools.wraps(make_record)
    def escaped(logger: logging.Logger, *args: Any, **kwargs: Any) -> logging.LogRecord:
        record = make_record(logger, *args, **kwargs)
        if logger.name.startswith("redbroker.") and logger.name != "redbroker.audit":  # that one is JSON
            with contextlib.suppress(Exception):  # from an argument without a text: the handler reports that
                _escape(record)
        return record

    logging.Logger.makeRecord = escaped  # type: ignore[method-assign,assignment]


def _escape(record: logging.LogRecord) -> None:
    """Change only what must change: trackers group records by `msg`, and formatters have their own tracebacks."""
    if record.exc_info:
        parts = traceback.format_exception(*record.exc_info)  # frames are indented, and the texts of exceptions are not
        shown = [printable_lines(each) if each[0] in " \n" else printable(each[:-1]) + "\n" for each in parts]
        if shown != parts:
            record.exc_text = "".join(shown)[:-1]
    if not (message := record.getMessage()).isprintable():
        record.msg, record.args = printable(message), ()
