"""Finds the records that a group had given up before it went back with its database.

The inbox has no row for a dead letter. Without this, its handler would run again, and it would be stored twice.
"""

import logging
import time
from typing import TYPE_CHECKING

from redbroker.base.errors import KafkaError, value_or_raise
from redbroker.client.failure_headers import find_earlier_attempts, format_origin, parse_history
from redbroker.engine.rules.group_position import GroupPosition
from redbroker.features.outbox.inbox_cleaner import Backlog, list_partitions, read_backlog

if TYPE_CHECKING:
    from redbroker.app.handlers.subscription import Subscription
    from redbroker.client.types import ConsumerRecord
    from redbroker.engine.interface import ClientEngine
    from redbroker.engine.metadata.topic import Topic

log = logging.getLogger(__name__)

DEAD_LETTERS_MAX = 100_000
"""Only the newest ones of each partition are read. The records of older ones run again."""


class RepeatedDeadLetters:
    """The dead letters of one subscription, as `load` has found them."""

    def __init__(self, engine: ClientEngine, subscription: Subscription) -> None:
        self._engine = engine
        self._subscription = subscription
        self._is_loaded = False
        self._times_by_origin: dict[str, int] = {}

    async def load(self) -> None:
        """Read the dead letters, once. If that fails, their records run again, which loses nothing."""
        if self._is_loaded:
            return
        self._is_loaded = True
        try:
            for name in self._subscription.dead_letter_topics:
                for topic, index in await list_partitions(self._engine, name):
                    await self._read_partition(topic, index)
        except KafkaError as error:
            log.info("Group %r cannot read its dead letters, and may repeat some: %s", self._subscription.group, error)

    def contains(self, record: ConsumerRecord) -> bool:
        """Return whether the attempts of a record have ended in a dead letter. One that a person has resent is new."""
        history = find_earlier_attempts(record, self._subscription.topic.name)
        dead_ms = self._times_by_origin.get(format_origin(history))
        if dead_ms is None:
            return False
        if (history.topic, history.partition, history.offset) == (record.topic, record.partition, record.offset):
            return True
        return history.attempts > 0 and dead_ms >= record.timestamp_ms  # a retry, unless it follows a later resend

    async def _read_partition(self, topic: Topic, index: int) -> None:
        [bounds] = await self._engine.log.bounds([(topic, index)])
        first_offset = max(0, value_or_raise(bounds).high_watermark - DEAD_LETTERS_MAX)
        backlog = Backlog(None, "", topic, index, GroupPosition(0), cutoff_ms=time.time_ns() // 1_000_000 + 1)
        groups = {self._subscription.group, *self._subscription.earlier_groups}  # others may share the topic
        async for dead_letters, _ in read_backlog(self._engine, backlog, first_offset):
            for dead_letter in dead_letters:
                history = parse_history(dead_letter)
                if history.group in groups:
                    origin = format_origin(history)
                    self._times_by_origin[origin] = max(dead_letter.timestamp_ms, self._times_by_origin.get(origin, 0))
