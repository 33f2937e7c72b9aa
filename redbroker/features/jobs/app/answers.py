"""The option `answers=`: exceptions that are replies to a request, and how they reach the caller.

    !{"classes":["TooDear","ValueError"],"message":"1.50","args":["1.50"],"attributes":{},
      "tagged_args":{"0":{"$decimal":"1.50"}},"tagged_attributes":{}}

It has the form of an error, so to other readers the job has failed. `args` and `attributes` are plain JSON, and the
values that this would change are repeated as tagged JSON. The caller only compares the names with the classes that it
has declared itself. It imports nothing, and runs no constructor of an exception.
"""

import contextlib
import functools
import json
from collections.abc import Callable
from types import BuiltinFunctionType, MemberDescriptorType
from typing import Any

from pydantic_core import to_json

from redbroker.features.jobs.app.job_results import BYTES_MAX, ERROR_PREFIX
from redbroker.features.jobs.app.options import Answers
from redbroker.features.jobs.app.request_errors import RequestFailed
from redbroker.features.jobs.app.values.answer_fields import get_field_codec

ANSWER_PREFIX = ERROR_PREFIX + b'{"classes":'
TEXT_SLOT = "__answer_text__"


def encode_answer(error: Exception, answers: Answers) -> bytes | None:
    """Return an error as a stored result, or None if it is no answer. If it cannot be stored, add a note to it."""
    if not isinstance(error, answers):
        return None
    try:
        encoded = to_json(_write_answer(error, answers))
    except Exception as reason:
        problem = str(reason)
    else:
        if len(encoded) <= BYTES_MAX:
            return ERROR_PREFIX + encoded
        problem = f"It has {len(encoded):,} bytes, and at most {BYTES_MAX:,} are stored"
    note = f"This answer cannot be sent. {problem}. Fix: give it only small arguments and attributes that fit JSON."
    vars(error).setdefault("__notes__", []).append(note)  # `add_note` fails for a frozen dataclass
    return None


def decode_answer(stored: bytes, answers: Answers) -> Exception:
    """Return the exception in a result that begins with `ANSWER_PREFIX`; `RequestFailed` if it is not in `answers`."""
    fields = json.loads(stored.removeprefix(ERROR_PREFIX))  # orjson would round large integers
    classes_by_name = {answer.__name__: answer for answer in answers}
    name = fields["classes"][0]
    problem = f"This is an answer that the caller has not declared. Fix: add {name} to answers=."
    for class_name in fields["classes"]:  # the most specific one comes first
        if error_class := classes_by_name.get(class_name):
            try:
                return _read_answer(error_class, fields)
            except TypeError:  # such as pydantic's ValidationError
                problem = f"Only its constructor can create a {class_name}. Fix: add its base class to answers=."
    return RequestFailed(f"{name}: {fields['message']}. {problem}")


def _write_answer(error: Exception, answers: Answers) -> dict[str, Any]:
    """Return the stored fields of an answer. Raises if JSON cannot hold one of its arguments or attributes."""
    codec = get_field_codec(type(error))
    args = {str(index): codec.write(value) for index, value in enumerate(error.args)}
    attributes = {name: codec.write(value) for name, value in vars(error).items() if not name.startswith("__")}
    for name, value in read_slots(error).items():
        with contextlib.suppress(AttributeError, ValueError):  # JSON cannot hold it
            attributes[name] = codec.write(value)
    return {
        "classes": [base.__name__ for base in type(error).__mro__ if issubclass(base, answers)],
        "message": str(error),
        "args": [field.plain for field in args.values()],
        "attributes": {name: field.plain for name, field in attributes.items()},
        "tagged_args": {index: field.tagged for index, field in args.items() if field.needs_tags},
        "tagged_attributes": {name: field.tagged for name, field in attributes.items() if field.needs_tags},
    }


def _read_answer(error_class: type[Exception], fields: dict[str, Any]) -> Exception:
    """Return an instance of a class with the stored fields and text. Raises TypeError if it needs its constructor."""
    codec = get_field_codec(error_class)
    plain_args = {str(index): value for index, value in enumerate(fields["args"])}
    args = tuple(codec.read(plain_args, fields.get("tagged_args", {})).values())
    attributes = codec.read(fields["attributes"], fields.get("tagged_attributes", {}))
    text = fields["message"]
    # The text is another one if the `__str__` of a subclass has built it. Keep the exact class if that is possible.
    for tried_args in [args] if args else [(), (text,)]:
        error = _create_error(error_class, tried_args, attributes)
        with contextlib.suppress(Exception):  # its `__str__` may need an attribute that the replier's class lacks
            if str(error) == text:
                return error
    try:
        error = _create_error(_get_class_with_text(error_class), args, attributes)
    except Exception:  # the class allows no subclasses
        return _create_error(error_class, args or (text,), attributes | {"__notes__": [text]})
    BaseException.__setattr__(error, TEXT_SLOT, text)
    return error


def _create_error(error_class: type[Exception], args: tuple[Any, ...], attributes: dict[str, Any]) -> Exception:
    """Create an exception without the code of its class: its constructor may have other parameters than its `args`."""
    base: Any = error_class
    while not isinstance(base.__new__, BuiltinFunctionType):
        base = base.__base__
    error: Exception = base.__new__(error_class)
    set_fields(error, args, attributes)
    return error


def read_slots(error: BaseException) -> dict[str, Any]:
    """Return the attributes of an exception that `vars` does not show."""
    values = {}
    for name, slot in _find_slots(type(error)).items():
        with contextlib.suppress(AttributeError):  # it is empty
            value = slot.__get__(error)
            if value is not None or slot.__objclass__.__module__ != "builtins":  # there, None means empty
                values[name] = value
    return values


def set_fields(error: BaseException, args: tuple[Any, ...], attributes: dict[str, Any]) -> None:
    """Set the arguments, attributes and slots of an exception, also if its class is frozen."""
    BaseException.__setattr__(error, "args", args)
    slots = _find_slots(type(error))
    for name, value in attributes.items():
        if name in slots:
            with contextlib.suppress(AttributeError):  # a class that is written in C may not allow it
                slots[name].__set__(error, value)
        else:
            vars(error)[name] = value


def _find_slots(error_class: type[BaseException]) -> dict[str, Any]:
    """Return the descriptors of the attributes that `vars` does not show: slots, and fields such as `OSError.errno`."""
    slots = {}
    for base in reversed(error_class.__mro__):
        for name, member in vars(base).items():
            is_foreign_object = member is AttributeError.obj  # Python puts any object of the replier there
            if isinstance(member, MemberDescriptorType) and not name.startswith("__") and not is_foreign_object:
                slots[name] = member
    return slots


def _build_class_with_text(error_class: type[Exception]) -> type[Exception]:
    """Return a subclass with the same name, whose text is in the slot `TEXT_SLOT`. It is pickled as its base."""
    namespace = {
        "__module__": error_class.__module__,
        "__qualname__": error_class.__qualname__,
        "__slots__": (TEXT_SLOT,),
        "__str__": lambda error: getattr(error, TEXT_SLOT, ""),
        "__reduce__": lambda error: (_create_error, (error_class, error.args, vars(error) | read_slots(error))),
    }
    return type(error_class.__name__, (error_class,), namespace)


_get_class_with_text: Callable[[Any], type[Exception]] = functools.lru_cache(maxsize=256)(_build_class_with_text)
