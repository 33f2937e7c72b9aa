"""Exceptions as text: short enough for a log line and for a record header."""

import asyncio
import math
import re
import time
import traceback
from collections.abc import Callable, Hashable
from pathlib import Path
from types import FrameType, TracebackType

from redbroker.base.logs import SharedTraceback
from redbroker.base.own_code import is_own_file, is_sdk_or_standard_file
from redbroker.base.tracebacks import Line, list_lines, list_linked_errors

PACKAGE = Path(__file__).parents[1]
SDK_FOLDERS = ("app", "client", "features/jobs/app", "features/outbox", "features/schemas/app", "features/streams/app")
INTERNAL_FOLDERS = (*(str(PACKAGE / folder) for folder in SDK_FOLDERS), str(Path(asyncio.__file__).parent))
FRAME = re.compile(r'^[ |]*File "(.+)", line (\d{1,9}), in (.+)$', re.MULTILINE)
STANDARD_FILE = re.compile(r"/lib(64)?/python3\.\d+t?/|\\Lib\\")
"""Matches a file of the standard library on any machine."""
FAILURES_MAX = 1_000
SHARED_S = 3_600.0
"""After this time, a traceback is logged again, because the log may no longer have the first one."""
LINE_CHARACTERS = 2_000
"""So much of a reason is searched for secrets. It is ten times what a report keeps."""
SECRETS = (
    re.compile(r"(?<=://)\S+(?=@)"),  # the login in a URL
    re.compile(r"(?<=\?)[^\s'\"]*=[^\s'\"]*"),  # the query of a URL
    re.compile(r"(?:(?<=Bearer )|(?<=Basic ))\S+"),
)
NAMED_SECRET = re.compile(
    r"""((?:pass(?:word|wd|phrase)?|pwd|secret|token|key)['"]?\s*[=:]\s*)('[^']*'|"[^"]*"|\{[^}]*\}|\S+)""",
    re.IGNORECASE,
)


class LoggedTracebacks:
    """Remembers which tracebacks were logged, so that equal failures share one for `SHARED_S`."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._first_logged: dict[Hashable, tuple[float, str]] = {}  # by failure: when, and for which record

    def return_if_new(self, error: BaseException) -> BaseException | None:
        """Return the error if no equal one was seen lately, and remember it. Else return None.

        Pass the result as `exc_info` of a log call below the level ERROR. An error without a traceback also gives None.
        """
        if error.__traceback__ is None or self._find_or_add(error, name="", is_error_line=False) is not None:
            return None
        return error

    def share(self, error: BaseException, name: str) -> BaseException | SharedTraceback:
        """Return the `exc_info` for an ERROR line about `name`, such as a record. Error trackers always get the error.

        If an equal failure was logged lately, formatters refer to that line instead of printing the traceback again.
        """
        first_name = self._find_or_add(error, name, is_error_line=True)
        return error if first_name is None else SharedTraceback.of(error, first_name)

    def _find_or_add(self, error: BaseException, name: str, *, is_error_line: bool) -> str | None:
        """Return the name under which an equal failure was logged. If there is none, remember this one.

        ERROR lines do not rely on the tracebacks of other lines, because the log may leave those out.
        """
        failure = (identify_failure(error), is_error_line)
        now_s = self._clock()
        logged_s, first_name = self._first_logged.get(failure, (-math.inf, ""))
        if now_s - logged_s < SHARED_S:
            return first_name
        if len(self._first_logged) >= FAILURES_MAX:
            self._first_logged.clear()
        self._first_logged[failure] = (now_s, name)
        return None


def identify_failure(error: BaseException) -> Hashable:
    """Return what equal failures share: the types of an error and its causes, and their lines in the user's code."""
    return frozenset((type(linked).__qualname__, _find_own_line(linked)) for linked in list_linked_errors(error))


def format_error(error: BaseException) -> str:
    """Format an error as `ValueError: no such customer`. Never raises, even if its `__str__` does."""
    try:
        return f"{type(error).__name__}: {error}".removesuffix(": ")
    except Exception as str_error:
        return f"{type(error).__name__}: its text cannot be made ({type(str_error).__name__})"


def hide_secrets(reason: str) -> str:
    """Return the first line of an error's text, with `***` for what looks like a password or a token.

    Everyone who may describe a group sees it. Further lines often have data, such as the parameters of a statement.
    """
    line = reason.partition("\n")[0][:LINE_CHARACTERS]
    for secret in SECRETS:
        line = secret.sub("***", line)
    return NAMED_SECRET.sub(r"\1***", line)


def format_error_location(error: BaseException) -> str:
    """Format where an error was raised, with a leading space: ` (app.py:14 in total_of)`.

    That is the last line of the user's own code, and not one of a library. If there is none, the result is empty.
    """
    line = _find_own_line(error)
    return "" if line is None else f" ({_format_line(line)})"


def parse_error_location(traceback_text: str) -> str:
    """Return the last line of the user's code in a stored traceback, as `app.py:14 in total_of`, or an empty string."""
    for file, number, function in reversed(FRAME.findall(traceback_text)):
        if is_own_file(file) and not STANDARD_FILE.search(file):
            return _format_line((file, int(number), function))
    return ""


def format_traceback(error: BaseException, bytes_max: int) -> str:
    """Format the traceback without the SDK's frames above the user's code, in at most `bytes_max` bytes.

    A longer one keeps its end. If libraries fill that, the last line of the user's code is put before it.
    """
    trace = _skip_internal_frames(error.__traceback__)
    text = "".join(traceback.TracebackException(type(error), error, trace, compact=True).format())
    end = _keep_end(text, bytes_max)
    line = _find_own_line(error)
    if line is None:
        return end
    [own_frame] = traceback.format_list([traceback.FrameSummary(*line)])
    beginning = _keep_end(f"{own_frame}  ...\n", bytes_max)
    beginning_bytes = len(beginning.encode())
    if beginning.splitlines()[0] in end or beginning_bytes > bytes_max // 2:
        return end
    return beginning + _keep_end(text, bytes_max - beginning_bytes)


def _format_line(line: Line) -> str:
    file, number, function = line
    return f"{Path(file).name}:{number} in {function}"


def _keep_end(text: str, bytes_max: int) -> str:
    return text.encode(errors="replace")[-bytes_max:].decode(errors="ignore")  # the cut can be inside a character


def _find_own_line(error: BaseException) -> Line | None:
    """Return the last line of the user's code in the traceback of an error, or None."""
    lines = [line for line in list_lines(error) if not is_sdk_or_standard_file(line[0])]
    own_lines = [line for line in lines if is_own_file(line[0])]
    if not own_lines and lines and lines[0][0] in ("<string>", "<stdin>"):  # the program has no file
        own_lines = [line for line in lines if line[0] == lines[0][0]]
    return own_lines[-1] if own_lines else None


def _is_internal(frame: FrameType) -> bool:
    """Return whether a frame belongs to the SDK or to asyncio."""
    return frame.f_code.co_filename.startswith(INTERNAL_FOLDERS)


def _skip_internal_frames(trace: TracebackType | None) -> TracebackType | None:
    """Return the traceback from the first frame outside of the SDK; all of it if there is none."""
    remaining = trace
    while remaining is not None and _is_internal(remaining.tb_frame):
        remaining = remaining.tb_next
    return remaining or trace
