"""Logs of a worker: standard library loggers, formatted by structlog as text or JSON, written to standard error.

Only `configure` imports structlog, because most commands do not log.
"""

from __future__ import annotations

import contextlib
import functools
import io
import json
import logging
import os
import re
import sys
from collections.abc import MutableMapping
from traceback import format_exception
from typing import Any, TextIO

QUIET = ("asyncio", "redis", "uvicorn", "uvicorn.access")
"""Libraries whose log lines are shown from WARNING on."""
FIELDS: dict[str, object] = {}
"""Fields of every log line of this process."""


class StderrHandler(logging.Handler):
    """Writes to standard error."""

    def __init__(self, form: str) -> None:
        super().__init__()
        self.form = form
        self.formatter = _formatter(form)

    def format(self, record: logging.LogRecord) -> str:
        if record.name == "redbroker.audit":  # always JSON
            return json_for(sys.stderr, record.getMessage())
        return super().format(record)

    def emit(self, record: logging.LogRecord) -> None:
        try:
            sys.stderr.write(self.format(record) + "\n")
        except Exception:
            self.handleError(record)


def printable(text: str) -> str:
    """The text with control characters escaped (`\\x1b`), so that a name cannot control the terminal."""
    if text.isprintable():
        return text
    return "".join(each if each.isprintable() else each.encode("unicode_escape").decode() for each in text)


def printable_lines(text: str) -> str:
    """The text with control characters escaped, except line ends."""
    return "\n".join(map(printable, text.split("\n")))


@functools.cache
def escape_own_logs() -> None:
    """For the SDK: escape its log records, whatever handlers and formats the program has. Others do not change.

    A filter would apply to only one logger, and programs replace the record factory.
    """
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
        parts = format_exception(*record.exc_info)  # frames are indented, and the texts of exceptions are not
        shown = [printable_lines(each) if each[0] in " \n" else printable(each[:-1]) + "\n" for each in parts]
        if shown != parts:
            record.exc_text = "".join(shown)[:-1]
    if not (message := record.getMessage()).isprintable():
        record.msg = printable(message)
        record.args = ()


def json_for(stream: TextIO, text: str) -> str:
    """The same JSON for a terminal, where the characters from U+007F to U+009F would be commands; or else unchanged."""
    return re.sub("[\x7f-\x9f]", lambda found: f"\\u{ord(found[0]):04x}", text) if stream.isatty() else text


def text_or_base64(data: Any) -> str | dict[str, str] | None:
    """Bytes as a string if they are UTF-8, else as `{"base64": …}`. `produce --json` accepts both."""
    if data is None:
        return None
    try:
        return bytes(data).decode()
    except UnicodeDecodeError:
        from base64 import b64encode

        return {"base64": b64encode(data).decode()}


def configure(form: str, level: str) -> None:
    """Send all loggers through one handler, as text or JSON, from this level on."""
    root = logging.getLogger()
    root.handlers[:] = [StderrHandler(form)]
    root.setLevel(level.upper())
    for name in QUIET:
        logging.getLogger(name).setLevel(max(logging.WARNING, root.level))


def _printable_event(_logger: object, _method: str, event: MutableMapping[str, Any]) -> MutableMapping[str, Any]:
    """Escape control characters: a name that a client chose must not start a new log line."""
    event["event"] = printable(str(event["event"]))
    return event


def report(sentence: str) -> None:
    """Write an error of this command to standard error: as a sentence, or as JSON where logs are JSON."""
    handler = next(iter(logging.getLogger().handlers), None)
    form = handler.form if isinstance(handler, StderrHandler) else os.environ.get("REDBROKER_LOG_FORMAT", "")
    if "json" in form.lower():  # it may have quotes
        print(json.dumps({"event": sentence, "level": "critical", "logger": "redbroker"}), file=sys.stderr)
    else:
        print("redbroker:", printable_lines(sentence), file=sys.stderr)


def _formatter(form: str) -> logging.Formatter:
    import structlog

    shared: list[structlog.typing.Processor] = [
        structlog.stdlib.add_log_level,
        structlog.stdlib.add_logger_name,
        structlog.stdlib.ExtraAdder(),
        lambda _logger, _method, event: {**event, **FIELDS},
        structlog.processors.TimeStamper(fmt="iso", utc=form == "json"),
    ]

    def traceback(stream: TextIO, failure: Any) -> None:
        """The default contains the values of local variables, for example passwords."""
        structlog.dev.plain_traceback(text := io.StringIO(), failure)
        stream.write(printable_lines(text.getvalue()))

    last: list[structlog.typing.Processor] = (
        [structlog.processors.format_exc_info, structlog.processors.JSONRenderer()]
        if form == "json"
        else [
            _printable_event,
            structlog.dev.ConsoleRenderer(colors=sys.stderr.isatty(), exception_formatter=traceback),
        ]
    )
    return structlog.stdlib.ProcessorFormatter(
        foreign_pre_chain=shared,
        processors=[structlog.stdlib.ProcessorFormatter.remove_processors_meta, *last],
    )
