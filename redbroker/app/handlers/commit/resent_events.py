"""Decides which copies of skipped events a handler gets, after `redbroker group resend-skipped` has sent them.

The command can send an event any number of times. Each copy has a `Ticket`, which names its range of skipped events and
its position there. The group keeps a cursor for each range, and takes only the next copy. So no event is handled twice,
left out or overtaken. `engine/rules/skipped_events.py` explains what is stored.
"""

import logging
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from redbroker.app.handlers.commit.partition_ledger import PartitionLedger, TakenCopy
from redbroker.app.handlers.event_group import EventGroup
from redbroker.base.errors import KafkaError
from redbroker.base.retry_topics import RERUN_SUFFIX
from redbroker.base.types import TopicPartition
from redbroker.client.failure_headers import HEADER_PREFIX
from redbroker.engine.rules.skipped_events import (
    Ticket,
    collect_cursors,
    parse_ledger,
    read_ticket,
)

if TYPE_CHECKING:
    from redbroker.app.handlers.subscription import Subscription
    from redbroker.client.types import ConsumerRecord
    from redbroker.engine.interface import ClientEngine

log = logging.getLogger(__name__)

NO_GROUP = b"\0"
"""A name that no group has. A record with it in its headers is done without a handler, as a retry of another group."""


class ResentEvents:
    """Checks the resent events that one subscription reads. `ledgers` has those of its partitions, with the cursors."""

    def __init__(
        self, engine: ClientEngine, subscription: Subscription, ledgers: Mapping[TopicPartition, PartitionLedger]
    ) -> None:
        self._engine = engine
        self._subscription = subscription
        self._ledgers = ledgers

    async def screen(self, record: ConsumerRecord) -> ConsumerRecord:
        """Return a record of a retry topic as it is, unless it is a resent event that the handler must not get.

        `group resend-skipped` sends copies of events that had no handler, each with its position in a header (a
        "ticket"). A copy that is a duplicate, out of order or still without a handler is returned with `NO_GROUP` in
        its headers, so that it only moves the offset. That loses nothing: an event that was not handled still counts as
        skipped, and can be resent. Call this in the order of the offsets.
        """
        ticket = read_ticket(record.headers) if record.topic.endswith(RERUN_SUFFIX) else None
        if ticket is None:
            return record
        ledger = self._ledgers.get(TopicPartition(record.topic, record.partition))
        if ledger is not None:  # otherwise the partition was revoked
            if await self._accept_if_next(record, ticket, ledger):
                return record
            ledger.refuse_copy(record.offset)
        group_header = HEADER_PREFIX + "group"
        headers = [(name, NO_GROUP if name == group_header else value) for name, value in record.headers]
        return record._replace(headers=headers)

    async def _accept_if_next(self, record: ConsumerRecord, ticket: Ticket, ledger: PartitionLedger) -> bool:
        """Return whether the handler gets this copy of an event that the group once skipped, and note it if so.

        The `ticket` in its header names a range of skipped events, and its position there. The range's cursor says how
        far the handler has got these. Only the copy at the cursor is accepted, and moves it: so none is handled twice
        or out of order. If that copy has no handler, the cursor stays, so the later ones are refused, too. All can be
        resent.
        """
        if ledger.has_just_taken(record.offset):  # the reader has put it off, because the note of done records was full
            return True
        if ticket.range_id not in ledger.cursors:
            try:
                await self._load_cursor(ledger, ticket.range_id)
            except KafkaError as error:
                log.warning("Group %r: a resent event stays skipped: %s", self._subscription.group, error)
                return False
        cursor = ledger.cursors[ticket.range_id]  # None if the range is gone, or commits have no room for its cursor
        next_cursor = None if cursor is None else ticket.advance(cursor)
        if next_cursor is None or not await self._can_handle(record):
            return False
        ledger.take_copy(TakenCopy(record.offset, ticket.range_id, next_cursor))
        return True

    async def _load_cursor(self, ledger: PartitionLedger, range_id: str) -> None:
        """Put the cursor of a range of skipped events into `ledger`: how far the group has got them since, as copies.

        The range is in the commit of one partition and its cursors are in others, so read all commits of the group. If
        the range no longer exists, or the metadata has no room for its cursor, the cursor is None: no copy is accepted.
        """
        commits = await self._engine.offsets.fetch(self._subscription.group)
        stored_ledgers = [parse_ledger(commit.metadata) for commit in commits.values()]
        ranges = {skipped.id: skipped for stored in stored_ledgers for skipped in stored.ranges}
        ledger.keep_cursors(ranges)  # drops those of ranges that are gone, which makes room
        skipped = ranges.get(range_id)
        if skipped is None:
            cursor = None
        elif ledger.has_room_for_cursor(skipped):
            stored_cursor = collect_cursors(stored_ledgers).get(range_id, skipped.cursor)
            cursor = max(skipped.cursor, stored_cursor)
        else:
            cursor = None
            log.warning(
                "Group %r: too many types were resent at once, so %r stays skipped. Fix: restart the service, and"
                " resend it again.",
                self._subscription.group,
                skipped.type,
            )
        ledger.begin_range(range_id, cursor)

    async def _can_handle(self, record: ConsumerRecord) -> bool:
        """Return False if this process would skip a record again, because its type has no handler."""
        handler = self._subscription.handler
        if not isinstance(handler, EventGroup):  # a single handler takes all types
            return True
        await self._subscription.topic.load_schemas([record])
        event_type: Any
        try:
            event_type, _ = handler._types.read(record, self._subscription.functions)
        except KeyboardInterrupt:
            raise
        except BaseException:  # the processor decodes it again, and does what the option `undecodable` says
            return True
        return event_type in self._subscription.functions
