"""Finds which member of a topic's union a record is, and never guesses that from its other fields.

    JSON, JSON Schema    by its tag: a `Literal` field that all members have, or the tag of msgspec
    Avro, Protobuf       by the name of its record or message
    own deserializer     by the class of the result

So the type is in the value, and stays with each copy: a retry, a dead letter, a row of an outbox.
"""

from __future__ import annotations

from collections.abc import Callable
from types import NoneType
from typing import TYPE_CHECKING, Any

from pydantic import ValidationError

from redbroker.app.values.json_schemas import json_schema_of
from redbroker.app.values.value_types import class_of, members_of, text_of
from redbroker.base.types import record_name
from redbroker.client.errors import DeserializationError
from redbroker.client.serializers import JSON, reason
from redbroker.client.types import ConsumerRecord
from redbroker.schemas.named import TAGS
from redbroker.wire.schema_ids import with_id

if TYPE_CHECKING:
    from redbroker.app.values.topic_schema import TopicSchema


class EventTypes:
    """The members of `kind`. Raises TypeError if records would not show which one they are."""

    def __init__(
        self, kind: Any, decode: Callable[[ConsumerRecord], ConsumerRecord], schema: TopicSchema | None, is_own: bool
    ) -> None:
        self.members = [each for each in members_of(kind, with_aliases=True) if each is not NoneType]
        self._decode = decode
        self._schema = schema
        self._is_own = is_own
        self._classes = {each: class_of(each) or object for each in self.members}
        self._keys: tuple[str, ...] = ()
        self._by_name: dict[Any, Any] = {text_of(each): each for each in self.members}
        if is_own:
            if any(each is not found for each, found in self._classes.items()):
                raise TypeError(f"{text_of(kind)} is no union of classes. Fix: declare one, as value=Paid | Refunded.")
        elif schema is None or schema.given._format == "JSON":
            self._keys, self._by_name = _tags(self.members)
        else:
            names = schema.given._names()
            for each in self.members:
                name = text_of(each)
                is_class = isinstance(each, type) and self._classes[each] not in (dict, object)
                if not is_class or self._by_name[name] is not each or (names is not None and names.count(name) != 1):
                    raise TypeError(
                        f"{name} is not the name of one record or message of the schema. Fix: declare a class for each"
                        " type of event, with the name that it has there."
                    )

    def read(self, record: ConsumerRecord) -> tuple[Any, ConsumerRecord]:
        """The member and the decoded record. For another type, its name and the record as it is."""
        if self._is_own or record.value is None:
            kind = type((decoded := self._decode(record)).value)
            return next((each for each in kind.__mro__ if each in self._classes), kind), decoded
        try:
            name = self._name_of(record)
        except Exception as error:
            raise _undecodable(record, reason(error)) from error
        if (member := self._by_name.get(name)) is None:
            return str(name), record
        try:
            decoded = self._decode(record)
        except DeserializationError as error:  # it says why the record is not the first member
            for each in error.__cause__.errors() if isinstance(error.__cause__, ValidationError) else ():
                if each["loc"][:1] == (text_of(member),):
                    raise _undecodable(record, f"{'.'.join(map(str, each['loc']))}: {each['msg']}") from error.__cause__
            raise
        if not isinstance(decoded.value, self._classes[member]):
            raise _undecodable(record, f"it is a {text_of(member)}, but is read as {type(decoded.value).__name__}")
        return member, decoded

    def _name_of(self, record: ConsumerRecord) -> Any:
        found = record.value
        if self._schema is not None:
            found = self._schema.peek(with_id(found, record.headers, "value") or b"")
        if not self._keys:
            return found
        fields = JSON.decode(found)
        tag = next((fields[key] for key in self._keys if key in fields), None) if isinstance(fields, dict) else None
        if type(tag) not in map(type, self._by_name):
            raise ValueError(f"it does not name its type in the field {self._keys[0]!r}")
        return tag


def _tags(members: list[Any]) -> tuple[tuple[str, ...], dict[Any, Any]]:
    """The alias and the name of the field that shows the member, and the member for each of its values."""
    literals = [_literals(each) for each in members]
    found = {}
    for keys in set(literals[0]).intersection(*literals):
        pairs = [(tag, member) for member, fields in zip(members, literals, strict=True) for tag in fields[keys]]
        if len(dict(pairs)) == len(pairs) and (len(members) > 1 or len(pairs) == 1 or keys[1] in TAGS):
            found[keys] = dict(pairs)
    usual = [keys for keys in found if keys[1] in TAGS]
    best = [keys for keys in usual if keys[1] == "type"] or usual or list(found)
    if len(best) != 1:
        name = text_of(members[0]).lower()
        raise TypeError(
            f"No single field shows the type of a record in {' | '.join(map(text_of, members))}. Fix: give each class"
            f' the field `type` with a text of its own, as in `type: Literal["{name}"] = "{name}"`.'
        )
    return best[0], found[best[0]]


def _literals(member: Any) -> dict[tuple[str, ...], list[Any]]:
    """The values of each `Literal` field, by the alias that is read, its name, and the alias that is written."""
    aliased, named = (json_schema_of(member, "validation", each).get("properties", {}) for each in (True, False))
    forms = (json_schema_of(member, by_alias=each).get("properties", {}) for each in (False, True))
    written = dict(zip(*forms, strict=True))
    return {
        (alias, name, written.get(name, name)): field.get("enum") or [field["const"]]
        for (alias, field), name in zip(aliased.items(), named, strict=True)
        if field.keys() & {"enum", "const"} and None not in field.get("enum", ())
    }


def _undecodable(record: ConsumerRecord, why: str) -> DeserializationError:
    name = record_name(record.topic, record.partition, record.offset)
    return DeserializationError(f"{why.rstrip('.')}. The value of {name} cannot be decoded.", record)
