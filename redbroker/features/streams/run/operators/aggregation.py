"""What a windowed operation computes, whatever its windows are."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from redbroker.features.streams.run.functions import copy_if_mutable
from redbroker.features.streams.state.values.value_copier import copy_data

if TYPE_CHECKING:
    from redbroker.client.values.serdes import Serde
    from redbroker.features.streams.run.operators.window_tombstones import WindowTombstones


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
    operation      the method that has declared it, such as `sum`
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
    operation: str = "aggregate"

    def make_overlapping_update(self) -> Callable[[Any, Any, Any], Any]:
        """Return an `update` for records that are in several windows. No window sees what it changes for another.

        Make a new one for each batch: it recognizes a record by the identities of its key and value.
        """
        update = self.update
        if self.operation == "count":
            return update
        if self.operation == "top":
            return lambda key, value, aggregate: update(copy_data(key), copy_data(value), aggregate)
        if self.operation in ("reduce", "aggregate"):
            return lambda key, value, aggregate: update(copy_data(key), copy_if_mutable(value), aggregate)

        # The others need no copy for each window, because one call of the application's function is enough.
        merge = self.merge
        states: dict[tuple[int, int], Any] = {}

        def merge_state(key: Any, value: Any, aggregate: Any) -> Any:
            identity = id(key), id(value)
            if identity not in states:
                own_value = value if self.late_topic is None else copy_data(value)
                states[identity] = update(copy_data(key), own_value, self.initial())
            return merge(key, aggregate, states[identity])

        return merge_state
