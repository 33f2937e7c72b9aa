"""Passes the log records of a child to handlers in the app. Their threads, sockets and buffers exist only there."""

import contextlib
import functools
import logging
import os
import socket
import sys
from typing import Any

from redbroker.features.jobs.app.processes.failures import Failure, describe, rebuild, to_string
from redbroker.features.jobs.app.processes.messages import send

PRIMITIVE_TYPES = (bool, int, float, str, type(None))
DEPTH_MAX = 8


def find_app_handlers() -> dict[int, logging.Handler]:
    """Return all log handlers by id, except those that only write to a file or a terminal: a child does that itself."""
    handlers = {}
    for logger in [logging.root, *logging.root.manager.loggerDict.values()]:
        for handler in getattr(logger, "handlers", ()):  # a placeholder has none
            writes_to_file = type(handler) is logging.FileHandler
            writes_to_terminal = hasattr(handler, "stream") and handler.stream in (sys.stdout, sys.stderr)
            if not (writes_to_file or writes_to_terminal):
                handlers[id(handler)] = handler
    return handlers


def forward_to_app(handlers: dict[int, logging.Handler], calls: socket.socket) -> None:
    """Patch the handlers in a child, so that they send each record that their filters accept to the app."""
    pid = os.getpid()

    def emit(handler: logging.Handler, record: logging.LogRecord) -> None:
        try:
            if os.getpid() != pid:  # the job has forked again; that process uses the handler's original `emit`
                return type(handler).emit(handler, record)
            line = None
            if handler.formatter is not None:  # format in the child, which has the objects and context variables
                with contextlib.suppress(Exception):  # if it fails, the app formats the record
                    line = handler.format(record)
            is_structured = isinstance(record.msg, dict) and not record.args  # such a message stays a dict
            message = record.msg if is_structured else record.getMessage()
            error = record.exc_info[1] if record.exc_info else None
            fields = to_json_types(vars(record) | {"msg": message, "args": None, "exc_info": None})
            failure = None if error is None else describe(error)
            send(calls, "log", id(handler), fields, failure, line if type(line) is str else None)
        except Exception:
            handler.handleError(record)

    for patched_handler in handlers.values():
        vars(patched_handler).update(
            emit=functools.partial(emit, patched_handler), flush=lambda: None, close=lambda: None
        )


def emit_in_app(handler: logging.Handler, fields: dict[str, Any], failure: Failure | None, line: str | None) -> None:
    """Give a handler of the app the log record of a child. If the child has formatted it, the handler uses `line`."""
    record = logging.makeLogRecord(fields)
    try:
        if failure is not None:
            error = rebuild(failure)
            record.exc_info = type(error), error, error.__traceback__
        with handler.lock or contextlib.nullcontext(), contextlib.ExitStack() as stack:
            if line is not None and "format" not in vars(handler):
                # Replace `format` of this one object, until the record is emitted.
                original_format = handler.format
                vars(handler)["format"] = lambda emitted: line if emitted is record else original_format(emitted)
                stack.callback(delattr, handler, "format")
            handler.emit(record)
    except Exception:
        handler.handleError(record)


def to_json_types(value: Any, *container_ids: int) -> Any:
    """Return a copy of `value` that has only the types of JSON. Other objects are converted to strings.

    So are containers that are nested more than `DEPTH_MAX` deep. `container_ids` are the ids of the containers around
    `value`: if `value` is one of them, that is a cycle, which becomes "...".
    """
    if id(value) in container_ids:
        return "..."
    can_descend = len(container_ids) < DEPTH_MAX
    if can_descend and isinstance(value, dict):
        keys = [key if type(key) in PRIMITIVE_TYPES else to_string(key) for key in value]
        items = zip(keys, value.values(), strict=False)
        return {key: to_json_types(item, id(value), *container_ids) for key, item in items}
    if can_descend and isinstance(value, list | tuple):
        return [to_json_types(item, id(value), *container_ids) for item in value]
    return value if type(value) in PRIMITIVE_TYPES else to_string(value)
