"""Frees the local variables of a failed call.

An exception refers to the frames of its traceback, and one of them nearly always refers back to it. Such a cycle stays
until Python's collector runs, which counts objects and not bytes. So an exception that is dealt with gets a traceback
with the same lines, but with empty frames. The real frames are not touched: a log record that has them keeps them.
"""

import functools
import traceback
from collections.abc import Iterator, Sequence
from types import FrameType, FunctionType, TracebackType

Line = tuple[str, int, str]
"""The file, the line number and the function of a frame."""


def release_frames(error: BaseException) -> None:
    """Replace the traceback of an error, of its causes and of its members, by one without variables."""
    for linked_error in list_linked_errors(error):
        lines = list_lines(linked_error)
        BaseException.with_traceback(linked_error, build_traceback(lines))


def list_linked_errors(error: BaseException) -> list[BaseException]:
    """Return an error and all that it leads to, each once: its causes, its contexts, and the members of groups."""
    errors = [error]
    seen_ids = {id(error)}  # an exception may not be hashable
    for current in errors:  # the list grows
        members = current.exceptions if isinstance(current, BaseExceptionGroup) else ()
        for linked_error in (current.__cause__, current.__context__, *members):
            if linked_error is not None and id(linked_error) not in seen_ids:
                seen_ids.add(id(linked_error))
                errors.append(linked_error)
    return errors


def list_lines(error: BaseException) -> list[Line]:
    """Return the lines of an error's traceback, the outermost first."""
    stack = traceback.walk_tb(error.__traceback__)
    # A signal handler can raise at an instruction without a line. Its number is None.
    return [(frame.f_code.co_filename, number or 0, frame.f_code.co_name) for frame, number in stack]


def build_traceback(lines: Sequence[Line]) -> TracebackType | None:
    """Return a traceback that shows these lines, and whose frames have no variables."""
    trace = None
    for file, number, function in reversed(lines):
        frame = _build_frame(file, number, function)
        trace = TracebackType(tb_next=trace, tb_frame=frame, tb_lasti=-1, tb_lineno=number)
    return trace


@functools.lru_cache(maxsize=1_000)
def _build_frame(file: str, number: int, function: str) -> FrameType:
    """Return an empty frame. Python cannot create one directly, but a generator has one before it runs."""
    code = _no_code.__code__.replace(co_filename=file, co_name=function, co_firstlineno=number)
    generator = FunctionType(code, {})()
    frame: FrameType = generator.gi_frame
    return frame


def _no_code() -> Iterator[None]:
    """Serve as the code of empty frames, under their names."""
    yield
