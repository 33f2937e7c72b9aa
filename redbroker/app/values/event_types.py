"""Finds which member of a topic's union a record is, and never guesses that from its other fields.

    JSON, JSON Schema    by its tag: a `Literal` field that all members have, or the tag of msgspec
    Avro, Protobuf       by the name of its record or message
    own deserializer     by the class of the result

So the type is in the value, and stays with each copy: a retry, a dead letter, a row of an outbox.
"""

from collections import Counter
from collections.abc import Callable, Container, Sequence
from types import NoneType
from typing import TYPE_CHECKING, Any

from pydantic import ValidationError

from redbroker.app.values.tag_fields import find_tag_field, list_field_names, names_type
from redbroker.app.values.value_types import class_of, format_type, members_of
from redbroker.base.types import format_record_position
from redbroker.client.errors import DeserializationError
from redbroker.client.serializers import JSON, describe_error, make_serializer
from redbroker.client.types import ConsumerRecord
from redbroker.engine.rules.skipped_events import BY_OFFSET, BY_SCHEMA, KEY_SEPARATOR, NO_VALUE, shorten_type_name
from redbroker.wire.schema_ids import prepend_header_id

if TYPE_CHECKING:
    from redbroker.app.topics.app_schemas import TopicSchema


class EventTypes:
    """The types of events in a topic: the members of the union `value_type`, and how to find that of a record.

    Raises TypeError if records would not show which member they are. `has_deserializer`: the user's function decodes.
    """

    def __init__(
        self,
        value_type: Any,
        decode: Callable[[ConsumerRecord], ConsumerRecord],
        schema: TopicSchema | None,
        has_deserializer: bool,
    ) -> None:
        self.members = [member for member in members_of(value_type) if member is not NoneType]
        self._decode = decode
        self._schema = schema
        self._has_deserializer = has_deserializer
        self._classes = {member: class_of(member) or object for member in self.members}
        self._tag_keys: tuple[str, ...] = ()  # the names that the field with the tag can have in JSON
        # The other fields of a single class whose `Literal` may be no tag, such as a currency.
        self._doubtful_fields: set[str] | None = None
        # The key is the name of a member, or its tag.
        self._members_by_name: dict[Any, Any] = {format_type(member): member for member in self.members}
        if has_deserializer:
            if any(member is not cls for member, cls in self._classes.items()):
                raise TypeError(
                    f"{format_type(value_type)} is no union of classes. Fix: declare one, as value=Paid | Refunded."
                )
        elif schema is None or schema.definition._format == "JSON":
            tag_keys, self._members_by_name = find_tag_field(self.members)
            self._tag_keys = tag_keys
            first_tag = next(iter(self._members_by_name))
            if len(self.members) == 1 and not names_type(tag_keys, first_tag, self.members[0]):
                self._doubtful_fields = list_field_names(self.members[0]).difference(self._tag_keys)
                self._decode_json = make_serializer(self.members[0]).decode
        else:
            self._check_names(schema.definition._list_type_names())
        self._members_by_stored_name = {
            shorten_type_name(str(name)): member for name, member in self._members_by_name.items()
        }
        stored_names = list(self._members_by_stored_name.items())
        name_counts = Counter(self._members_by_stored_name.values())
        self._only_names = {member: name for name, member in stored_names if name_counts[member] == 1}

    @property
    def found_by(self) -> str:
        """How a tool without the service's classes finds the type of a record. See `SkippedRange`."""
        if self._has_deserializer:
            return BY_OFFSET
        return KEY_SEPARATOR.join(dict.fromkeys(self._tag_keys)) or BY_SCHEMA

    def find_member(self, stored_name: str) -> Any:
        """Return the member that a result of `read_stored_name` stands for, or None if the type is not declared."""
        return NoneType if stored_name == NO_VALUE else self._members_by_stored_name.get(stored_name)

    def read_stored_name(self, event_type: Any, record: ConsumerRecord) -> str:
        """Return the name under which a skipped record is counted. `read` has returned `event_type` for it.

        That is the tag or the schema's name of its type. `event_type` is a string if the topic does not declare the
        type.
        """
        if isinstance(event_type, str):
            return shorten_type_name(event_type)
        if event_type is NoneType:
            return NO_VALUE
        if event_type in self._only_names:  # the member has a single name, so the record need not be parsed
            return self._only_names[event_type]
        if self._has_deserializer:
            return shorten_type_name(format_type(event_type))
        return shorten_type_name(str(self._read_type_name(record)))  # the member has several tags

    def _check_names(self, record_names: Sequence[str] | None) -> None:
        """Raise TypeError unless each member is a class that shares its name with exactly one record of the schema.

        `record_names` is None if the schema's records are not known.
        """
        for member in self.members:
            name = format_type(member)
            is_class = isinstance(member, type) and self._classes[member] not in (dict, object)
            is_unique = self._members_by_name[name] is member
            is_in_schema = record_names is None or record_names.count(name) == 1
            if not (is_class and is_unique and is_in_schema):
                raise TypeError(
                    f"{name} is not the name of one record or message of the schema. Fix: declare a class for each"
                    " type of event, with the name that it has there."
                )

    def read(
        self, record: ConsumerRecord, handled: Container[Any], *, keeps_undecodable: bool = False
    ) -> tuple[Any, ConsumerRecord]:
        """Return the member of the union that a record is, and the decoded record.

        A record that names a type outside of `handled` stays undecoded, so it need not fit that type. If the type is no
        member, return its name as a string. Raises `DeserializationError` if the record names no type, or does not fit
        the handled one that it names.

        `keeps_undecodable`: such records become dead letters. Then a record that may be a member with a wrong value is
        not skipped as one of another type.
        """
        if record.value is None and not self._has_deserializer and NoneType not in handled:
            return NoneType, record
        if self._has_deserializer or record.value is None:
            decoded = self._decode(record)
            value_class = type(decoded.value)
            member_bases = (base for base in value_class.__mro__ if base in self._classes)
            return next(member_bases, value_class), decoded
        try:
            name = self._read_type_name(record)
        except Exception as error:
            raise _undecodable_error(record, describe_error(error)) from error
        member = self._members_by_name.get(name)
        if member is None:
            if keeps_undecodable and self.members[0] in handled and self._differs_only_in_tag(record):
                mismatch = (
                    f"{self._tag_keys[0]}: its value does not fit {format_type(self.members[0])}. If that is another"
                    " type of event, add a class for it to the topic"
                )
                raise _undecodable_error(record, mismatch)
            return str(name), record
        if member not in handled:
            return member, record
        try:
            decoded = self._decode(record)
        except DeserializationError as error:
            # The error describes the first member of the union. Report the problem with the named member instead.
            if problem := _describe_member_error(error.__cause__, member):
                raise _undecodable_error(record, problem) from error.__cause__
            raise
        if not isinstance(decoded.value, self._classes[member]):
            problem = f"it is a {format_type(member)}, but is read as {type(decoded.value).__name__}"
            raise _undecodable_error(record, problem)
        return member, decoded

    def _differs_only_in_tag(self, record: ConsumerRecord) -> bool:
        """Return whether a record with an unknown tag would fit the topic's only class if it had that one's tag.

        The `Literal` field of a single class may be no tag, but a constant such as a currency. Then such a record has a
        wrong value, and is not another type of event. `_doubtful_fields` are the other fields of such a class; else
        None.
        """
        if self._doubtful_fields is None:
            return False
        fields = JSON.decode(self._read_content(record))
        other_names = fields.keys() - self._tag_keys
        if not other_names <= self._doubtful_fields:
            return False
        [tag] = self._members_by_name
        corrected = {name: tag if name in self._tag_keys else value for name, value in fields.items()}
        try:
            self._decode_json(JSON.encode(corrected))
        except ValueError:
            return False
        return True

    def _read_content(self, record: ConsumerRecord) -> Any:
        """Return the JSON of a record's value, or the name of its Avro or Protobuf record."""
        if self._schema is None:
            return record.value
        data = prepend_header_id(record.value, record.headers, "value") or b""
        return self._schema.peek(data)

    def _read_type_name(self, record: ConsumerRecord) -> Any:
        """Return what names the type of a record: the tag in its JSON, or the name of its Avro or Protobuf record.

        The tag is the value of a field such as `type`. Raises ValueError if the JSON has no valid one.
        """
        content = self._read_content(record)
        if not self._tag_keys:
            return content
        fields = JSON.decode(content)
        tag = None
        if isinstance(fields, dict):
            tag = next((fields[key] for key in self._tag_keys if key in fields), None)
        # A tag that no member has is still valid: it names an undeclared event. But it must have the same Python type
        # as the known tags, such as `str`.
        if type(tag) not in map(type, self._members_by_name):
            raise ValueError(f"it does not name its type in the field {self._tag_keys[0]!r}")
        return tag


def _describe_member_error(error: BaseException | None, member: Any) -> str | None:
    """Return why a value is not this member, from pydantic's error for the whole union. None if that does not say."""
    if isinstance(error, ValidationError):
        for detail in error.errors():
            if detail["loc"][:1] == (format_type(member),):
                path = ".".join(map(str, detail["loc"]))
                return f"{path}: {detail['msg']}"
    return None


def _undecodable_error(record: ConsumerRecord, problem: str) -> DeserializationError:
    name = format_record_position(record.topic, record.partition, record.offset)
    return DeserializationError(f"{problem.rstrip('.')}. The value of {name} cannot be decoded.", record)
