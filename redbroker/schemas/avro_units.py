"""Reads the numbers whose unit a schema names, but which fastavro does not convert."""

from __future__ import annotations

import functools
import logging
from collections.abc import Callable
from datetime import UTC, date, datetime, time, timedelta
from typing import Any

from redbroker.schemas.avro_types import Type

log = logging.getLogger(__name__)

EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
DAY = 86_400 * 10**9
UNITS: dict[str, tuple[Any, int]] = {
    "long-timestamp-nanos": (EPOCH, 1),
    "long-local-timestamp-nanos": (EPOCH.replace(tzinfo=None), 1),
    "io.debezium.time.MicroDuration": (timedelta(), 1000),
    "io.debezium.time.NanoDuration": (timedelta(), 1),
} | {
    f"{package}.{name}": unit
    for package in ("io.debezium.time", "org.apache.kafka.connect.data")
    for name, unit in {
        "Date": (date(1970, 1, 1), DAY),
        "Time": (time(), 10**6),
        "MicroTime": (time(), 1000),
        "NanoTime": (time(), 1),
        "Timestamp": (EPOCH, 10**6),
        "MicroTimestamp": (EPOCH, 1000),
        "NanoTimestamp": (EPOCH, 1),
    }.items()
}
"""By logical type or `connect.name`: what 0 is, and the nanoseconds of 1."""


def time_reader(one: Type, is_span: bool) -> Callable[[Any], Any] | None:
    """What converts a number of this type; None if its unit is unknown. `is_span`: the app wants a duration."""
    unit = UNITS.get(one.logical or str(one.given.get("connect.name")))
    return functools.partial(_time, *unit, is_span) if unit and one.kind in ("int", "long") else None


def _time(zero: Any, nanos: int, is_span: bool, count: int) -> Any:
    if count * nanos % 1000:
        _warn_once()
    span = timedelta(microseconds=count * nanos // 1000)
    if isinstance(zero, time):  # MySQL's TIME can be negative, or longer than a day
        return span if span.days or is_span else (datetime.min + span).time()
    return zero + span


@functools.cache
def _warn_once() -> None:
    log.warning("A time in Avro has nanoseconds, and is cut to microseconds. To keep them, declare a long and an int.")


@functools.cache
def warn_of_no_unit() -> None:
    """Log it once. An error would stop the apps whose numbers have pydantic's unit."""
    log.warning(
        "A class declares a time for a number whose Avro schema has no unit. Pydantic takes it for seconds, or a large"
        " one for milliseconds. Fix: add a logicalType to the app's schema, or declare an int."
    )
