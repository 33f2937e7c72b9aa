"""Logs an error with the context variables that its call had when it failed.

structlog, Sentry and many log filters read such variables. But an error is logged only when its fate is known. By then
the hooks have reset theirs, and those of a thread or child process were never in the task that logs.

    innermost place that sees the error   note_failure_context   keeps the variables in the call
    Handler.run                           release_after_attempt  keeps them with the final error, for this attempt
    the line about that error             ErrorLog               sets them, only for that line

A call that does not fail runs none of this.
"""

import contextvars
import logging
from collections.abc import Mapping
from typing import Any

from redbroker.app.calls.attempt_errors import BoundVariables, find_bound_variables
from redbroker.app.sending.handler_call import CURRENT_CALL

SKIPPED_PREFIXES = ("redbroker", "current_context")
"""Variables with such names belong to the attempt, and not to the call. The second is the trace of OpenTelemetry."""


def read_bound_variables(context: contextvars.Context | None = None) -> BoundVariables:
    """Return the variables of the program and its libraries in a context, by default in the current one."""
    snapshot = contextvars.copy_context() if context is None else context.copy()  # its thread may still run
    return {variable: value for variable, value in snapshot.items() if not variable.name.startswith(SKIPPED_PREFIXES)}


def build_context(variables: Mapping[contextvars.ContextVar[Any], Any]) -> contextvars.Context:
    """Return a copy of the current context, in which these variables are set."""
    context = contextvars.copy_context()
    for variable, value in variables.items():
        context.run(variable.set, value)
    return context


def note_failure_context(context: contextvars.Context | None = None) -> None:
    """Keep the variables with which the current call fails, unless a place nearer to the error has done so."""
    call = CURRENT_CALL.get()
    if call is not None and call.failure_variables is None:
        call.failure_variables = read_bound_variables(context)


class ErrorLog:
    """Logs about an error, with the variables of the call that has raised it."""

    def __init__(self, logger: logging.Logger, error: BaseException) -> None:
        self._logger = logger
        self._variables = find_bound_variables(error) or {}

    def log(self, level: int, message: str, *args: Any, exc_info: Any = None, stacklevel: int = 1) -> None:
        """Log a line, as `Logger.log` does."""
        if not self._logger.isEnabledFor(level):
            return
        options = {"exc_info": exc_info, "stacklevel": stacklevel + 1}
        try:
            build_context(self._variables).run(self._logger.log, level, message, *args, **options)
        except Exception:  # a filter may have used something that a hook has closed since, such as a session
            self._logger.log(level, message, *args, **options)

    def info(self, message: str, *args: Any, exc_info: Any = None) -> None:
        """Log a line at the level INFO."""
        self.log(logging.INFO, message, *args, exc_info=exc_info, stacklevel=2)

    def error(self, message: str, *args: Any, exc_info: Any = None) -> None:
        """Log a line at the level ERROR."""
        self.log(logging.ERROR, message, *args, exc_info=exc_info, stacklevel=2)
