"""What a windowed operation computes, whatever its windows are."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from redbroker.streams.run.operators.window_tombstones import WindowTombstones
    from redbroker.streams.state.values.serdes import Serde


@dataclass(frozen=True)
class Aggregation:
    """One aggregate per key and window.

    store          its name, and that of the operation
    key, value     how records are encoded, for the topic of late ones
    result         how aggregates are encoded
    initial        returns the first aggregate
    update         `update(key, value, aggregate)` returns the next one. None deletes it
    merge          `merge(key, one, other)` returns the aggregate of two sessions
    is_final       each window has one result, when it closes. Otherwise each record has one
    retention_ms   how long a window is kept at least; see `Grouped.windowed_by`
    late_topic     the topic for late records
    tombstones     decides about records without a value, except in sliding windows, which always skip them
    uses_value     `update` passes the value to a function of the application, which may change it
    """

    store: str
    key: Serde
    value: Serde
    result: Serde
    initial: Callable[[], Any]
    update: Callable[[Any, Any, Any], Any]
    merge: Callable[[Any, Any, Any], Any]
    is_final: bool
    retention_ms: int
    late_topic: str | None
    tombstones: WindowTombstones
    uses_value: bool = True
