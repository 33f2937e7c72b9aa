"""Lists the steps of one subscription that should advance now. One that stays on the list is reported as a stall."""

import math
from collections.abc import Mapping

from redbroker.app.handlers.commit.commits import SubscriptionCommits
from redbroker.app.handlers.deleted_topics import DeletedTopics
from redbroker.app.handlers.order.executor import Executor
from redbroker.app.handlers.read_limits import ReadLimits
from redbroker.app.handlers.start.group_start import GroupStart
from redbroker.app.handlers.subscription import Subscription
from redbroker.base.progress import STALLED_S, DueStep
from redbroker.base.types import TopicPartition
from redbroker.client.consumer.consumer import Consumer
from redbroker.client.consumer.transactions import MemberTransactions

LONG_CALL_S = 60.0
"""After so long, a call is on the list of problems, as `info`."""
STUCK_AFTER_S = 300.0
"""The default of `stuck_after_s`."""


class DueSteps:
    """Collects the due steps of one subscription from its parts, without a request to Redis. It changes nothing."""

    def __init__(
        self,
        subscription: Subscription,
        *,
        consumer: Consumer,
        executor: Executor,
        commits: SubscriptionCommits,
        transactions: MemberTransactions,
        read_limits: ReadLimits,
        deleted_topics: DeletedTopics,
        group_start: GroupStart,
    ) -> None:
        self._subscription = subscription
        self._consumer = consumer
        self._executor = executor
        self._commits = commits
        self._transactions = transactions
        self._read_limits = read_limits
        self._deleted_topics = deleted_topics
        self._group_start = group_start

    def list_all(self) -> list[DueStep]:
        """Return the due steps of the consumer, the commits of finished records, and the records that are not done."""
        done_offsets = self._executor.committable()
        return [
            *self._consumer._list_due_steps(),
            *self._deleted_topics.list_due_steps(),
            *self._group_start.list_due_steps(),
            *self._list_commits(done_offsets),
            *self._list_unfinished_records(done_offsets),
        ]

    def _list_commits(self, done_offsets: Mapping[TopicPartition, int]) -> list[DueStep]:
        """Return the commits that are due. If a transaction delays them, that is their reason."""
        steps = self._consumer.commits.list_due_steps(done_offsets)
        return [step._replace(reason=self._transactions.find_delay_reason() or step.reason) for step in steps]

    def _list_unfinished_records(self, done_offsets: Mapping[TopicPartition, int]) -> list[DueStep]:
        """Return the step `handle` for the first polled record of each partition that is not done.

        A step is work that should advance. It is reported as a stall if it has not for `limit_s`. A call that seems to
        hang is on the list of problems earlier, after `listed_s`.
        """
        if self._executor.is_idle and not self._executor.held_back:  # no call runs or is due, and no retry waits
            return []
        limit_s = max(STALLED_S, self._subscription.stuck_after_s)
        # A record that waits for its batch or its retry does not hang. A raised limit says that calls may be long.
        may_hang = self._executor.oldest_s >= LONG_CALL_S and limit_s <= STUCK_AFTER_S
        listed_s = LONG_CALL_S if may_hang else math.inf
        reported_partitions = self._find_partitions_reported_elsewhere()
        steps = []
        for partition, owned in self._commits.partitions.items():
            done_offset = max(owned.offset, done_offsets.get(partition, 0))
            if done_offset < self._consumer.polled_to(partition) and partition not in reported_partitions:
                reason = f"the record at offset {done_offset} is not done"
                steps.append(DueStep("handle", str(partition), done_offset, reason, limit_s, listed_s=listed_s))
        return steps

    def _find_partitions_reported_elsewhere(self) -> set[TopicPartition]:
        """Return the partitions whose wait has a report of its own: an outage, or keys that wait after a failure.

        But a partition that such keys keep from being read is stalled.
        """
        with_waiting_keys = self._executor.get_backlogs_after_failure().keys() - self._read_limits.reached
        return self._executor.outage_partitions | with_waiting_keys
