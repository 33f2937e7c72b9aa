"""Logs of a worker: standard library loggers, formatted by structlog as text or JSON, written to standard error.

Only `configure_logging` imports structlog, because most commands do not log.
"""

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

QUIET_LIBRARIES = ("asyncio", "redis", "uvicorn", "uvicorn.access")
"""Libraries whose log lines are shown from WARNING on."""
PROCESS_LOG_FIELDS: dict[str, object] = {}
"""Fields of every log line of this process."""


class SharedTraceback(tuple[Any, Any, Any]):
    """An `exc_info` whose traceback is in the log already. Handlers get all of it, but formatters print only `note`."""

    note: str

    @classmethod
    def of(cls, error: BaseException, first_name: str) -> SharedTraceback:
        """Return the `exc_info` of an error whose traceback was logged with the line about `first_name`."""
        exc_info = cls((type(error), error, error.__traceback__))
        exc_info.note = f"  The traceback is the same as for {first_name}."
        return exc_info


class StderrHandler(logging.Handler):
    """Writes log records to standard error, as JSON if `log_format` is "json", and else as text."""

    def __init__(self, log_format: str) -> None:
        super().__init__()
        self.log_format = log_format
        self.formatter = _build_formatter(log_format)

    def format(self, record: logging.LogRecord) -> str:
        if record.name == "redbroker.audit":  # always JSON
            return escape_json_for_terminal(sys.stderr, record.getMessage())
        return super().format(record)

    def emit(self, record: logging.LogRecord) -> None:
        try:
            sys.stderr.write(self.format(record) + "\n")
        except Exception:
            self.handleError(record)


def escape_controls(string: str) -> str:
    """Escape the control characters in a string (as `\\x1b`), so that a name cannot control the terminal."""
    if string.isprintable():
        return string
    return "".join(char if char.isprintable() else char.encode("unicode_escape").decode() for char in string)


def escape_controls_in_lines(string: str) -> str:
    """Escape the control characters in a string, but keep its line breaks."""
    return "\n".join(map(escape_controls, string.split("\n")))


@functools.cache
def escape_own_logs() -> None:
    """Escape control characters in all future log records of RedBroker, whatever handlers the program has.

    The SDK needs this, because there the user's program configures logging. Records of other loggers do not change.

    It patches `Logger.makeRecord`, only at the first call. A logging filter would not do, because it applies to only
    one logger. Neither would a record factory, because programs replace it with their own.
    """
    make_record = logging.Logger.makeRecord

    @functools.wraps(make_record)
    def make_escaped_record(logger: logging.Logger, *args: Any, **kwargs: Any) -> logging.LogRecord:
        record = make_record(logger, *args, **kwargs)
        if logger.name.startswith("redbroker.") and logger.name != "redbroker.audit":  # the audit log is JSON
            with contextlib.suppress(Exception):  # an argument cannot be formatted: the handler reports that
                _escape_record(record)
        return record

    logging.Logger.makeRecord = make_escaped_record  # type: ignore[method-assign,assignment]


def _escape_record(record: logging.LogRecord) -> None:
    """Escape control characters in the message and the traceback of a record, in place.

    A message or traceback without control characters is left untouched. That matters because error trackers group
    records by the template in `msg`, and formatters use their own traceback style only if `exc_text` is not set.
    A `SharedTraceback` gets its note there.
    """
    if isinstance(record.exc_info, SharedTraceback):
        record.exc_text = escape_controls(record.exc_info.note)
    elif record.exc_info:
        parts = format_exception(*record.exc_info)
        escaped_parts = [_escape_traceback_part(part) for part in parts]
        if escaped_parts != parts:
            record.exc_text = "".join(escaped_parts)[:-1]  # without the last line break
    message = record.getMessage()
    if not message.isprintable():
        record.msg = escape_controls(message)
        record.args = ()


def _escape_traceback_part(part: str) -> str:
    """Escape the control characters in one item of the list that `traceback.format_exception` returns.

    A stack frame keeps its line breaks. An exception's message keeps only the final one, so that it cannot fake further
    log lines.
    """
    if part[0] in " \n":  # frames are indented, and the messages of exceptions are not
        return escape_controls_in_lines(part)
    return escape_controls(part[:-1]) + "\n"


def escape_json_for_terminal(stream: TextIO, string: str) -> str:
    """Return the JSON `string` in a form that is safe to write to `stream`.

    JSON allows the control characters U+007F to U+009F unescaped, but a terminal would execute them. So they are
    escaped if the stream is a terminal.
    """
    if not stream.isatty():
        return string
    return re.sub("[\x7f-\x9f]", lambda match: f"\\u{ord(match[0]):04x}", string)


def to_string_or_base64(data: Any) -> str | dict[str, str] | None:
    """Return bytes as a string if they are UTF-8, and else as `{"base64": …}`. `produce --json` accepts both."""
    if data is None:
        return None
    try:
        return bytes(data).decode()
    except UnicodeDecodeError:
        from base64 import b64encode

        return {"base64": b64encode(data).decode()}


def configure_logging(log_format: str, level: str) -> None:
    """Replace the root logger's handlers by one that writes to standard error, as text or JSON, from this level on."""
    root = logging.getLogger()
    root.handlers[:] = [StderrHandler(log_format)]
    root.setLevel(level.upper())
    for name in QUIET_LIBRARIES:
        logging.getLogger(name).setLevel(max(logging.WARNING, root.level))


def _escape_event(_logger: object, _method: str, event: MutableMapping[str, Any]) -> MutableMapping[str, Any]:
    """Escape control characters in the log message, as a structlog processor.

    A message can contain a name that a client has chosen, and a line break in it would fake a new log line.
    """
    event["event"] = escape_controls(str(event["event"]))
    return event


def report_error(message: str) -> None:
    """Write the error that ends this command to standard error: as JSON if logs are JSON, and else as plain text.

    If logging is not configured yet, the environment variable says which format logs have.
    """
    handler = next(iter(logging.getLogger().handlers), None)
    log_format = (
        handler.log_format if isinstance(handler, StderrHandler) else os.environ.get("REDBROKER_LOG_FORMAT", "")
    )
    if "json" in log_format.lower():  # the variable's value may still have quotes around it
        print(json.dumps({"event": message, "level": "critical", "logger": "redbroker"}), file=sys.stderr)
    else:
        print("redbroker:", escape_controls_in_lines(message), file=sys.stderr)


def _build_formatter(log_format: str) -> logging.Formatter:
    """Build a formatter that adds level, logger, extra fields and time to each record, and writes JSON or text."""
    import structlog

    field_processors: list[structlog.typing.Processor] = [
        structlog.stdlib.add_log_level,
        structlog.stdlib.add_logger_name,
        structlog.stdlib.ExtraAdder(),
        lambda _logger, _method, event: {**event, **PROCESS_LOG_FIELDS},
        structlog.processors.TimeStamper(fmt="iso", utc=log_format == "json"),
        structlog.contextvars.merge_contextvars,
    ]

    def write_traceback(stream: TextIO, exc_info: Any) -> None:
        """Write an escaped traceback. structlog's default would show local variables, for example passwords."""
        buffer = io.StringIO()
        structlog.dev.plain_traceback(buffer, exc_info)
        stream.write(escape_controls_in_lines(buffer.getvalue()))

    renderers: list[structlog.typing.Processor]
    if log_format == "json":
        renderers = [structlog.processors.format_exc_info, structlog.processors.JSONRenderer()]
    else:
        console = structlog.dev.ConsoleRenderer(colors=sys.stderr.isatty(), exception_formatter=write_traceback)
        renderers = [_escape_event, console]
    return structlog.stdlib.ProcessorFormatter(
        foreign_pre_chain=field_processors,
        processors=[structlog.stdlib.ProcessorFormatter.remove_processors_meta, *renderers],
    )
