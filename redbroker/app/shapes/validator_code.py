"""Recognises that a sender and a reader have the same validator.

A sender decodes each value before it sends it, so its own validators have accepted the value. A reader's validator then
accepts it too, if it has the same code and depends on nothing but the value: no clock, variable, class or other field.
"""

import builtins
import dis
import hashlib
import re
import sys
from datetime import date, datetime, time
from decimal import Decimal
from types import CodeType, FunctionType, MethodType
from typing import Any
from uuid import UUID

from pydantic import EmailStr

DEPTH_MAX = 8
PURE_BUILTINS = (abs, all, any, bool, float, int, isinstance, len, max, min, round, str, sum)
PURE_OBJECTS = (*PURE_BUILTINS, date, datetime, time, Decimal, UUID, re, AssertionError, TypeError, ValueError)
PURE_ATTRIBUTES = frozenset(
    {name for name in dir(str) if not name.startswith("_")}
    | {"fromisoformat", "fullmatch", "match", "search", "tzinfo", "year", "month", "day"}
)
IMPURE_OPERATIONS = ("IMPORT_NAME", "STORE_GLOBAL", "STORE_ATTR", "STORE_DEREF", "LOAD_BUILD_CLASS")


class _Impure(Exception):
    """The code may depend on more than its argument."""


def digest_validator(function: Any) -> str:
    """Return a digest of a validator and all that it uses. It is empty if more than the value may decide."""
    if getattr(function, "__self__", None) is EmailStr:
        return "email"
    try:
        description = _describe(function, 0)
    except _Impure:
        return ""
    return hashlib.sha256(repr((sys.version_info[:2], description)).encode()).hexdigest()[:32]


def _describe(value: Any, depth: int) -> Any:
    """Return all that defines a constant or a function. Raises _Impure for anything else."""
    if depth > DEPTH_MAX:
        raise _Impure
    if value is None or type(value) in (bool, int, float, str, bytes):
        return value
    if type(value) is tuple:
        return [_describe(item, depth + 1) for item in value]
    if type(value) is frozenset:
        return ("set", sorted(repr(_describe(item, depth + 1)) for item in value))
    if isinstance(value, re.Pattern):
        return ("pattern", value.pattern, value.flags)
    if any(value is pure for pure in PURE_OBJECTS):
        return ("pure", value.__name__)
    if isinstance(value, MethodType) and not _uses_first_parameter(value.__func__):
        return _describe(value.__func__, depth)
    if isinstance(value, FunctionType) and not value.__kwdefaults__:
        closure = [_describe_variable(cell.cell_contents, depth) for cell in value.__closure__ or ()]
        code = _describe_code(value.__code__, value.__globals__, depth)
        return ("function", code, closure, _describe(value.__defaults__, depth))
    raise _Impure


def _describe_variable(value: Any, depth: int) -> Any:
    """Return what defines a helper. Raises _Impure for data: a service may assign another value when it starts."""
    if not (callable(value) or value is re):
        raise _Impure
    return _describe(value, depth + 1)


def _describe_code(code: CodeType, namespace: dict[str, Any], depth: int) -> list[Any]:
    """Return the instructions of a function, with what its global names stand for. Raises _Impure."""
    steps: list[Any] = [code.co_varnames[: code.co_argcount], code.co_exceptiontable]
    for instruction in dis.get_instructions(code):
        operand = instruction.argval
        if instruction.opname in IMPURE_OPERATIONS:
            raise _Impure
        if instruction.opname == "LOAD_GLOBAL":
            operand = _describe_variable(namespace.get(operand, getattr(builtins, operand, ...)), depth)
        elif instruction.opcode in dis.hasname and operand not in PURE_ATTRIBUTES:
            raise _Impure
        elif isinstance(operand, CodeType):
            operand = _describe_code(operand, namespace, depth + 1)
        elif instruction.opcode in dis.hasconst:
            operand = _describe(code.co_consts[instruction.arg or 0], depth)
        steps.append((instruction.opname, operand))
    return steps


def _uses_first_parameter(function: Any) -> bool:
    """Return whether a method may use its `cls` or `self`."""
    if not isinstance(function, FunctionType) or not function.__code__.co_argcount:
        return True
    name = function.__code__.co_varnames[0]
    operands = [instruction.argval for instruction in dis.get_instructions(function)]
    return any(operand == name or (isinstance(operand, tuple) and name in operand) for operand in operands)
