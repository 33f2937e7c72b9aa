"""The time of Redis, as this process knows it. Callers and workers use it, so their own clocks need not agree."""

import math
from typing import TYPE_CHECKING

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.features.jobs.app.stores import get_queue_store
from redbroker.features.jobs.storage.repeated import call_with_retries

if TYPE_CHECKING:
    from redbroker.app.sending.sender import Sender

VALID_S = 10.0
SLOW_READ_S = 0.05
SLOW_READ_VALID_S = 0.5
"""A reading can be wrong by as much as it has taken. So a slow one is soon replaced."""


class RedisClock:
    """The clock of the Redis server that has the first partition of a queue. Call `update` before `now_ms`."""

    def __init__(self, sender: Sender, queue: str) -> None:
        self._sender = sender
        self._queue = queue
        self._offset_ms: float | None = None  # the time of Redis minus `Clock.now_s`
        self._read_s = math.inf
        self._valid_until_s = -math.inf

    @property
    def was_read(self) -> bool:
        """Whether `update` has ever succeeded."""
        return self._read_s != math.inf

    def now_ms(self) -> int:
        """Return the milliseconds since 1970. If the time of Redis is unknown, use that of this process."""
        clock = self._sender.clock
        if self._offset_ms is None:
            return clock.now_ms()
        return round(clock.now_s() * 1000 + self._offset_ms)

    async def update(self) -> None:
        """Read the time of Redis, unless that was done lately. This waits while Redis is unreachable."""
        if not self._read_s <= self._sender.clock.now_s() < self._valid_until_s:  # a test's clock begins anew
            await call_with_retries(self._read)

    async def _read(self) -> None:
        now_s = self._sender.clock.now_s
        topic = await self._sender.ensure_topic(self._queue)
        began_s = now_s()
        try:
            redis_ms = await get_queue_store(self._sender, self._queue).now_ms(topic)
            self._offset_ms = redis_ms - now_s() * 1000
        except KafkaError as error:
            if error.code is not ErrorCode.UNSUPPORTED_VERSION:  # Apache Kafka does not report its time
                raise
        self._read_s = now_s()
        is_slow = self._read_s - began_s > SLOW_READ_S
        self._valid_until_s = self._read_s + (SLOW_READ_VALID_S if is_slow else VALID_S)
