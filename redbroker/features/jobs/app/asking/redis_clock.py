"""The time of Redis, as this process knows it. Callers and repliers use it, so their own clocks need not agree."""

import math

from redbroker.client.clock import Clock

VALID_S = 10.0
VAGUE_MS = 50
VAGUE_VALID_S = 0.5
"""A reading can be wrong by as much as its call has taken. So a vague one is soon replaced."""


class RedisClock:
    """The clock of the Redis server that has the requests of a queue. It is never ahead of that one."""

    def __init__(self, clock: Clock) -> None:
        self.now_s = clock.now_s
        self._offset_ms = clock.now_ms() - clock.now_s() * 1000  # the time of Redis minus `now_s`
        self._valid_until_s = -math.inf

    @property
    def is_current(self) -> bool:
        """Whether it was set lately. Before it is first set, it is the clock of this process."""
        return self.now_s() < self._valid_until_s

    def now_ms(self) -> int:
        """Return the milliseconds since 1970."""
        return int(self.now_s() * 1000 + self._offset_ms)

    def set(self, redis_ms: int, sent_s: float) -> None:
        """Note the time in the reply to a call that was sent at `sent_s`.

        Redis has read it between then and now. The clock moves only as far as that requires, so a reply that this
        process reads late does not spoil it.
        """
        now_s = self.now_s()
        offset_ms_min = redis_ms - now_s * 1000
        offset_ms_max = redis_ms + 1 - sent_s * 1000  # Redis has rounded down
        if self._valid_until_s == -math.inf or not offset_ms_min <= self._offset_ms <= offset_ms_max:
            self._offset_ms = offset_ms_min
        is_vague = offset_ms_max - self._offset_ms > VAGUE_MS
        self._valid_until_s = now_s + (VAGUE_VALID_S if is_vague else VALID_S)
