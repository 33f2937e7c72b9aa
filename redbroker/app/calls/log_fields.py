"""Adds `topic`, `partition`, `offset`, `group` and `attempt` to each log record of a handler or job.

    logging.basicConfig(format="%(topic)s/%(partition)d/%(offset)d attempt %(attempt)d: %(message)s")
    structlog.configure(processors=[add_log_fields, …])

RedBroker wraps two methods of `logging`, for the whole process:

    Logger.makeRecord     adds the fields after `extra=`, so that those of the program win
    PercentStyle.format   has values for missing fields, so that a format like the first one works outside of handlers

Each public hook of `logging` fails a program with such a format (tried with Python 3.14):

    a record factory          `extra={"topic": …}` raises KeyError
    one that adds a filter    lines are lost once the program sets its own factory
    `setLoggerClass`          lines of the root logger and of earlier loggers are lost
    a filter on handlers      lines of handlers that the program adds later are lost

All of them would also put placeholders into each record outside of handlers. JSON formatters would show these, and
they would replace the `defaults` of a formatter.

The fields are computed only if something is logged.
"""

import copy
import functools
import logging
from collections.abc import Callable, MutableMapping
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any

from redbroker.base.background import get_running_loop_or_none
from redbroker.base.logs import escape_controls
from redbroker.client.failure_headers import find_earlier_attempts

if TYPE_CHECKING:
    from redbroker.client.types import ConsumerRecord

__all__ = ["LogFields", "add_log_fields", "describe_record", "log_fields", "wrap_formats", "wrap_logging"]


DEFAULT_FIELDS = {"topic": "-", "partition": -1, "offset": -1, "group": "-", "attempt": 0}
"""What a format shows outside of handlers. Numbers stay numbers, for `%(offset)d`."""


class LogFields:
    """Within `with`, log records have the fields that `describe(*arguments)` returns. Tasks inherit them.

    It also carries the `errors` of `attempt_errors.py`, because a second context variable would slow down each call.
    For a batch, whose fields name only the first record, `after_set_ids` has the header `rb-after-set` of all.
    """

    __slots__ = ("_token", "after_set_ids", "arguments", "describe", "errors", "has_ended")

    def __init__(self, describe: Callable[..., dict[str, Any]], *arguments: Any) -> None:
        self.describe = describe
        self.arguments = arguments
        self.after_set_ids = ""
        self.has_ended = False

    def begin(self, errors: dict[int, Any] | None) -> None:
        """Make these the current fields, for an attempt that collects its `errors` or, with None, does not."""
        self.errors = errors
        self._token = CURRENT.set(self)

    def end(self, is_garbage_collected: bool) -> None:
        """Restore the earlier fields, unless Python garbage collects the coroutine of a closed event loop.

        That can happen in another context, where `reset` would raise.
        """
        self.has_ended = True
        if not is_garbage_collected:
            CURRENT.reset(self._token)

    def __enter__(self) -> None:
        outer = CURRENT.get()
        self.begin(None if outer is None else outer.errors)

    def __exit__(self, error_type: object, error: object, trace: object) -> None:
        self.end(is_garbage_collected=error_type is GeneratorExit)


CURRENT: ContextVar[LogFields | None] = ContextVar("redbroker_log_fields", default=None)


def describe_record(record: ConsumerRecord, topic: str, group: str, attempt: int | None = None) -> dict[str, Any]:
    """Return the log fields of a record: its topic, partition, offset, group and attempt number.

    For a job, pass its `attempt`. Without it, the record belongs to a handler that subscribes to `topic`, and the
    attempt is read from its headers. For a record in a retry topic, the fields have the position of the original
    record.
    """
    if attempt is not None:
        values = (record.topic, record.partition, record.offset, group, attempt)
    else:
        origin = find_earlier_attempts(record, topic)
        original_topic = escape_controls(origin.topic)  # any producer can have written it into a header
        values = (original_topic, origin.partition, origin.offset, group, origin.attempts + 1)
    return dict(zip(DEFAULT_FIELDS, values, strict=True))


def log_fields() -> dict[str, Any]:
    """Return the fields of the handler or job that runs. Outside of them, there are none."""
    current = get_current_fields()
    return {} if current is None else current.describe(*current.arguments)


def get_current_fields() -> LogFields | None:
    """Return the `LogFields` of the handler or job that runs, or None outside of them."""
    current = CURRENT.get()
    # After the handler has ended, a task that it has started may work for other records, so it gets no fields. A
    # thread, which has no event loop, keeps them: it still runs the same call after `timeout_s`.
    if current is not None and current.has_ended and get_running_loop_or_none() is not None:
        return None
    return current


def get_current_record() -> tuple[ConsumerRecord, str, str] | None:
    """Return the record, the topic and the group of the handler or job that runs, or None outside of them."""
    current = get_current_fields()
    if current is None or current.describe is not describe_record:
        return None
    record, topic, group, *_ = current.arguments
    return record, topic, group


def add_log_fields[Event: MutableMapping[str, Any]](_logger: object, _method: str, event: Event) -> Event:
    """Add the fields of the running handler or job to an event of structlog, and return the event.

        structlog.configure(processors=[add_log_fields, structlog.processors.JSONRenderer()])

    The fields are `topic`, `partition`, `offset`, `group` and `attempt`. Those that the event has stay as they are.
    Outside of handlers and jobs, nothing is added.
    """
    for name, value in log_fields().items():
        event.setdefault(name, value)
    return event


@functools.cache
def wrap_logging() -> None:
    """Patch `logging`, once per process: records get the fields, and formats get defaults for missing ones."""
    wrap_formats()
    make_record = logging.Logger.makeRecord

    @functools.wraps(make_record)
    def with_fields(*args: Any, **kwargs: Any) -> logging.LogRecord:
        record = make_record(*args, **kwargs)
        if CURRENT.get() is not None:
            add_log_fields(_logger=None, _method="", event=record.__dict__)
        return record

    logging.Logger.makeRecord = with_fields  # type: ignore[method-assign]


@functools.cache
def wrap_formats() -> None:
    """Patch `logging`, once per process, so that a format which names a missing field of ours shows its default.

    This changes only lines that would otherwise fail.
    """
    format_record = logging.PercentStyle.format

    @functools.wraps(format_record)
    def with_defaults(style: logging.PercentStyle, record: logging.LogRecord) -> str:
        try:
            return format_record(style, record)
        except ValueError as error:
            cause = error.__context__
            lacks_our_field = isinstance(cause, KeyError) and cause.args[0] in DEFAULT_FIELDS
            if not lacks_our_field:
                raise
        # The format names one of our fields, but the record is from outside a handler. Format a copy with defaults.
        filled = copy.copy(record)
        formatter_defaults = getattr(style, "_defaults", None) or {}
        filled.__dict__ = {**DEFAULT_FIELDS, **formatter_defaults, **record.__dict__}
        return format_record(style, filled)

    logging.PercentStyle.format = with_defaults  # type: ignore[method-assign,assignment]
