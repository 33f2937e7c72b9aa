"""Judges what a schema changes in a value: rounding is right, a loss is refused, and the rest gets a warning."""

from __future__ import annotations

import logging
import math
from array import array
from collections.abc import Callable
from datetime import datetime, time, timedelta
from typing import Any

from redbroker.client.differences import Difference, describe_difference, iter_differences

log = logging.getLogger(__name__)

ROUND_TRIP_FIX = (
    "send and declare what the schema is read as: a datetime for a timestamp, with a time zone unless it is local, a"
    " date for a date, a UUID for a uuid, the name for an enum, and a list for an array. For a plain dict or list as"
    " Struct or ListValue, use Protobuf(…, plain_structs=True)"
)


class RoundTripCheck:
    """Compares the keys or the values of one topic with what consumers get for them.

    label     names them in warnings, such as `A value of orders`
    to_plain  converts one to dicts, lists and scalars
    """

    def __init__(self, label: str, to_plain: Callable[[Any], Any]) -> None:
        self._label = label
        self._to_plain = to_plain
        self._logged_types: set[tuple[type, type]] = set()

    def check(self, sent: Any, received: Any) -> None:
        """Raise ValueError if a part of `sent` is lost in `received`. Warn of other changes, except of rounding.

        Each pair of a sent and a received type gets one warning. Paths would be too many: they have the keys of maps.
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
            types = type(change.sent), type(change.read)
            if types not in self._logged_types:
                self._logged_types.add(types)
                message = "%s is sent, but consumers get it in another form: %r. Fix: %s."
                log.warning(message, self._label, change.description, ROUND_TRIP_FIX)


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
    if isinstance(change.sent, int | float) and change.read in (math.inf, -math.inf):
        raise ValueError(f"a number is too large for a float: {change.description}. Fix: use the type double")
