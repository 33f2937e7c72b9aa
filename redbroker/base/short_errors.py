"""Lets a program end with the message of an error instead of its traceback, which would show only RedBroker's code."""

import sys
from types import TracebackType

from redbroker.base.logs import report_error

MARK = "_omits_traceback"


def omit_traceback(error: Exception) -> None:
    """Make Python print only the message of `error`, if the program does not catch it. It keeps its traceback.

    This sets `sys.excepthook`, unless the program or an error tracker has done so, or Python runs with `-X dev`.
    """
    setattr(error, MARK, True)
    if sys.excepthook is sys.__excepthook__ and not sys.flags.dev_mode:
        sys.excepthook = _print_uncaught_error


def _print_uncaught_error(kind: type[BaseException], error: BaseException, trace: TracebackType | None) -> None:
    if hasattr(error, MARK):
        report_error(str(error))
    else:
        sys.__excepthook__(kind, error, trace)
