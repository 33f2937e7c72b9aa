"""Exceptions as text: short enough for a log line and for a record header."""

from __future__ import annotations

import asyncio
import traceback
from pathlib import Path
from types import FrameType, TracebackType

OWN = (*(str(Path(__file__).parents[1] / each) for each in ("app", "client")), str(Path(asyncio.__file__).parent))
LINES_MAX = 1_000


class LoggedTracebacks:
    """Remembers which tracebacks were logged, so that each failing line of code logs its traceback once."""

    def __init__(self) -> None:
        self._lines: set[str] = set()

    def new(self, error: BaseException) -> BaseException | None:
        """The error, to pass as `exc_info` of a log call; None if its traceback was logged before."""
        line = f"{type(error).__name__}{line_of(error)}"
        if error.__traceback__ is None or line in self._lines:
            return None
        if len(self._lines) >= LINES_MAX:
            self._lines.clear()
        self._lines.add(line)
        return error


def cause_of(error: BaseException) -> str:
    """`ValueError: no such customer`. Never raises, even if the exception's `__str__` does."""
    try:
        return f"{type(error).__name__}: {error}".removesuffix(": ")
    except Exception as wrong:
        return f"{type(error).__name__}: its text cannot be made ({type(wrong).__name__})"


def line_of(error: BaseException) -> str:
    """` (app.py:14 in total_of)`: the last line of the user's code, or of a library; empty without one."""
    frames = [each for each in traceback.walk_tb(error.__traceback__) if not is_own(each[0])]
    if not frames:
        return ""
    frame, line = frames[-1]
    return f" ({Path(frame.f_code.co_filename).name}:{line} in {frame.f_code.co_name})"


def traceback_of(error: BaseException, bytes_max: int) -> str:
    """The last `bytes_max` bytes of the traceback in UTF-8, without the SDK's own frames above the user's code."""
    shown = traceback.TracebackException(type(error), error, _user_frames(error.__traceback__), compact=True)
    text = "".join(shown.format()).encode(errors="replace")
    return text[-bytes_max:].decode(errors="ignore")


def is_own(frame: FrameType) -> bool:
    """Whether a frame belongs to the SDK or to asyncio."""
    return frame.f_code.co_filename.startswith(OWN)


def _user_frames(trace: TracebackType | None) -> TracebackType | None:
    """The traceback from the first frame outside of the SDK; all of it if there is none."""
    at = trace
    while at is not None and is_own(at.tb_frame):
        at = at.tb_next
    return at or trace
