"""What tumbling, hopping and session windows do with records without a value, tombstones.

The annotation of the value in the application's function decides:

    it includes None   the function gets them
    it excludes None   they are skipped and counted, as in `count`
    there is none      the function gets them, because it may handle None. If it fails, they are skipped and counted
"""

from typing import TYPE_CHECKING, Any

from redbroker.base.advice import Advice
from redbroker.features.streams.advice.functions import WINDOWS_PASS_NONE, WINDOWS_SKIP_NONE
from redbroker.features.streams.run.functions import copy_if_mutable
from redbroker.features.streams.run.tombstones import NONE_ERRORS

if TYPE_CHECKING:
    from collections.abc import Callable

    from redbroker.features.streams.run.counts import Counts
    from redbroker.features.streams.state.records import Records


REFUSED = object()
"""Stands for the result of a function that cannot take a tombstone."""


class WindowTombstones:
    """The rule of one windowed operation, which all its tasks share. It logs each of its warnings once.

    `takes_none` is whether the annotation of the value includes None. It is None if there is no annotation. `warns` is
    False for operations such as `sum`, which promise to leave out None.
    """

    def __init__(
        self, operation: str, update: Callable[[Any, Any, Any], Any], *, takes_none: bool | None, warns: bool = True
    ) -> None:
        self._warns = warns
        self._operation = operation
        self._update = update
        self._takes_none = takes_none
        self._logged_warnings: set[Advice] = set()

    def skip_incomplete(self, records: Records, counts: Counts) -> Records:
        """Return the records that the function gets, and count the others as skipped."""
        needs_value = self._takes_none is False
        if needs_value and None in records.values:
            rows = zip(records.keys, records.values, strict=True)
            if any(key is not None and value is None for key, value in rows):
                self._warn_once(WINDOWS_SKIP_NONE)
        return counts.skip_incomplete(self._operation, records, needs_value=needs_value)

    def offer(self, key: Any, aggregate: Any) -> Any:
        """Call the function with None, and return the next aggregate.

        Return `REFUSED` if the function has no annotation and cannot take None. The caller then counts the record.
        """
        if self._takes_none:
            return self._update(key, None, aggregate)
        try:
            # The function may change the aggregate before it fails.
            next_aggregate = self._update(key, None, copy_if_mutable(aggregate))
        except NONE_ERRORS:
            self._warn_once(WINDOWS_SKIP_NONE)
            return REFUSED
        if aggregate is not None or next_aggregate is not None:  # `reduce` calls no function for the first value
            self._warn_once(WINDOWS_PASS_NONE)
        return next_aggregate

    def _warn_once(self, advice: Advice) -> None:
        if self._warns and advice not in self._logged_warnings:
            self._logged_warnings.add(advice)
            advice.about(operation=self._operation).log()
