"""The failed attempts during `app.test()`, and which of them the test has seen.

A test has seen the failures that existed when it read `t.failures`, the dead letter of their record, or the error of
their job. If a record fails again with the same type of error at the same place, that is not new.
"""

from collections.abc import Callable, Hashable, Iterable
from dataclasses import dataclass

from redbroker.base.error_text import identify_failure
from redbroker.base.types import format_record_position
from redbroker.client.failure_headers import History, parse_history
from redbroker.client.types import ConsumerRecord


@dataclass(slots=True)
class NotedFailure:
    """One way in which a record fails for a group, queue or stream application. `error` is that of its first time.

    name  the position of the record. For a retry, it is still that of the original record
    """

    group: str
    name: str
    record: ConsumerRecord
    error: Exception
    count: int = 0
    is_seen: bool = False


class NotedFailures:
    """The failures of all apps in one test. The thread of a synchronous test reads them while the apps add more."""

    def __init__(self) -> None:
        self._attempts: list[tuple[ConsumerRecord, Exception]] = []
        self._failures: dict[Hashable, NotedFailure] = {}
        self.slips: list[Exception] = []
        """Mistakes that have lost work outside of any attempt, where no caller may get an error. They fail the test."""

    def add(
        self, group: str, origin: History, record: ConsumerRecord, error: Exception, *, is_planned: bool = False
    ) -> None:
        """Note a failed attempt. A planned one, such as a job's `TryAgain`, is only listed: no test needs to see it."""
        if not is_planned:
            name = _format_origin(origin)
            key = (group, name, identify_failure(error))
            self._failures.setdefault(key, NotedFailure(group, name, record, error)).count += 1
        self._attempts.append((record, error))

    def see_all(self) -> list[tuple[ConsumerRecord, Exception]]:
        """Note that the test has seen all failures so far, and return each failed attempt."""
        for failure in self.list_unseen():
            failure.is_seen = True
        return self._attempts

    def see_dead_letters(self, records: Iterable[ConsumerRecord]) -> None:
        """Note that the test has read these records, and so has seen the failures that their headers describe."""
        histories = [parse_history(record) for record in records]
        described = {(history.group, _format_origin(history)) for history in histories}
        for failure in self.list_unseen():
            if (failure.group, failure.name) in described:
                failure.is_seen = True

    def see_records(self, is_wanted: Callable[[ConsumerRecord], bool]) -> None:
        """Note that the test has seen the failures so far of some records, such as those of one job."""
        for failure in self.list_unseen():
            if is_wanted(failure.record):
                failure.is_seen = True

    def list_all(self) -> list[NotedFailure]:
        """Return the failures, the oldest first."""
        return list(self._failures.values())

    def list_unseen(self) -> list[NotedFailure]:
        """Return the failures that the test has not seen, the oldest first."""
        return [failure for failure in self.list_all() if not failure.is_seen]


def _format_origin(origin: History) -> str:
    return format_record_position(origin.topic, origin.partition, origin.offset)
