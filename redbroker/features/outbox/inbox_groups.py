"""What the groups of one inbox share while their app runs, and what outlasts the runners of each."""

from collections.abc import Callable
from typing import TYPE_CHECKING

from redbroker.features.outbox.checkpoint_rows import CheckpointRows
from redbroker.features.outbox.group_return import GroupReturn
from redbroker.features.outbox.group_watch import GroupWatch
from redbroker.features.outbox.queue_watch import QueueWatch

if TYPE_CHECKING:
    from redbroker.app.declarations.declarations import Declarations
    from redbroker.app.handlers.subscription import Subscription
    from redbroker.client.connection import Connection
    from redbroker.client.consumer.consumer import Consumer
    from redbroker.client.types import ConsumerRecord
    from redbroker.features.jobs.storage.store import QueueStore
    from redbroker.features.outbox.database import Database


class InboxGroups:
    """The groups that have one inbox in their option `inbox`, for as long as their app has one engine."""

    def __init__(self, declared: Declarations, connection: Connection, database: Database, keep_ms: int) -> None:
        self.engine = connection.engine
        self._troubles = connection._troubles
        self._databases = [other for other in declared.databases if other.source == database.source]
        self._keep_ms = keep_ms
        self._rows = CheckpointRows(database, self._troubles)
        self._returns: dict[Subscription, GroupReturn] = {}

    def create_watch(self, subscription: Subscription, consumer: Consumer) -> GroupWatch:
        """Return the watch for a new runner of a subscription."""
        if subscription not in self._returns:
            group_return = GroupReturn(subscription, self.engine, self._rows, self._troubles, self._keep_ms)
            self._returns[subscription] = group_return
        return GroupWatch(
            subscription,
            self.engine,
            consumer,
            rows=self._rows,
            group_return=self._returns[subscription],
            databases=self._databases,
        )

    def create_queue_watch(
        self, queue: str, store: QueueStore, make_row_id: Callable[[ConsumerRecord], str]
    ) -> QueueWatch:
        """Return the watch for a new runner of a queue."""
        return QueueWatch(
            queue, store, self._rows, troubles=self._troubles, databases=self._databases, make_row_id=make_row_id
        )

    @property
    def is_in_doubt(self) -> bool:
        """Whether a group does not know yet that the database is its own."""
        return any(group_return.is_in_doubt for group_return in self._returns.values())

    async def is_database_behind(self) -> bool:
        """Return whether the database lacks a checkpoint that a commit names. Raises the errors of both stores."""
        async with self._rows.use():
            for group_return in list(self._returns.values()):
                comparison = await group_return.compare()
                if comparison is not None and comparison.lost_seals:
                    self._databases[0].note_doubt()  # an idle member has not noticed it
                    return True
        return False
