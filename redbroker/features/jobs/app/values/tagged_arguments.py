"""The arguments of a job if plain JSON would change one of them.

    store.send(7, b"\\xff")  ─►  "arguments":[{"plain":{"image":7},"tagged":{"content":{"$bytes":"/w=="}}}]

The list distinguishes them from plain arguments. Those are an object, in which a dict with the key `$bytes` is a dict.
"""

from collections.abc import Iterable, Mapping
from inspect import Parameter
from typing import Any, Optional

from pydantic_core import from_json, to_json

from redbroker.client.serializers import hide_input
from redbroker.features.jobs.app.values.tagged_json import RefusedValue
from redbroker.features.jobs.app.values.value_codec import ValueCodec, describe_misfit


class TaggedArguments:
    """Encodes and decodes the arguments for these parameters one by one."""

    def __init__(self, parameters: Iterable[Parameter]) -> None:
        self._codecs: dict[str, ValueCodec] = {}
        self._keywords_codec = None  # for the items of **kwargs
        self._required_names = set()
        for parameter in parameters:
            if parameter.kind is Parameter.VAR_KEYWORD:
                self._keywords_codec = build_codec(parameter)
                continue
            self._codecs[parameter.name] = build_codec(parameter)
            if parameter.default is Parameter.empty and parameter.kind is not Parameter.VAR_POSITIONAL:
                self._required_names.add(parameter.name)

    def encode(self, arguments: Mapping[str, Any]) -> Any:
        """Return what a job stores as its `arguments`. Raises RefusedValue."""
        stored: dict[str, dict[str, Any]] = {"plain": {}, "tagged": {}}
        for name, value in arguments.items():
            codec = self._codecs.get(name, self._keywords_codec)
            if codec is None:
                raise RefusedValue(f"{name} has a type that cannot be stored. Fix: leave it to the partial.")
            plain = codec.encode_plain(value)
            if plain is None:
                stored["tagged"][name] = from_json(codec.encode_tagged(value, name))
            else:
                stored["plain"][name] = from_json(plain)
        return [stored] if stored["tagged"] else stored["plain"]

    def decode(self, stored: Any) -> dict[str, Any]:
        """Return the arguments in a list that `encode` has written. Raises ValueError if they do not fit."""
        match stored:
            case [{"plain": dict(plain), "tagged": dict(tagged), **unknown}] if not unknown:
                stored_values = plain | tagged
            case _:
                raise ValueError("arguments: Input should be an object")
        if missing_names := self._required_names - stored_values.keys():
            raise ValueError(f"{min(missing_names)}: Field required")
        arguments = {}
        for name, data in stored_values.items():
            codec = self._codecs.get(name, self._keywords_codec)
            if codec is None:
                raise ValueError(f"{name}: there is no such name")
            decode = codec.decode_tagged if name in tagged else codec.decode_plain
            try:
                arguments[name] = decode(to_json(data))
            except ValueError as error:
                raise ValueError(describe_misfit(name, error)) from hide_input(error)
        return arguments


def read_untyped_arguments(stored: Any) -> dict[str, Any]:
    """Return the stored `arguments` of a job by name, for a process that lacks its function. Raises ValueError."""
    if isinstance(stored, dict):
        return stored
    return TaggedArguments([Parameter("arguments", Parameter.VAR_KEYWORD)]).decode(stored)


def build_codec(parameter: Parameter) -> ValueCodec:
    """Return the codec for the values of a parameter. An annotation that is still a string counts as none."""
    is_annotated = parameter.annotation is not Parameter.empty and not isinstance(parameter.annotation, str)
    annotation: Any = parameter.annotation if is_annotated else Any
    if parameter.kind is Parameter.VAR_POSITIONAL:
        annotation = tuple[annotation, ...]
    elif parameter.default is None:
        annotation = Optional[annotation]  # noqa: UP045
    return ValueCodec(annotation, is_annotated=is_annotated)
