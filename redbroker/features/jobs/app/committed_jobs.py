"""Knows whether a job with `inbox=` has succeeded, also if no process has seen that.

An attempt can end badly after its commit: its process dies, its time is over, or the reply of the database is lost. The
next attempt is then skipped. The last attempt has no next one, so the inbox is asked before the job fails for good.
"""

import logging
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING

from redbroker.base.error_text import format_error
from redbroker.client.errors import BrokenBatchError
from redbroker.features.jobs.app.job import Job
from redbroker.features.jobs.app.job_results import encode_lost_result

if TYPE_CHECKING:
    from redbroker.client.types import ConsumerRecord
    from redbroker.features.jobs.app.worker import Target

log = logging.getLogger(__name__)


class CommittedJobs:
    """Asks the inboxes of one queue's functions. `find_function` returns the name of a job's function, or None."""

    def __init__(self, targets: Mapping[str, Target], find_function: Callable[[ConsumerRecord], str | None]) -> None:
        self._targets = targets
        self._find_function = find_function

    async def has_committed(self, record: ConsumerRecord) -> bool:
        """Return whether a run of a job has committed. That is False without an inbox, or if it cannot be asked."""
        target = self._find_target(record)
        if target is None or target.inbox is None or isinstance(record.value, BrokenBatchError):
            return False
        try:
            return await target.inbox._knows(Job(record, attempt=1))
        except Exception as error:  # each driver has its own errors. The inbox still skips a redrive
            log.debug("%s: it is unknown whether a failed job has committed: %s", record.topic, format_error(error))
            return False

    def encode_lost_result(self, record: ConsumerRecord) -> bytes:
        """Return the result of a job that has committed before."""
        target = self._find_target(record)
        assert target is not None
        return encode_lost_result(target.function)

    def _find_target(self, record: ConsumerRecord) -> Target | None:
        name = self._find_function(record)
        return None if name is None else self._targets[name]
