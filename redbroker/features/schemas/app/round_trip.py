"""Refuses a value that a schema would change. Only the rounding that the schema itself declares is right."""

import math
from array import array
from collections.abc import Callable
from datetime import datetime, time, timedelta
from typing import Any, SupportsFloat

from redbroker.base.differences import Difference, describe_difference, is_form, iter_differences

PLAIN_STRUCTS_FIX = "for a plain dict or list as Struct or ListValue, use Protobuf(…, plain_structs=True)"


def check_round_trip(sent: Any, received: Any, *, to_plain: Callable[[Any], Any], is_protobuf: bool) -> None:
    """Raise ValueError if consumers get `received` for `sent`, and these differ by more than rounding.

    `to_plain` converts a value to dicts, lists and scalars. Without `is_protobuf`, the schema is Avro.
    """
    changes = _list_changes(sent, received)
    if changes and isinstance(sent, dict):  # a dict may be sent in place of an instance
        changes = _list_changes(sent, to_plain(received))
    if changes:
        advice = _choose_advice(changes[0], is_protobuf)
        raise ValueError(f"consumers would not decode an equal value: {changes[0].description}. {advice}")


def _choose_advice(change: Difference, is_protobuf: bool) -> str:
    """Return the fix for a change, after its reason if the two types do not show that."""
    sent = change.sent
    read = change.read
    if isinstance(sent, datetime) and isinstance(read, datetime) and bool(sent.tzinfo) != bool(read.tzinfo):
        if sent.tzinfo:
            return "A local timestamp has no time zone. Fix: send a datetime without one, or use a timestamp"
        reason = "Protobuf takes it for UTC" if is_protobuf else "Avro takes it for the local time of this process"
        return f"{reason}. Fix: send a datetime with a time zone"
    if isinstance(sent, time) and isinstance(read, time) and sent.tzinfo:
        return "Avro drops the zone of a time of day. Fix: send a time without one"
    if is_form(sent):
        return "Fix: send a dict with a list for this key, and use an array in the schema"
    if isinstance(sent, SupportsFloat) and read in (math.inf, -math.inf):
        return "The number is too large for a float. Fix: use a type that holds it, such as double or string"
    if is_protobuf and isinstance(read, dict) and not hasattr(sent, "DESCRIPTOR"):
        return f"Fix: {PLAIN_STRUCTS_FIX}"
    if is_protobuf and read is None:
        return "Fix: set only one field of a oneof"
    if sent is None:
        return "Fix: send a value, or make the field optional in the schema"
    if isinstance(sent, int) and isinstance(read, float):
        return "A float rounds large integers. Fix: use an integer or a string in the schema"
    if type(sent) is not type(read):
        return f"Fix: send it as {type(read).__name__}, or change its type in the schema"
    return "Fix: use a type in the schema that holds it exactly"


def _list_changes(sent: Any, received: Any) -> list[Difference]:
    """Return the differences between two values, apart from rounding."""
    return [change for change in iter_differences(sent, received, defaults=True) if not _is_rounding(change)]


def _is_rounding(change: Difference) -> bool:
    """Return whether a float only got the precision of 32 bits, or a time that of milliseconds."""
    sent = change.sent
    if isinstance(sent, float):
        [as_32_bits] = array("f", [sent])
        return math.isfinite(as_32_bits) and isinstance(change.read, float) and as_32_bits == change.read
    if isinstance(sent, datetime | time):
        rounded = sent.replace(microsecond=sent.microsecond // 1000 * 1000)
        return describe_difference(rounded, change.read) is None
    if isinstance(sent, timedelta):
        return bool(sent - timedelta(microseconds=sent.microseconds % 1000) == change.read)
    return False
