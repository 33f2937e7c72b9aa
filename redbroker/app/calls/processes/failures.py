"""Takes an exception from a child to the app, with its class, text, traceback and causes.

Many exceptions cannot be pickled, or come back with another text. For those, the app creates a subclass with the same
name and text, so that `isinstance` still works. It imports nothing: that would block its event loop.
"""

from __future__ import annotations

import contextlib
import functools
import io
import pickle
import sys
import traceback
from collections.abc import Iterator
from types import FunctionType, TracebackType
from typing import Any, NamedTuple

BYTES_MAX = 1 << 20
FRAMES_MAX = 200
CAUSES_MAX = 10
MEMBERS_MAX = 100
PLAIN = (bool, int, float, str, type(None))


class ClassName(NamedTuple):
    """Identifies a class. One that existed before the fork has the same address in both processes."""

    module: str
    name: str
    address: int


class Failure(NamedTuple):
    """An exception as plain values. `classes` begins with its own; `frames` has file, line and function."""

    classes: tuple[ClassName, ...]
    text: str
    pickled: bytes | None
    attributes: dict[str, Any]
    frames: list[tuple[str, int, str]]
    cause: Failure | None
    context: Failure | None
    members: list[Failure]  # of an exception group


def describe(error: BaseException, causes: int = CAUSES_MAX) -> Failure:
    """In the child: describe an exception."""
    pickled = None
    with contextlib.suppress(Exception):
        pickled = pickle.dumps(error)
    attributes = {name: value for name, value in vars(error).items() if _is_plain(value)}
    walked = traceback.walk_tb(error.__traceback__)
    frames = [(frame.f_code.co_filename, line or 0, frame.f_code.co_name) for frame, line in walked]
    cause = error.__cause__
    context = None if error.__suppress_context__ else error.__context__
    members = error.exceptions if causes and isinstance(error, BaseExceptionGroup) else ()
    return Failure(
        tuple(_name_of(each) for each in type(error).__mro__ if issubclass(each, BaseException)),
        text_of(error)[:BYTES_MAX],
        pickled if pickled and len(pickled) <= BYTES_MAX else None,
        attributes,
        frames[-FRAMES_MAX:],
        describe(cause, causes - 1) if causes and cause is not None else None,
        describe(context, causes - 1) if causes and cause is None and context is not None else None,
        [describe(each, causes // 2) for each in members[:MEMBERS_MAX]],
    )


def rebuild(failure: Failure) -> BaseException:
    """In the app: create the exception again."""
    error = None if failure.members else _unpickled(failure)  # pickle would lose the tracebacks of the members
    if error is None:
        error = _substitute(failure)
    if failure.cause is not None:
        BaseException.__setattr__(error, "__cause__", rebuild(failure.cause))  # also of a frozen dataclass
    if failure.context is not None:
        BaseException.__setattr__(error, "__context__", rebuild(failure.context))
    trace = None
    for file, line, function in reversed(failure.frames):
        code = _no_code.__code__.replace(co_filename=file, co_name=function, co_firstlineno=line)
        trace = TracebackType(trace, FunctionType(code, {})().gi_frame, -1, line)
    return error.with_traceback(trace)


def _no_code() -> Iterator[None]:
    """A generator has a frame before it runs, which a traceback can show under another name."""
    yield


def _is_plain(value: Any) -> bool:
    """Whether an attribute is small and needs no class. Lists are for `__notes__`."""
    items = value if type(value) is list else [value]
    return all(type(each) in PLAIN for each in items) and sum(map(sys.getsizeof, items)) <= BYTES_MAX


def _name_of(kind: type) -> ClassName:
    return ClassName(kind.__module__, kind.__qualname__, id(kind))


def text_of(value: object) -> str:
    try:
        return str(value)
    except Exception as wrong:
        return f"its text cannot be made ({type(wrong).__name__})"


class _Unpickler(pickle.Unpickler):
    def find_class(self, module: str, name: str) -> Any:
        if module not in sys.modules:
            raise pickle.UnpicklingError(f"{module} is not imported")
        return super().find_class(module, name)


def _unpickled(failure: Failure) -> BaseException | None:
    """The exception itself, if pickle keeps its class and text."""
    with contextlib.suppress(Exception):
        error: BaseException = _Unpickler(io.BytesIO(failure.pickled or b"")).load()
        if _name_of(type(error))[:2] == failure.classes[0][:2] and text_of(error) == failure.text:
            return error
    return None


def _substitute(failure: Failure) -> BaseException:
    """An exception with the same name, text and plain attributes. It has the classes that this process knows."""
    known = tuple(kind for each in failure.classes if (kind := _find(each)) is not None)
    arguments = (failure.text, [rebuild(each) for each in failure.members]) if failure.members else ()
    for first in range(len(known)):
        with contextlib.suppress(Exception):  # a class may forbid subclasses, or need arguments
            kind = _subclass(failure.classes[0][:2], known[first:])
            error = kind.__new__(kind, *arguments)
            vars(error).update(failure.attributes)
            error.args = (failure.text,)
            return error
    return Exception(failure.text)


@functools.lru_cache(maxsize=256)
def _subclass(name: tuple[str, str], bases: tuple[type[BaseException], ...]) -> type[BaseException]:
    own = {each: getattr(BaseException, each) for each in ("__str__", "__repr__", "__setattr__")}
    own |= {"__module__": name[0], "__qualname__": name[1], "_is_substitute": True}
    return type(name[1].rpartition(".")[2], bases, own)


@functools.lru_cache(maxsize=1024)
def _find(name: ClassName) -> type[BaseException] | None:
    """The class of this process with the name, also if it is defined in a function."""
    classes: list[type[BaseException]] = [BaseException]
    for each in classes:
        classes += [kind for kind in type.__subclasses__(each) if "_is_substitute" not in vars(kind)]
    found = [each for each in classes if each.__qualname__ == name.name and each.__module__ == name.module]
    return min(found, key=lambda each: id(each) != name.address, default=None)
