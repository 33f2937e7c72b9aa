"""Notices that a class has changed since one of its objects was stored. Libraries would use defaults, without a word.

Only the stored values show it: an app knows many classes that it never stores.
"""

from collections.abc import Callable
from functools import cache, partial
from typing import Any

from pydantic import TypeAdapter, ValidationError
from pydantic_core import from_json, to_json

from redbroker.base.advice import Advice
from redbroker.base.errors import ErrorCode
from redbroker.client.values.serdes import Serde
from redbroker.features.streams.storage.stored_task import StateError

DROPPED_FIELD = Advice(
    __name__,
    "A stored {name} has the field {field!r}, which its class lacks. It is dropped.",
)


class ChangedClass(StateError, ValueError):
    """Stored state does not fit its class any more. Skipping a record would not help, so its task is held."""

    def __init__(self, problem: str, fix: str) -> None:
        super().__init__(ErrorCode.STREAMS_INVALID_TOPOLOGY, f"{problem}. Fix: {fix}, or reset the app.")


def add_class_check(serde: Serde, name: str) -> Serde:
    """Return a serde whose `decode` raises `ChangedClass` if a stored value does not fit its class any more.

    `name` is what the errors call the value.
    """
    last_checked: bytes | None = None  # operators often decode a value twice

    def decode(data: bytes | None) -> Any:
        nonlocal last_checked
        try:
            value = serde.decode(data)
        except Exception as error:
            reason = str(error)
            if isinstance(error, ValidationError):  # its own message would show the value
                first_error = error.errors()[0]
                field_path = ".".join(map(str, first_error["loc"]))
                reason = f"{field_path}: {first_error['msg']}"
            raise ChangedClass(
                f"A stored {name} does not fit its type any more ({reason})",
                "give a new field a default, a renamed one its old name as an alias, and let a changed one accept its"
                " old type, too",
            ) from None
        if data and data != last_checked and data[0] in b"{[":  # only JSON objects and arrays can contain fields
            _check_lost_fields(serde, name, data, value)
            last_checked = data
        return value

    return type(serde)(serde.encode, decode)


def _check_lost_fields(serde: Serde, name: str, data: bytes, value: Any) -> None:
    """Check whether the stored JSON `data` has fields that were ignored when it was decoded to `value`.

    This encodes the value again, and compares the fields. If a field is lost and another one is new, the field was
    probably renamed, and the new one has silently got its default: that raises ChangedClass. A field that is only lost
    causes a warning. `name` is what the messages call the value.
    """
    value_type: Any = type(value)
    try:
        encoded_again = _make_fast_encoder(value_type)(value)
    except Exception:
        encoded_again = b""  # the slower `serde.encode` is used below
    if encoded_again == data:
        return
    try:
        stored = from_json(data)
        current = from_json(encoded_again or serde.encode(value) or b"")
    except TypeError, ValueError:  # nothing is left to compare with
        return
    lost_fields, new_fields = _diff_fields(stored, current)
    for parent, field in lost_fields:
        # The field is not lost if an alias or a validator reads it. To find out, put nonsense into it and decode again:
        # if that fails or changes the result, the field is read. The second comparison rules out that the results
        # differ anyway, for example because of a random default.
        original = parent[field]
        parent[field] = {"": [None]}
        try:
            is_read = serde.decode(to_json(stored)) != value and serde.decode(data) == value
        except Exception:
            is_read = True
        parent[field] = original
        if is_read:
            continue
        if new_fields:
            raise ChangedClass(
                f"A stored {name} has the field {field!r}, which its class lacks, and {new_fields[0]!r} would get its"
                " default",
                f"if it is renamed, use `Annotated[…, pydantic.Field(alias={field!r})]` as its type, or"
                f" `msgspec.field(name={field!r})`. Otherwise keep the old field",
            )
        DROPPED_FIELD.about(name=name, field=field).remind()


def _diff_fields(stored: Any, current: Any) -> tuple[list[tuple[dict[str, Any], str]], list[str]]:
    """Compare two parsed JSON values at all depths.

    Return the fields that only `stored` has, each with the dict that contains it, and those that only `current` has.
    """
    lost_fields: list[tuple[dict[str, Any], str]] = []
    new_fields: list[str] = []
    pairs = [(stored, current)]
    for old, new in pairs:  # the loop appends the nested values
        if type(old) is type(new) is dict:
            lost_fields += [(old, field) for field in old if field not in new]
            new_fields += [field for field in new if field not in old]
            pairs += [(old_value, new[field]) for field, old_value in old.items() if field in new]
        elif type(old) is type(new) is list:
            pairs += zip(old, new, strict=False)
    return lost_fields, new_fields


@cache
def _make_fast_encoder(value_type: Any) -> Callable[[Any], bytes]:
    """Return a function that encodes a msgspec or pydantic-compatible type as its serializer does, without checks."""
    if hasattr(value_type, "__struct_fields__"):
        import msgspec

        return msgspec.json.Encoder().encode
    return partial(TypeAdapter(value_type).serializer.to_json, by_alias=True, warnings=False)
