"""Recognises that a sender and a reader have the same validator, by its source text.

A sender decodes each value before it sends it, so its own validators have accepted the value. A reader's validator then
accepts it too, if it has the same text and that text says everything: it reads no clock, variable, class or other
field. Any other validator gets no digest, so the verdict on it is "unknown".
"""

import ast
import builtins
import functools
import hashlib
import inspect
import re
import symtable
import textwrap
from datetime import date, datetime, time
from decimal import Decimal
from types import FunctionType
from uuid import UUID

from pydantic import EmailStr

KNOWN_BUILTINS = (abs, all, any, bool, float, int, isinstance, len, max, min, round, str, sum)
KNOWN_OBJECTS = (*KNOWN_BUILTINS, date, datetime, time, Decimal, UUID, re, AssertionError, TypeError, ValueError)
"""What a validator may use besides its helpers. These behave alike in each service."""
KNOWN_ATTRIBUTES = {name for name in dir(str) if not name.startswith("_")}
KNOWN_ATTRIBUTES |= {"fromisoformat", "fullmatch", "match", "search", "tzinfo", "year", "month", "day"}


def digest_validator(validator: object) -> str:
    """Return a digest of the text of a validator and its helpers. It is empty if more than the value may decide."""
    if getattr(validator, "__self__", None) is EmailStr:
        return "email"
    try:
        text = _read_with_helpers(validator, callers=())
    except OSError, SyntaxError, ValueError:  # it has no source file, or its text does not say everything
        return ""
    return hashlib.sha256(text.encode()).hexdigest()[:32]


def _read_with_helpers(value: object, callers: tuple[object, ...]) -> str:
    """Return the text of a function, followed by what each of its global names stands for.

    Raises ValueError if one stands for data, because a service may assign another value when it starts.
    """
    for known in KNOWN_OBJECTS:
        if value is known:
            return known.__name__
    is_method = inspect.ismethod(value)
    function = value.__func__ if inspect.ismethod(value) else value
    if not isinstance(function, FunctionType) or function in callers:
        raise ValueError("it is no function, or calls itself")
    text = _read_text(function, is_method=is_method)
    namespace = vars(builtins) | function.__globals__
    for name in sorted(_find_global_names(symtable.symtable(text, "validator", "exec"))):
        helper_text = _read_with_helpers(namespace.get(name), (*callers, function))
        text += f"\n{name} = ({helper_text})"
    return text


@functools.lru_cache(maxsize=1024)  # a deploy may replace the file while this process runs
def _read_text(function: FunctionType, *, is_method: bool) -> str:
    """Return a function as text, without its name, decorators, signature's types, docstring, comments and layout.

    A method also loses its `cls`, so that a use of it shows as an unknown name. Raises ValueError if the function has
    values that are not in this text, imports something, or uses an unknown attribute, such as `datetime.now`.
    """
    definition = ast.parse(textwrap.dedent(inspect.getsource(function.__code__))).body[0]
    if not isinstance(definition, ast.FunctionDef) or definition.name != function.__code__.co_name:
        raise ValueError("it is a lambda, whose line can have other code")
    if function.__closure__ or function.__defaults__ or function.__kwdefaults__:
        raise ValueError("it has got values when it was defined")
    statements = definition.body[1:] if ast.get_docstring(definition) else definition.body
    body = ast.Module(statements, type_ignores=[])
    for node in ast.walk(body):
        is_unknown_attribute = isinstance(node, ast.Attribute) and node.attr not in KNOWN_ATTRIBUTES
        if is_unknown_attribute or isinstance(node, ast.Import | ast.ImportFrom):
            raise ValueError("it may read more than its value")
    parameters = [parameter.arg for parameter in (*definition.args.posonlyargs, *definition.args.args)]
    if is_method:
        parameters = parameters[1:]
    return f"def validator({', '.join(parameters)}):\n" + textwrap.indent(ast.unparse(body), " ")


def _find_global_names(scope: symtable.SymbolTable) -> set[str]:
    """Return the global names that the functions in a scope use, at any depth."""
    names: set[str] = set()
    for child in scope.get_children():
        names |= {symbol.get_name() for symbol in child.get_symbols() if symbol.is_global()}
        names |= _find_global_names(child)
    return names
