"""Takes an exception from a child to the app, with its class, message, fields, traceback and causes.

Many exceptions cannot be pickled, or come back with another message. For those, the app creates a subclass with the
same name and message, so that `isinstance` still works. It imports nothing: that would block its event loop.
"""

import contextlib
import functools
import io
import pickle
import sys
from typing import Any, NamedTuple

from redbroker.app.calls.database_errors import get_state
from redbroker.base.tracebacks import Line, build_traceback, list_lines
from redbroker.features.jobs.app.answers import TEXT_SLOT, read_slots, set_fields

BYTES_MAX = 1 << 20
FRAMES_MAX = 200
CAUSES_MAX = 10
MEMBERS_MAX = 100


class ClassName(NamedTuple):
    """Identifies a class. One that existed before the fork has the same address in both processes."""

    module: str
    name: str
    address: int


class Failure(NamedTuple):
    """An exception as values that can always be pickled.

    `classes` has its class and then the base classes. `frames` has the file, line and function of each frame.
    """

    classes: tuple[ClassName, ...]
    text: str
    pickled: bytes | None
    args: bytes | None
    attributes: dict[str, bytes | None]  # pickled one by one, so that one of them cannot spoil the others
    frames: list[Line]
    cause: Failure | None
    context: Failure | None
    members: list[Failure]  # of an exception group


def describe(error: BaseException, depth: int = CAUSES_MAX) -> Failure:
    """Convert an exception in the child to a `Failure`, with its causes and members up to `depth` levels deep."""
    is_group = isinstance(error, BaseExceptionGroup)  # its arguments and slots have its members
    fields = vars(error) if is_group else vars(error) | read_slots(error)
    attributes = {name: pickle_if_small(value) for name, value in fields.items()}
    with contextlib.suppress(Exception):  # drivers keep it in the class, which the app may not have imported
        if state := get_state(error):
            attributes.setdefault("sqlstate", pickle_if_small(state))
    classes = tuple(_identify_class(base) for base in type(error).__mro__ if issubclass(base, BaseException))
    text = to_string(error)[:BYTES_MAX]
    cause = None
    context = None
    members = []
    if depth:
        if error.__cause__ is not None:
            cause = describe(error.__cause__, depth - 1)
        elif error.__context__ is not None and not error.__suppress_context__:
            context = describe(error.__context__, depth - 1)
        if isinstance(error, BaseExceptionGroup):
            members = [describe(member, depth // 2) for member in error.exceptions[:MEMBERS_MAX]]
    return Failure(
        classes=classes,
        text=text,
        pickled=pickle_if_small(error),
        args=None if is_group else pickle_if_small(error.args),
        attributes=attributes,
        frames=list_lines(error)[-FRAMES_MAX:],
        cause=cause,
        context=context,
        members=members,
    )


def rebuild(failure: Failure) -> BaseException:
    """Create the exception that a `Failure` describes, with its causes and a traceback. Call this in the app."""
    error = None if failure.members else _unpickle(failure)  # pickle would lose the tracebacks of the members
    if error is None:
        error = _build_substitute(failure)
    if failure.cause is not None:
        BaseException.__setattr__(error, "__cause__", rebuild(failure.cause))  # works for a frozen dataclass, too
    if failure.context is not None:
        BaseException.__setattr__(error, "__context__", rebuild(failure.context))
    return error.with_traceback(build_traceback(failure.frames))


def pickle_if_small(value: Any) -> bytes | None:
    """Return a value pickled, or None if that fails or needs more than `BYTES_MAX`."""
    with contextlib.suppress(Exception):
        pickled = pickle.dumps(value)
        if len(pickled) <= BYTES_MAX:
            return pickled
    return None


def _identify_class(error_class: type) -> ClassName:
    return ClassName(error_class.__module__, error_class.__qualname__, id(error_class))


def to_string(value: object) -> str:
    """Return `str(value)`, or a placeholder if that raises."""
    try:
        return str(value)
    except Exception as error:
        return f"its text cannot be made ({type(error).__name__})"


class _Unpickler(pickle.Unpickler):
    """An unpickler that imports no modules."""

    def find_class(self, module: str, name: str) -> Any:
        if module not in sys.modules:
            raise pickle.UnpicklingError(f"{module} is not imported")
        return super().find_class(module, name)


def unpickle_without_imports(pickled: bytes | None) -> Any:
    """Return the value of `pickle_if_small`. Raises if there is none, or if its module is not imported."""
    return _Unpickler(io.BytesIO(pickled or b"")).load()


def _unpickle(failure: Failure) -> BaseException | None:
    """Return the unpickled exception, or None if that fails or changes its class or message."""
    original_class = failure.classes[0]
    with contextlib.suppress(Exception):
        error: BaseException = unpickle_without_imports(failure.pickled)
        loaded_class = _identify_class(type(error))
        has_same_class = loaded_class.module == original_class.module and loaded_class.name == original_class.name
        _restore_fields(error, failure, error.args)  # pickle calls the constructor with `args`, and drops slots
        if has_same_class and to_string(error) == failure.text:
            return error
    return None


def _restore_fields(error: BaseException, failure: Failure, default_args: tuple[Any, ...]) -> None:
    """Give an exception those arguments and attributes of the original that can be unpickled."""
    args = default_args
    with contextlib.suppress(Exception):
        args = unpickle_without_imports(failure.args)
    attributes = {}
    for name, pickled in failure.attributes.items():
        with contextlib.suppress(Exception):
            attributes[name] = unpickle_without_imports(pickled)
    set_fields(error, args, attributes)


def _build_substitute(failure: Failure) -> BaseException:
    """Return an exception with the name, message and fields of one that cannot be unpickled.

    The substitute inherits from as many of the original's classes as this process knows and can subclass.
    """
    original_class = failure.classes[0]
    local_classes = [_find_class(name) for name in failure.classes]
    bases: tuple[Any, ...] = tuple(base for base in local_classes if base is not None)
    arguments: tuple[Any, ...] = ()
    if failure.members:
        arguments = (failure.text, [rebuild(member) for member in failure.members])
    # Try all base classes first. If that fails, leave out more and more of the most specific ones.
    for skipped_count in range(len(bases)):
        with contextlib.suppress(Exception):  # a class may forbid subclasses, or need arguments
            error_class = _create_subclass(original_class.module, original_class.name, bases[skipped_count:])
            error = error_class.__new__(error_class, *arguments)
            _restore_fields(error, failure, default_args=(failure.text,))
            if str(error) != failure.text:  # otherwise its text follows its `args`, which `TryAgain` changes
                setattr(error, TEXT_SLOT, failure.text)
            return error
    return Exception(failure.text)


@functools.lru_cache(maxsize=256)
def _create_subclass(module: str, qualified_name: str, bases: tuple[type[BaseException], ...]) -> type[BaseException]:
    """Create an exception class with this name and these bases, as a substitute for one that cannot be unpickled.

    Its text can be in `TEXT_SLOT`. It uses `__repr__` and `__setattr__` of `BaseException`, because those of its bases
    may need attributes that are missing, or forbid changes. `_is_substitute` makes `_find_class` skip it.
    """
    namespace = {method: getattr(BaseException, method) for method in ("__repr__", "__setattr__")}
    namespace |= {"__slots__": (TEXT_SLOT,), "__str__": _get_text}
    namespace |= {"__module__": module, "__qualname__": qualified_name, "_is_substitute": True}
    _, _, name = qualified_name.rpartition(".")
    return type(name, bases, namespace)


def _get_text(error: BaseException) -> str:
    return getattr(error, TEXT_SLOT) if hasattr(error, TEXT_SLOT) else BaseException.__str__(error)


@functools.lru_cache(maxsize=1024)
def _find_class(name: ClassName) -> type[BaseException] | None:
    """Return the exception class of this process that has this module and name, or None.

    This searches all subclasses of `BaseException`, so it also finds classes that are defined in functions. If several
    match, the one with the same `id` is preferred: a class from before the fork has it in both processes.
    """
    classes: list[type[BaseException]] = [BaseException]
    for base in classes:  # the list grows, until it has all subclasses
        classes += [subclass for subclass in type.__subclasses__(base) if "_is_substitute" not in vars(subclass)]
    matches = [cls for cls in classes if cls.__qualname__ == name.name and cls.__module__ == name.module]
    for match in matches:
        if id(match) == name.address:
            return match
    return matches[0] if matches else None
