"""The permit of one job to run under `rate` and `max_running`.

A rate counts a start when Redis grants the permit. If the function began much later, for example after the start of a
child process, it could begin together with the jobs of later spans. So such a permit is spent, and the job waits for
a new one. It keeps its lock for that: if it went back to the queue, it could be late in the same way for ever.
"""

import math
from collections.abc import Awaitable, Callable, Iterable

from redbroker.client.clock import Clock, ManualClock
from redbroker.features.jobs.storage.limits import Limit

FRESH_S_MIN = 0.1
FRESH_SHARE_OF_SPAN = 0.01


def compute_fresh_s(limits: Iterable[Limit], clock: Clock) -> float:
    """Return for how long after its request a permit under these limits may be used."""
    spans_ms = [limit.span_ms for limit in limits if limit.span_ms]
    if not spans_ms or isinstance(clock, ManualClock):  # a jump of a test's clock is no delay
        return math.inf
    return max(FRESH_S_MIN, min(spans_ms) / 1000 * FRESH_SHARE_OF_SPAN)


class Permit:
    """Lets one job run. It is given back when the job's task, and each thread that this has started, have ended.

    requested_s   when the call that has granted it was sent, by `clock`
    fresh_s       for how long after that the function may begin, as far as the rates are concerned
    take_again    waits until the limits have room for the job once more, and returns that permit
    """

    def __init__(
        self,
        give_back: Callable[[], None],
        clock: Clock,
        *,
        requested_s: float = 0.0,
        lease_s: float = math.inf,
        fresh_s: float = math.inf,
        take_again: Callable[[], Awaitable[Permit]] | None = None,
    ) -> None:
        self._give_back = give_back
        self._clock = clock
        self._requested_s = requested_s
        self._fresh_s = fresh_s
        self._take_again = take_again
        self._user_count = 1
        self.start_by_s = requested_s + lease_s
        """After this time of the app's clock, the lease may have ended, so the function must not begin."""

    @property
    def is_spent(self) -> bool:
        """Whether it is too late to begin the function, unless `renew` is called."""
        return self._clock.now_s() - self._requested_s > self._fresh_s

    async def renew(self) -> None:
        """Exchange a spent permit for a new one, and wait as long as the limits have no room."""
        while self._take_again is not None and self.is_spent:
            self._give_back_once()
            new_permit = await self._take_again()
            self._give_back = new_permit._give_back
            self._requested_s = new_permit._requested_s
            if self.is_spent:
                self._fresh_s *= 2  # else no job would start if each reply took longer

    def hold(self) -> None:
        self._user_count += 1

    def release(self) -> None:
        self._user_count -= 1
        if not self._user_count:
            self._give_back_once()

    def _give_back_once(self) -> None:
        self._give_back()
        self._give_back = lambda: None  # a task that the job has left behind can hold it again
