"""Judges what a schema changes in a value: rounding is right, a loss is refused, and the rest gets a warning."""

import logging
import math
from array import array
from collections.abc import Callable, Collection
from datetime import datetime, time, timedelta
from typing import Any, SupportsFloat

from redbroker.base.differences import Difference, describe_difference, iter_differences
from redbroker.base.folded_log import Reminders

log = logging.getLogger(__name__)

PLAIN_STRUCTS_FIX = "for a plain dict or list as Struct or ListValue, use Protobuf(…, plain_structs=True)"


class RoundTripCheck:
    """Compares the keys or the values of one topic with what consumers get for them.

    label        names them in warnings, such as `A value of orders`
    to_plain     converts one to dicts, lists and scalars
    is_protobuf  whether the schema is Protobuf. Otherwise it is Avro
    """

    def __init__(self, label: str, to_plain: Callable[[Any], Any], *, is_protobuf: bool) -> None:
        self._label = label
        self._to_plain = to_plain
        self._is_protobuf = is_protobuf
        self._reminders = Reminders(log)

    def check(self, sent: Any, received: Any) -> None:
        """Raise ValueError if a part of `sent` is lost in `received`. Warn of other changes, except of rounding.

        Warnings are counted by cause, whatever their path. Paths would be too many: they have the keys of maps.
        """
        changes = _list_changes(sent, received)
        if changes and isinstance(sent, dict):  # a dict may be sent in place of an instance
            changes = _list_changes(sent, self._to_plain(received))
        if not changes:
            return
        # The plain forms lack the fields that a class leaves out on purpose.
        for change in _list_changes(self._to_plain(sent), self._to_plain(received)):
            _refuse_loss(change)
        for change in changes:
            advice = _choose_advice(change, self._is_protobuf)
            cause: tuple[object, ...] = type(change.sent), type(change.read), advice
            message = "%s is sent, but consumers get it in another form: %r. %s."
            self._reminders.add(cause, logging.WARNING, message, self._label, change.description, advice)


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


def _refuse_loss(change: Difference) -> None:
    """Raise ValueError if a field with content became null, or a number became infinite."""
    if change.read is None and change.sent:
        raise ValueError(f"a part of it would be lost: {change.description}. Fix: set only one field of a oneof")
    if isinstance(change.sent, SupportsFloat) and change.read in (math.inf, -math.inf):
        fix = "use a type that holds it, such as double or string"
        raise ValueError(f"a number is too large for a float: {change.description}. Fix: {fix}")
    # A deque or an array differs from the received list as a whole, which hides the differences of its items.
    if isinstance(change.read, list) and isinstance(change.sent, Collection) and not isinstance(change.sent, list):
        for item_change in _list_changes(list(change.sent), change.read):
            _refuse_loss(item_change._replace(description=change.description))
