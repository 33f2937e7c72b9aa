"""Reads the numbers whose unit a schema names, but which fastavro does not convert."""

import functools
import logging
from collections.abc import Callable
from datetime import UTC, date, datetime, time, timedelta
from typing import Any

from redbroker.base.folded_log import Reminders
from redbroker.features.schemas.avro_types import Type

log = logging.getLogger(__name__)
reminders = Reminders(log)

EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
DAY_NS = 86_400 * 10**9
CONNECT_UNITS: dict[str, tuple[Any, int]] = {
    "Date": (date(1970, 1, 1), DAY_NS),
    "Time": (time(), 10**6),
    "MicroTime": (time(), 1000),
    "NanoTime": (time(), 1),
    "Timestamp": (EPOCH, 10**6),
    "MicroTimestamp": (EPOCH, 1000),
    "NanoTimestamp": (EPOCH, 1),
}
"""The types of Debezium and Kafka Connect, without their package."""
UNITS: dict[str, tuple[Any, int]] = {
    "long-timestamp-nanos": (EPOCH, 1),
    "long-local-timestamp-nanos": (EPOCH.replace(tzinfo=None), 1),
    "io.debezium.time.MicroDuration": (timedelta(), 1000),
    "io.debezium.time.NanoDuration": (timedelta(), 1),
    **{f"io.debezium.time.{name}": unit for name, unit in CONNECT_UNITS.items()},
    **{f"org.apache.kafka.connect.data.{name}": unit for name, unit in CONNECT_UNITS.items()},
}
"""By logical type or `connect.name`: the value that the number 0 stands for, and the nanoseconds per unit."""


def build_time_converter(avro_type: Type, wants_timedelta: bool) -> Callable[[Any], Any] | None:
    """Return a function that converts a number of this type to a date, time or duration. None if its unit is unknown.

    With `wants_timedelta`, a time of day is returned as the duration since midnight.
    """
    unit = UNITS.get(avro_type.logical or str(avro_type.definition.get("connect.name")))
    if unit is None or avro_type.kind not in ("int", "long"):
        return None
    origin, unit_ns = unit  # the value that the number 0 stands for, and the nanoseconds per unit
    return functools.partial(_convert_time, origin, unit_ns, wants_timedelta)


def _convert_time(origin: Any, unit_ns: int, wants_timedelta: bool, count: int) -> Any:
    """Return the date, time or duration that is `count` units after `origin`. Nanoseconds are cut, with a warning."""
    total_ns = count * unit_ns
    if total_ns % 1000:
        reminders.warn(
            "A time in Avro has nanoseconds, and is cut to microseconds. To keep them, declare a long and an int."
        )
    elapsed = timedelta(microseconds=total_ns // 1000)
    if not isinstance(origin, time):
        return origin + elapsed
    # It is a time of day. But MySQL's TIME can be negative or longer than a day, which only a timedelta can hold.
    if elapsed.days or wants_timedelta:
        return elapsed
    return (datetime.min + elapsed).time()


@functools.lru_cache(1_024)
def warn_of_no_unit(declared_by: str, label: str) -> None:
    """Warn once that the app's class declares a time for the number at `label`, whose Avro schema has no time unit.

    Pydantic then guesses the unit. This is only a warning, because an error would also stop the apps for which the
    guess is right. `declared_by` names the class and its topic.
    """
    log.warning(
        "%s declares a time for %s, but the Avro schema of this number has no unit. Pydantic takes it for seconds, or"
        " a large one for milliseconds. Fix: declare an int, or add the logicalType with the writer's unit to the app's"
        " schema.",
        declared_by,
        label,
    )
