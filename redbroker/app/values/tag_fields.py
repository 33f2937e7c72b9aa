"""Finds the field of JSON that shows which member of a union a record is."""

import functools
import re
from collections.abc import Mapping
from typing import Any, NamedTuple

from pydantic.json_schema import JsonSchemaMode

from redbroker.app.values.json_schemas import has_aliases, json_schema_of
from redbroker.app.values.value_types import format_type
from redbroker.base.types import TAGS

TYPE_WORDS = frozenset(
    {"type", "typename", "kind", "tag", "event", "action", "name", "op", "operation", "command", "verb", "subject"}
)
"""A field whose name has only these words, and `GENERAL_WORDS`, names a type: `action`, `eventType`, `@type`."""
GENERAL_WORDS = frozenset({"event", "message", "msg", "record", "detail"})
"""Words that fit every event. So `message_type` names a type, and `payment_type` does not."""


class FieldKeys(NamedTuple):
    """The names that a field can have in JSON."""

    read_alias: str
    name: str
    written_alias: str


def find_tag_field(members: list[Any]) -> tuple[FieldKeys, dict[Any, Any]]:
    """Return the `Literal` field whose value, the tag, shows which member a record is, and the member for each tag.

    Among several such fields, `type` is preferred, then the other usual names. Raises TypeError unless one is left.
    """
    literal_fields = [find_literal_fields(member) for member in members]
    candidates: dict[FieldKeys, dict[Any, Any]] = {}
    # Only a field that all members have can be the tag.
    for keys in set(literal_fields[0]).intersection(*literal_fields):
        tagged_members = []
        for member, fields in zip(members, literal_fields, strict=True):
            tagged_members += [(tag, member) for tag in fields[keys]]
        members_by_tag = dict(tagged_members)
        are_tags_unique = len(members_by_tag) == len(tagged_members)
        # In a single class, a field with several values may be an ordinary enum.
        looks_like_tag = len(members) > 1 or len(tagged_members) == 1 or keys.name in TAGS
        if are_tags_unique and looks_like_tag:
            candidates[keys] = members_by_tag
    with_usual_name = [keys for keys in candidates if keys.name in TAGS]
    named_type = [keys for keys in with_usual_name if keys.name == "type"]
    best = named_type or with_usual_name or list(candidates)
    if len(best) != 1:
        name = format_type(members[0]).lower()
        raise TypeError(
            f"No single field shows the type of a record in {' | '.join(map(format_type, members))}."
            " Fix: give each class the field `type` with a string of its own,"
            f' as in `type: Literal["{name}"] = "{name}"`.'
        )
    return best[0], candidates[best[0]]


def names_type(keys: FieldKeys, tag: Any, member: Any) -> bool:
    """Return whether the `Literal` field of a topic's only class names its type, and is no constant such as a currency.

    It does if the field is called like that, or if its value repeats the name of the class: "order.paid" in `Paid`.
    """
    for key in keys:
        words = _split_words(key)
        if words & TYPE_WORDS and words <= TYPE_WORDS | GENERAL_WORDS:
            return True
    class_words = _split_words(format_type(member)) - GENERAL_WORDS
    return bool(class_words) and class_words <= _split_words(str(tag))


def _split_words(name: str) -> set[str]:
    """Return the words of a name in lower case, whether it is written as `event_type`, `eventType` or `EVENT-TYPE`."""
    return {word.lower() for word in re.findall(r"[A-Z]?[a-z]+|[A-Z]+(?![a-z])", name)}


def list_field_names(member: Any) -> set[str]:
    """Return the names and aliases under which a class reads its fields from JSON."""
    names: set[str] = set()
    for by_alias in (True, False):
        names.update(json_schema_of(member, "validation", by_alias).get("properties", {}))
    return names


@functools.cache
def find_literal_fields(member: Any) -> Mapping[FieldKeys, list[Any]]:
    """Return the possible values of each `Literal` or enum field of a class, except for fields that can be None.

    The first call for a class is slow, because it builds JSON Schemas.
    """

    def fields_in(mode: JsonSchemaMode, *, by_alias: bool) -> dict[str, Any]:
        fields: dict[str, Any] = json_schema_of(member, mode, by_alias).get("properties", {})
        return fields

    read_by_alias = fields_in("validation", by_alias=True)
    read_by_name = read_by_alias
    written_aliases = {}
    if has_aliases(member):  # each pair of schemas lists the same fields in the same order
        read_by_name = fields_in("validation", by_alias=False)
        written_by_name = fields_in("serialization", by_alias=False)
        written_by_alias = fields_in("serialization", by_alias=True)
        written_aliases = dict(zip(written_by_name, written_by_alias, strict=True))
    literal_fields = {}
    for (read_alias, field), name in zip(read_by_alias.items(), read_by_name, strict=True):
        if field.keys() & {"enum", "const"} and None not in field.get("enum", ()):
            keys = FieldKeys(read_alias, name, written_aliases.get(name, name))
            literal_fields[keys] = field.get("enum") or [field["const"]]
    return literal_fields
