"""Retries, and the delays between them. A loop that waits for a state, without a failure, polls with a plain sleep."""

import asyncio
import math
import random
import time
from collections.abc import Awaitable, Callable

from redbroker.base.errors import KafkaError

DOUBLINGS_MAX = 10


class Backoff:
    """Delays before retries, which double from `first_s` to `max_s`. Without `max_s`, they stay the same.

    jitter      the range of a random factor, so that many processes do not retry at the same time
    failures    the number of delays so far. Set it to 0 after a success

        >>> backoff = Backoff(1.0, 5.0)
        >>> [backoff.next_delay_s() for _ in range(4)]
        [1.0, 2.0, 4.0, 5.0]
    """

    def __init__(self, first_s: float, max_s: float | None = None, *, jitter: tuple[float, float] = (1, 1)) -> None:
        self._first_s = first_s
        self._max_s = first_s if max_s is None else max_s
        self._jitter = jitter
        self.failures = 0

    def next_delay_s(self) -> float:
        """Count a failure, and return how many seconds to wait before the next attempt."""
        doublings = min(self.failures, DOUBLINGS_MAX)
        delay_s = min(self._max_s, self._first_s * 2.0**doublings)
        self.failures += 1
        return delay_s * random.uniform(*self._jitter)

    async def sleep(self) -> None:
        """Count a failure, and sleep until the next attempt is due."""
        await asyncio.sleep(self.next_delay_s())

    async def retry[T](
        self,
        call: Callable[[], Awaitable[T]],
        should_retry: Callable[[KafkaError], bool] = lambda error: error.retriable,
        *,
        within_s: float = math.inf,
    ) -> T:
        """Return the result of `call`. After a KafkaError that `should_retry` accepts, wait and repeat the call.

        If the next attempt would begin more than `within_s` seconds after the first, raise the last error instead. An
        attempt that is already running is not cancelled at that time.
        """
        deadline_s = time.monotonic() + within_s
        while True:
            try:
                return await call()
            except KafkaError as error:
                if not should_retry(error):
                    raise
                delay_s = self.next_delay_s()
                if time.monotonic() + delay_s > deadline_s:
                    raise
            await asyncio.sleep(delay_s)
