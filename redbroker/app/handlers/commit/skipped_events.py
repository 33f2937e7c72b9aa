"""Notes in the commits of a subscription which events it has skipped, because their type has no handler.

These notes of a partition are its `Ledger`: see `engine/rules/skipped_events.py`. `partition_ledger.py` keeps one.
"""

import asyncio
import logging
import time
from typing import TYPE_CHECKING

from redbroker.app.handlers.commit.partition_ledger import PartitionLedger
from redbroker.app.handlers.event_group import EventGroup
from redbroker.base.errors import KafkaError
from redbroker.base.types import TopicPartition
from redbroker.engine.rules.skipped_events import (
    BY_OFFSET,
    CHARACTERS_MAX,
    FEW_CHARACTERS_MAX,
    Ledger,
    collect_cursors,
    parse_ledger,
)

if TYPE_CHECKING:
    from redbroker.app.handlers.commit.reset_limits import ResetLimits
    from redbroker.app.handlers.subscription import Subscription
    from redbroker.client.consumer.consumer import Consumer
    from redbroker.client.types import ConsumerRecord
    from redbroker.engine.interface import ClientEngine

log = logging.getLogger(__name__)

LOAD_S = 5.0
"""The longest that the removal of finished ranges may delay the first record of a partition."""


class SkippedEvents:
    """Keeps the ledgers of the partitions that one subscription owns.

    A handler of `subscribe` skips nothing. But its group may have been an `EventGroup` before, so it keeps them, too.
    """

    def __init__(
        self, engine: ClientEngine, consumer: Consumer, subscription: Subscription, reset_limits: ResetLimits
    ) -> None:
        self._engine = engine
        self._consumer = consumer
        self._subscription = subscription
        self._reset_limits = reset_limits
        self._types = subscription.handler._types if isinstance(subscription.handler, EventGroup) else None
        self.ledgers: dict[TopicPartition, PartitionLedger] = {}
        """The ledger of each partition, from `begin` until `forget`."""
        self._characters_max = CHARACTERS_MAX

    async def load_ledger(self, partition: TopicPartition, offset: int) -> Ledger:
        """Return the ledger with which this member continues a newly assigned partition at `offset`.

        The ledger is the part of a commit's metadata that lists, as ranges of offsets, the events that were skipped for
        lack of a handler. Remove the ranges whose events were all resent and handled. If room is scarce, also remove
        those that the log has deleted.
        """
        ledger = self._parse_stored(partition)
        ledger.take_over(offset, self._has_handler, self._is_declared)
        ledger.forget_old_drops(int(time.time() * 1000))
        is_crowded = ledger.overflow is not None or ledger.reserved_characters > self._characters_max / 2
        # A range is closed once its type has a handler (or by a seek), so its events may have been resent since.
        if is_crowded or any(skipped.is_closed for skipped in ledger.ranges):
            try:
                async with asyncio.timeout(LOAD_S):
                    commits = await self._engine.offsets.fetch(self._subscription.group)
                    ledger.remove_resent(collect_cursors(parse_ledger(commit.metadata) for commit in commits.values()))
                    if is_crowded:  # otherwise the tools go on saying that the events are deleted
                        ledger.remove_deleted((await self._consumer.beginning_offsets(partition))[partition])
            except (KafkaError, TimeoutError) as error:
                log.debug("%s: the next member will remove finished ranges of skipped events: %r", partition, error)
        return ledger

    def begin(self, partition: TopicPartition, ledger: Ledger) -> None:
        """Begin to track a partition, with the result of `load_ledger`."""
        self.ledgers[partition] = PartitionLedger(
            ledger,
            characters_max=self._characters_max,
            found_by=BY_OFFSET if self._types is None else self._types.found_by,
            is_declared=self._is_declared,
        )

    def forget(self, partition: TopicPartition) -> None:
        """Drop the state of a partition whose owner has changed."""
        self.ledgers.pop(partition, None)

    def advance(self, partition: TopicPartition, offset: int) -> str:
        """Return the end of the metadata of a commit at `offset` (the "ledger"), after bringing it up to date.

        It says which events before `offset` were skipped for lack of a handler, and which records `auto_offset_reset`
        must not skip (the `reset_limit`).
        """
        ledger = self.ledgers.get(partition)
        if ledger is None:  # no record has arrived, so only the limit for `auto_offset_reset` can have changed
            stored = self._parse_stored(partition)
            stored.reset_limit = self._reset_limits.advance(partition, offset, stored.reset_limit)
            return stored.encode()
        reset_limit = self._reset_limits.advance(partition, offset, ledger.reset_limit)
        ledger.advance(offset, reset_limit)
        return ledger.encoded

    def note_stored(self, partition: TopicPartition, offset: int) -> None:
        """Note that a commit at `offset` has succeeded."""
        if ledger := self.ledgers.get(partition):
            ledger.note_stored(offset)

    def measure_ledger(self, partition: TopicPartition) -> int:
        """Return how many characters of the metadata must be left for the ledger, which may yet grow."""
        ledger = self.ledgers.get(partition)
        length = 0 if ledger is None else len(ledger.encoded)
        may_grow = self._types is not None or (ledger is not None and bool(ledger.cursors))
        return max(length, FEW_CHARACTERS_MAX) if may_grow else length

    def count_skips(self, partition: TopicPartition) -> int:
        """Return how many skipped events no commit has passed."""
        ledger = self.ledgers.get(partition)
        return 0 if ledger is None else len(ledger.skips)

    def find_first_skips(self, partition: TopicPartition) -> dict[str, int]:
        """Return the first offset of each type of skipped events that is not in the ledger."""
        ledger = self.ledgers.get(partition)
        return {} if ledger is None else dict(ledger.first_skips)

    def has_refused_copy(self, partition: TopicPartition) -> bool:
        """Return whether a partition has a resent event that the handler has not got, and no commit has passed."""
        ledger = self.ledgers.get(partition)
        return ledger is not None and ledger.last_refused_offset is not None

    async def read_type_name(self, record: ConsumerRecord) -> str | None:
        """Return the name of an event's type, as commits store it if the event is skipped for lack of a handler.

        Return None if the subscription has one handler for all types, or if the record cannot be decoded.
        """
        if self._types is None:
            return None
        await self._subscription.topic.load_schemas([record])
        try:
            event_type, _ = self._types.read(record, self._subscription.functions)
        except KeyboardInterrupt:
            raise
        except BaseException:  # the processor decodes it again, and does what the option `undecodable` says
            return None
        return self._types.read_stored_name(event_type, record)

    def shrink(self) -> None:
        """Store fewer types from now on, because the cluster has rejected the metadata of a commit as too long."""
        self._characters_max = FEW_CHARACTERS_MAX
        for ledger in self.ledgers.values():
            ledger.shrink(self._characters_max)

    # --- inside --------------------------------------------------------------------------------------------------

    def _parse_stored(self, partition: TopicPartition) -> Ledger:
        """Return the ledger in the commit at which this member has begun a partition; an empty one without it."""
        commit = self._consumer.commits.start_commits.get(partition)
        return Ledger() if commit is None else parse_ledger(commit.metadata)

    def _has_handler(self, type_name: str) -> bool:
        """Return whether the type with this name has a handler. A handler of `subscribe` takes all types."""
        return self._types is None or self._types.find_member(type_name) in self._subscription.functions

    def _is_declared(self, type_name: str) -> bool:
        """Return whether the topic declares the type with this name. Outside of an `EventGroup`, each one counts."""
        return self._types is None or self._types.find_member(type_name) is not None
