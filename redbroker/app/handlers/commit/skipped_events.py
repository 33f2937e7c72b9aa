"""Notes which events a subscription skips, for its commits, and takes their copies when they are resent.

`engine/rules/skipped_events.py` explains what is stored. A note enters the ledger only when the offset to commit has
passed its record. So if the process is killed, the next member neither misses an event nor counts it again.
"""

import asyncio
import logging
import secrets
import time
from bisect import bisect_left, insort
from collections import deque
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from redbroker.app.handlers.event_group import EventGroup
from redbroker.base.errors import KafkaError
from redbroker.base.retry_topics import RERUN_SUFFIX
from redbroker.base.types import TopicPartition
from redbroker.client.failure_headers import HEADER_PREFIX
from redbroker.engine.rules.skipped_events import (
    CHARACTERS_MAX,
    FEW_CHARACTERS_MAX,
    Cursor,
    Ledger,
    SkippedRange,
    Ticket,
    collect_cursors,
    parse_ledger,
    read_ticket,
)

if TYPE_CHECKING:
    from redbroker.app.handlers.commit.reset_limits import ResetLimits
    from redbroker.app.handlers.subscription import Subscription
    from redbroker.client.consumer.consumer import Consumer
    from redbroker.client.types import ConsumerRecord
    from redbroker.engine.interface import ClientEngine

log = logging.getLogger(__name__)

LOAD_S = 5.0
NO_GROUP = b"\0"
"""As the group in the headers of a copy, it makes the processor pass over the copy, as it does for other groups."""


@dataclass(slots=True)
class _Partition:
    """The ledger of an owned partition, and what will enter it when the offset to commit advances."""

    ledger: Ledger
    encoded: str
    skips: list[tuple[int, str]] = field(default_factory=list)
    """The offset of each skipped event, ascending, and its type."""
    first_skips: dict[str, int] = field(default_factory=dict)
    """The first offset of each type in `skips`."""
    taken: deque[tuple[int, str, Cursor]] = field(default_factory=deque)
    """The offset of each copy that was taken, the id of its range, and the cursor after it."""
    cursors: dict[str, Cursor | None] = field(default_factory=dict)
    """The cursor of each range after the copies in `taken`. None if no copy of the range can be taken."""
    undecodable_count: int = 0
    """These enter the ledger with the next commit, whatever its offset is: a note of done records can cover them."""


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
        self._partitions: dict[TopicPartition, _Partition] = {}
        self._characters_max = CHARACTERS_MAX

    async def load_ledger(self, partition: TopicPartition, offset: int) -> Ledger:
        """Return the ledger with which this member continues a newly assigned partition at `offset`."""
        ledger = self._parse_stored(partition)
        ledger.take_over(offset, self._has_handler, self._is_declared)
        ledger.forget_old_drops(int(time.time() * 1000))
        is_crowded = ledger.overflow is not None or ledger.reserved_characters > self._characters_max / 2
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
        ledger.shrink(self._characters_max)
        self._partitions[partition] = _Partition(ledger, ledger.encode())

    def forget(self, partition: TopicPartition) -> None:
        """Drop the state of a partition whose owner has changed."""
        self._partitions.pop(partition, None)

    def note(self, record: ConsumerRecord, type_name: str) -> None:
        """Note that a record of the subscription's own topic is skipped."""
        owned = self._partitions.get(TopicPartition(record.topic, record.partition))
        if owned is not None:
            insort(owned.skips, (record.offset, type_name))  # handlers that run in parallel finish in any order
            owned.first_skips[type_name] = min(record.offset, owned.first_skips.get(type_name, record.offset))

    def note_undecodable(self, record: ConsumerRecord) -> None:
        """Note that a record is skipped because it cannot be decoded."""
        owned = self._partitions.get(TopicPartition(record.topic, record.partition))
        if owned is not None:
            owned.undecodable_count += 1

    def advance(self, partition: TopicPartition, offset: int) -> str:
        """Put what has happened before `offset` into the ledger, and return it as the end of a commit's metadata."""
        owned = self._partitions.get(partition)
        if owned is None:  # no record has arrived
            ledger = self._parse_stored(partition)
            ledger.reset_limit = self._reset_limits.advance(partition, offset, ledger.reset_limit)
            return ledger.encode()
        reset_limit = self._reset_limits.advance(partition, offset, owned.ledger.reset_limit)
        if reset_limit != owned.ledger.reset_limit:
            owned.ledger.reset_limit = reset_limit
            owned.encoded = owned.ledger.encode()
        if owned.undecodable_count:
            owned.ledger.count_drops("failed", owned.undecodable_count, int(time.time() * 1000))
            owned.undecodable_count = 0
            owned.encoded = owned.ledger.encode()
        if owned.skips or owned.taken:
            self._store_skips(owned, offset)
            while owned.taken and owned.taken[0][0] < offset:
                _, range_id, cursor = owned.taken.popleft()
                owned.ledger.cursors[range_id] = cursor
            owned.encoded = owned.ledger.encode()
        return owned.encoded

    def measure_ledger(self, partition: TopicPartition) -> int:
        """Return how many characters of the metadata must be left for the ledger, which may yet grow."""
        owned = self._partitions.get(partition)
        length = 0 if owned is None else len(owned.encoded)
        return length if self._types is None else max(length, FEW_CHARACTERS_MAX)

    def count_skips(self, partition: TopicPartition) -> int:
        """Return how many skipped events no commit has passed."""
        owned = self._partitions.get(partition)
        return 0 if owned is None else len(owned.skips)

    def find_first_skips(self, partition: TopicPartition) -> dict[str, int]:
        """Return the first offset of each type of skipped events that is not in the ledger."""
        owned = self._partitions.get(partition)
        return {} if owned is None else dict(owned.first_skips)

    def has_copies(self, partition: TopicPartition) -> bool:
        """Return whether a partition has resent events. Only a commit that passes them says which ones were taken."""
        owned = self._partitions.get(partition)
        return owned is not None and bool(owned.cursors)

    async def read_type_name(self, record: ConsumerRecord) -> str | None:
        """Return the name under which a record would be noted as skipped; None if this process cannot know it."""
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
        for owned in self._partitions.values():
            owned.ledger.shrink(self._characters_max)
            owned.encoded = owned.ledger.encode()

    async def screen(self, record: ConsumerRecord) -> ConsumerRecord:
        """Return a record of a retry topic. If it is a copy that must not be handled, its headers lose the group.

        Call this in the order of the offsets. A copy that is not taken loses nothing: its event still counts as
        skipped, and can be resent.
        """
        ticket = read_ticket(record.headers) if record.topic.endswith(RERUN_SUFFIX) else None
        if ticket is None or await self._take(record, ticket):
            return record
        group_header = HEADER_PREFIX + "group"
        headers = [(name, NO_GROUP if name == group_header else value) for name, value in record.headers]
        return record._replace(headers=headers)

    # --- inside --------------------------------------------------------------------------------------------------

    def _parse_stored(self, partition: TopicPartition) -> Ledger:
        commit = self._consumer.commits.start_commits.get(partition)
        return Ledger() if commit is None else parse_ledger(commit.metadata)

    def _has_handler(self, type_name: str) -> bool:
        return self._types is None or self._types.find_member(type_name) in self._subscription.functions

    def _is_declared(self, type_name: str) -> bool:
        return self._types is None or self._types.find_member(type_name) is not None

    def _store_skips(self, owned: _Partition, end_offset: int) -> None:
        """Move the skipped events before `end_offset` into the ledger."""
        if self._types is None:
            return
        found_by = self._types.found_by
        passed_count = bisect_left(owned.skips, (end_offset,))
        for offset, type_name in owned.skips[:passed_count]:
            if not owned.ledger.extend(type_name, found_by, offset):
                event = SkippedRange(
                    id=secrets.token_urlsafe(6),
                    type=type_name,
                    found_by=found_by,
                    start=offset,
                    end=offset + 1,
                    skipped_count=1,
                    is_declared=self._is_declared(type_name),
                )
                owned.ledger.add(event, self._characters_max)
        if passed_count:
            del owned.skips[:passed_count]
            owned.first_skips = {type_name: offset for offset, type_name in reversed(owned.skips)}

    async def _take(self, record: ConsumerRecord, ticket: Ticket) -> bool:
        """Move the cursor past a copy and return True, if it is the next one of its range and has a handler."""
        owned = self._partitions.get(TopicPartition(record.topic, record.partition))
        if owned is None:
            return False
        if ticket.range_id not in owned.cursors:
            try:
                owned.cursors[ticket.range_id] = await self._load_cursor(owned, ticket.range_id)
            except KafkaError as error:
                log.warning("Group %r: a resent event stays skipped: %s", self._subscription.group, error)
                return False
        cursor = owned.cursors[ticket.range_id]
        next_cursor = cursor and ticket.advance(cursor)
        if next_cursor is None or not await self._can_handle(record):
            return False
        owned.cursors[ticket.range_id] = next_cursor
        owned.taken.append((record.offset, ticket.range_id, next_cursor))
        return True

    async def _load_cursor(self, owned: _Partition, range_id: str) -> Cursor | None:
        """Return where a range continues. None if it is gone, or if its cursor could not be stored."""
        commits = await self._engine.offsets.fetch(self._subscription.group)
        ledgers = [parse_ledger(commit.metadata) for commit in commits.values()]
        ranges = {skipped.id: skipped for ledger in ledgers for skipped in ledger.ranges}
        owned.ledger.cursors = {key: cursor for key, cursor in owned.ledger.cursors.items() if key in ranges}
        owned.cursors = {key: cursor for key, cursor in owned.cursors.items() if key in ranges}
        skipped = ranges.get(range_id)
        if skipped is None:
            return None
        largest = Cursor(skipped.end, skipped.skipped_count)
        all_cursors = owned.ledger.cursors | dict.fromkeys([*owned.cursors, range_id], largest)
        if len(Ledger(cursors=all_cursors).encode()) > FEW_CHARACTERS_MAX:
            log.warning(
                "Group %r: too many types were resent at once, so %r stays skipped. Fix: restart the service, and"
                " resend it again.",
                self._subscription.group,
                skipped.type,
            )
            return None
        return max(skipped.cursor, collect_cursors(ledgers).get(range_id, skipped.cursor))

    async def _can_handle(self, record: ConsumerRecord) -> bool:
        """Return False if this process would skip a record again."""
        if self._types is None:
            return True
        await self._subscription.topic.load_schemas([record])
        event_type: Any
        try:
            event_type, _ = self._types.read(record, self._subscription.functions)
        except KeyboardInterrupt:
            raise
        except BaseException:  # the processor decodes it again, and does what the option `undecodable` says
            return True
        return event_type in self._subscription.functions
