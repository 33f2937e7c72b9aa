"""What is due by time, and cannot be processed: final results, for example, if a later function raises.

It has no record to skip. So all that is due is undone and repeated, without the results that have failed.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

from redbroker.engine.streams.stored_task import StateError
from redbroker.streams.functions import cancelled_as_failure

if TYPE_CHECKING:
    from redbroker.streams.operator import Operator
    from redbroker.streams.records import Records


class DueOneByOne:
    """Passes results on one by one. `failed`: those that are left out, by their number, with key and error."""

    def __init__(self) -> None:
        self.failed: dict[int, tuple[Any, Exception]] = {}
        self.is_complete = False
        """Whether none has failed since `begin`."""
        self._number = 0

    def begin(self) -> None:
        """Count the results from the first one."""
        self._number, self.is_complete = 0, True

    @contextmanager
    def of(self, operator: Operator) -> Iterator[None]:
        """Take what an operator forwards."""
        before = operator.next
        operator.next = [self._to(before)]
        try:
            yield
        finally:
            operator.next = before

    def _to(self, following: Sequence[Callable[[Records], Awaitable[None]]]) -> Callable[[Records], Awaitable[None]]:
        async def process(records: Records) -> None:
            for one in records.one_by_one():
                self._number += 1
                if self._number in self.failed:
                    continue
                try:
                    with cancelled_as_failure():
                        for each in following:
                            await each(one)
                except StateError:
                    raise
                except Exception as error:
                    self.failed[self._number] = one.keys[0], error
                    self.is_complete = False

        return process
