"""Notices that a class has changed since one of its objects was stored. Libraries would use defaults, without a word.

Only the stored values show it: an app knows many classes that it never stores.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from contextlib import suppress
from functools import cache, lru_cache, partial
from typing import Any

from pydantic import TypeAdapter, ValidationError
from pydantic_core import from_json, to_json

from redbroker.base.errors import ErrorCode
from redbroker.engine.streams.stored_task import StateError
from redbroker.streams.values.serdes import Serde

log = logging.getLogger("redbroker.streams.continuation")


class ChangedClass(StateError, ValueError):
    """Stored state does not fit its class. No record is the reason, so the app stops."""

    def __init__(self, problem: str, fix: str) -> None:
        super().__init__(ErrorCode.STREAMS_INVALID_TOPOLOGY, f"{problem}. Fix: {fix}, or reset the app.")


@lru_cache(1_024)
def warn_once(message: str) -> None:
    """Log what is the same for many values."""
    log.warning("%s", message)


def checked(serde: Serde, name: str) -> Serde:
    """The same serde, which raises `ChangedClass`. `name`: what the errors call a value."""
    last: bytes | None = None  # operators often decode a value twice

    def decode(data: bytes | None) -> Any:
        nonlocal last
        try:
            value = serde.decode(data)
        except Exception as error:
            first = error.errors()[0] if isinstance(error, ValidationError) else None  # its text has the value
            why = error if first is None else f"{'.'.join(map(str, first['loc']))}: {first['msg']}"
            raise ChangedClass(
                f"A stored {name} does not fit its type any more ({why})",
                "give a new field a default, a renamed one its old name as an alias, and let a changed one accept its"
                " old type, too",
            ) from None
        if data and data != last and data[0] in b"{[":
            _compare(serde, name, data, value)
            last = data
        return value

    return type(serde)(serde.encode, decode)


def _compare(serde: Serde, name: str, data: bytes, value: Any) -> None:
    """Raise if a stored field is ignored while another one gets its default."""
    kind: Any = type(value)
    try:
        again = _writer(kind)(value)
    except Exception:
        again = b""
    if again == data:
        return
    lost: list[tuple[dict[str, Any], str]] = []
    new: list[str] = []
    with suppress(TypeError, ValueError):  # nothing is left to compare with
        pairs = [(stored := from_json(data), from_json(again or serde.encode(value) or b""))]
        for old, now in pairs:  # grows
            if type(old) is type(now) is dict:
                lost += [(old, field) for field in old if field not in now]
                new += [field for field in now if field not in old]
                pairs += [(each, now[field]) for field, each in old.items() if field in now]
            elif type(old) is type(now) is list:
                pairs += zip(old, now, strict=False)
    for within, field in lost:
        before = within[field]
        within[field] = {"": [None]}
        try:  # an alias or a validator may read it: then nonsense there has an effect
            is_read = serde.decode(to_json(stored)) != value and serde.decode(data) == value
        except Exception:
            is_read = True
        within[field] = before
        if not is_read and new:
            raise ChangedClass(
                f"A stored {name} has the field {field!r}, which its class lacks, and {new[0]!r} would get its default",
                f"if it is renamed, use `Annotated[…, pydantic.Field(alias={field!r})]` as its type, or"
                f" `msgspec.field(name={field!r})`. Otherwise keep the old field",
            )
        if not is_read:
            warn_once(f"A stored {name} has the field {field!r}, which its class lacks. It is dropped.")


@cache
def _writer(kind: Any) -> Callable[[Any], bytes]:
    """Encodes as the serializer of a type does, but without its checks."""
    if hasattr(kind, "__struct_fields__"):
        import msgspec

        return msgspec.json.Encoder().encode
    return partial(TypeAdapter(kind).serializer.to_json, by_alias=True, warnings=False)
