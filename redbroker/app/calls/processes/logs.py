"""Passes the log records of a child to handlers in the app. Their threads, sockets and buffers exist only there."""

from __future__ import annotations

import contextlib
import functools
import logging
import os
import socket
import sys
from typing import Any

from redbroker.app.calls.processes.failures import PLAIN, Failure, describe, rebuild, text_of
from redbroker.app.calls.processes.messages import send

DEPTH_MAX = 8


def handlers_of_app() -> dict[int, logging.Handler]:
    """The handlers by id, except those that only write to a file or a terminal: a child does that itself."""
    loggers = [logging.root, *logging.root.manager.loggerDict.values()]
    return {
        id(each): each
        for logger in loggers
        for each in getattr(logger, "handlers", ())
        if type(each) is not logging.FileHandler and getattr(each, "stream", 0) not in (sys.stdout, sys.stderr)
    }


def pass_on(handlers: dict[int, logging.Handler], calls: socket.socket) -> None:
    """In the child: let the handlers send each record that their filters accept."""
    pid = os.getpid()

    def emit(handler: logging.Handler, record: logging.LogRecord) -> None:
        try:
            if os.getpid() != pid:  # the function has forked
                return type(handler).emit(handler, record)
            line = None
            if handler.formatter is not None:  # only here does it find the objects and the context variables
                with contextlib.suppress(Exception):  # then the app tries it
                    line = handler.format(record)
            text = record.msg if isinstance(record.msg, dict) and not record.args else record.getMessage()
            error = record.exc_info[1] if record.exc_info else None
            fields = _plain(vars(record) | {"msg": text, "args": None, "exc_info": None})
            failure = None if error is None else describe(error)
            send(calls, "log", id(handler), fields, failure, line if type(line) is str else None)
        except Exception:
            handler.handleError(record)

    for each in handlers.values():
        vars(each).update(emit=functools.partial(emit, each), flush=lambda: None, close=lambda: None)


def write(handler: logging.Handler, fields: dict[str, Any], failure: Failure | None, line: str | None) -> None:
    """In the app: give a handler the record of a child."""
    record = logging.makeLogRecord(fields)
    try:
        if failure is not None:
            record.exc_info = type(error := rebuild(failure)), error, error.__traceback__
        with handler.lock or contextlib.nullcontext(), contextlib.ExitStack() as stack:
            if line is not None and "format" not in vars(handler):
                usual = handler.format
                vars(handler)["format"] = lambda each: line if each is record else usual(each)
                stack.callback(delattr, handler, "format")
            handler.emit(record)
    except Exception:
        handler.handleError(record)


def _plain(value: Any, *outer: int) -> Any:
    """The same with texts instead of what JSON does not have. `outer`: the ids of what contains it."""
    if id(value) in outer:
        return "..."
    if len(outer) < DEPTH_MAX and isinstance(value, dict):
        names = [each if type(each) in PLAIN else text_of(each) for each in value]
        return {name: _plain(each, id(value), *outer) for name, each in zip(names, value.values(), strict=False)}
    if len(outer) < DEPTH_MAX and isinstance(value, list | tuple):
        return [_plain(each, id(value), *outer) for each in value]
    return value if type(value) in PLAIN else text_of(value)
