"""Exceptions as text: short enough for a log line and for a record header."""

from __future__ import annotations

import asyncio
import traceback
from pathlib import Path
from types import FrameType, TracebackType

PACKAGE = Path(__file__).parents[1]
INTERNAL_FOLDERS = (str(PACKAGE / "app"), str(PACKAGE / "client"), str(Path(asyncio.__file__).parent))
LINES_MAX = 1_000


class LoggedTracebacks:
    """Remembers which tracebacks were logged, so that each failing line of code logs its traceback once."""

    def __init__(self) -> None:
        self._logged_sites: set[str] = set()

    def return_if_new(self, error: BaseException) -> BaseException | None:
        """Return the error if its type was not seen at this line of code before, and remember that. Else return None.

        Pass the result as `exc_info` of a log call. An error without a traceback also gives None.
        """
        error_site = f"{type(error).__name__}{format_error_location(error)}"
        if error.__traceback__ is None or error_site in self._logged_sites:
            return None
        if len(self._logged_sites) >= LINES_MAX:
            self._logged_sites.clear()
        self._logged_sites.add(error_site)
        return error


def format_error(error: BaseException) -> str:
    """Format an error as `ValueError: no such customer`. Never raises, even if its `__str__` does."""
    try:
        return f"{type(error).__name__}: {error}".removesuffix(": ")
    except Exception as str_error:
        return f"{type(error).__name__}: its text cannot be made ({type(str_error).__name__})"


def format_error_location(error: BaseException) -> str:
    """Format where an error was raised, with a leading space: ` (app.py:14 in total_of)`.

    That is the last line outside of the SDK and asyncio. If there is none, the result is empty.
    """
    stack = traceback.walk_tb(error.__traceback__)
    user_frames = [(frame, line) for frame, line in stack if not _is_internal(frame)]
    if not user_frames:
        return ""
    frame, line = user_frames[-1]
    return f" ({Path(frame.f_code.co_filename).name}:{line} in {frame.f_code.co_name})"


def format_traceback(error: BaseException, bytes_max: int) -> str:
    """Format the traceback without the SDK's frames above the user's code, and keep its last `bytes_max` bytes."""
    trace = _skip_internal_frames(error.__traceback__)
    lines = traceback.TracebackException(type(error), error, trace, compact=True).format()
    encoded = "".join(lines).encode(errors="replace")
    return encoded[-bytes_max:].decode(errors="ignore")  # the cut can be inside a character


def _is_internal(frame: FrameType) -> bool:
    """Return whether a frame belongs to the SDK or to asyncio."""
    return frame.f_code.co_filename.startswith(INTERNAL_FOLDERS)


def _skip_internal_frames(trace: TracebackType | None) -> TracebackType | None:
    """Return the traceback from the first frame outside of the SDK; all of it if there is none."""
    remaining = trace
    while remaining is not None and _is_internal(remaining.tb_frame):
        remaining = remaining.tb_next
    return remaining or trace
