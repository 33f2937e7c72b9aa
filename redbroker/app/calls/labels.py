"""Finds the names of a service and of its handlers, for the labels of its members."""

import inspect
import os
import socket
from collections.abc import Callable, Iterable
from typing import Any

from redbroker.base.callables import unwrap_layers
from redbroker.base.client_names import UNNAMED, find_module_name
from redbroker.engine.rules.member_label import MemberLabel, build_label


def find_calling_module() -> str:
    """Return the name of the module that creates an app. Its constructor calls this, below `hide_locals`."""
    frame = inspect.currentframe()
    for _ in ("this function", "the constructor", "its decorator"):
        frame = frame and frame.f_back
    return UNNAMED if frame is None else find_module_name(frame.f_globals)


def format_function_names(functions: Iterable[Callable[..., Any]]) -> str:
    """Return the names of functions with commas, each once. A partial has the name of its function."""
    names = [_find_function_name(function) for function in functions]
    return ", ".join(dict.fromkeys(names))


def _find_function_name(function: Callable[..., Any]) -> str:
    for layer in unwrap_layers(function):
        name = getattr(layer, "__qualname__", None)
        if isinstance(name, str):
            return name.rpartition("<locals>.")[2].removesuffix(".__call__")
    return type(function).__name__


def build_own_label(service: str, handler: str) -> MemberLabel:
    """Return the label of a member in this process."""
    return build_label(service, socket.gethostname(), os.getpid(), handler)
