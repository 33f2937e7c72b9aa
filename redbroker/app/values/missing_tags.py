"""Rejects JSON that does not name its type, if several members of the topic's union fit it equally well.

Pydantic would take the first of them, and fill in its tag from the default. A record whose other fields show its type
is accepted: topics have such records from the time before they had several types.
"""

import functools
from collections.abc import Callable
from types import NoneType
from typing import Any

from redbroker.app.values.value_types import format_type, members_of
from redbroker.client.serializers import JSON, has_structs, make_serializer
from redbroker.client.values.serdes import Serde


class TagCheck:
    """Checks the records of a union. It looks at the classes with the first record, when all of them are defined."""

    def __init__(self, members: list[Any]) -> None:
        self._members = members

    def check(self, read_json: Callable[[], bytes]) -> None:
        """Raise ValueError if the type of a record would be a guess. `read_json` is called only if that may be so."""
        if not self._tag_keys:
            return
        data = read_json()
        fields = JSON.decode(data)
        if not isinstance(fields, dict) or not fields.keys().isdisjoint(self._tag_keys):
            return
        # The record has no tag. Of the classes that can decode it, one must know more of its fields than any other.
        known_counts = {}
        for name, decode, field_names in self._readers:
            try:
                decode(data)
            except ValueError:
                continue
            known_counts[name] = len(field_names & fields.keys())
        best_names = [name for name, count in known_counts.items() if count == max(known_counts.values())]
        if len(best_names) > 1:
            raise ValueError(
                f"it does not name its type in the field {self._tag_keys[0]!r}, and fits {' and '.join(best_names)}."
                " Fix: send that field, or give it a default in only one class"
            )

    @functools.cached_property
    def _tag_keys(self) -> tuple[str, ...]:
        """The names that the field with the tag can have in JSON. Empty if the union has no such field."""
        from redbroker.app.values.tag_fields import find_tag_field

        try:
            tag_keys, _ = find_tag_field(self._members)
        except Exception:  # it is also raised for a class that has no JSON Schema
            return ()
        return tag_keys

    @functools.cached_property
    def _readers(self) -> list[tuple[str, Callable[[bytes], Any], set[str]]]:
        """The name, the decoder and the names of the fields of each member."""
        from redbroker.app.values.tag_fields import list_field_names

        return [
            (format_type(member), make_serializer(member).decode, list_field_names(member)) for member in self._members
        ]


def build_tag_check(data_type: Any) -> TagCheck | None:
    """Return the check for a union, or None if the type needs none. With msgspec, a missing tag is always an error."""
    members = [member for member in members_of(data_type) if member is not NoneType]
    return TagCheck(members) if len(members) > 1 and not has_structs(data_type) else None


def add_tag_check(serde: Serde, data_type: Any) -> Serde:
    """Return a serde for plain JSON whose decoder also checks the tag, if the type needs that."""
    tag_check = build_tag_check(data_type)
    if tag_check is None:
        return serde

    def decode(data: bytes | None) -> Any:
        value = serde.decode(data)
        if data is not None:
            tag_check.check(lambda: data)
        return value

    return serde._replace(decode=decode)
