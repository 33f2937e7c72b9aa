"""Encodes the most common call of a job function, whose arguments are ids, names and flags.

JSON returns such a value unchanged. So if it has exactly the type of its parameter, it needs no decoding as a check.
"""

from collections.abc import Collection
from inspect import Parameter
from typing import Any

import orjson

SCALAR_TYPES = (int, str, bool)
NAMED_KINDS = (Parameter.POSITIONAL_ONLY, Parameter.POSITIONAL_OR_KEYWORD, Parameter.KEYWORD_ONLY)


class ScalarCalls:
    """Encodes calls of the function `name`, to which senders pass these `parameters`."""

    def __init__(self, name: str, parameters: Collection[Parameter]) -> None:
        named = [parameter for parameter in parameters if parameter.kind in NAMED_KINDS]
        self._name = name
        self._required_names = {parameter.name for parameter in named if parameter.default is Parameter.empty}
        self._accepted_types = {parameter.name: _list_accepted_types(parameter.annotation) for parameter in named}

    def encode(self, arguments: dict[str, Any]) -> bytes | None:
        """Return the value of a job with these arguments, or None if they need the whole check."""
        for name, argument in arguments.items():
            if type(argument) not in self._accepted_types.get(name, ()):
                return None
        if not arguments.keys() >= self._required_names:
            return None
        try:
            value = orjson.dumps({"function": self._name, "arguments": arguments})
        except TypeError:  # a number with more than 64 bits, or a string that is no valid Unicode
            return None
        return bytes(memoryview(value))  # a copy, because orjson allocates kilobytes, and the job may wait in a buffer


def _list_accepted_types(annotation: Any) -> list[type]:
    """Return the scalar types whose every value fits an annotation."""
    if annotation is Parameter.empty or annotation is Any:
        return list(SCALAR_TYPES)
    return [scalar_type for scalar_type in SCALAR_TYPES if annotation is scalar_type]
