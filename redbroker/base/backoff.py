"""Retries, and the pauses between them."""

from __future__ import annotations

import asyncio
import math
import random
import time
from collections.abc import Awaitable, Callable
from typing import TypeVar

from redbroker.base.errors import KafkaError

T = TypeVar("T")
DOUBLINGS_MAX = 10


class Backoff:
    """Pauses that double from `first_s` to `most_s`. Without `most_s`, they stay the same.

    jitter      the range of a random factor, so that many processes do not retry at the same time
    failures    the number of pauses so far. Set it to 0 after a success

        >>> backoff = Backoff(1.0, 5.0)
        >>> [backoff.next_s() for _ in range(4)]
        [1.0, 2.0, 4.0, 5.0]
    """

    def __init__(self, first_s: float, most_s: float | None = None, *, jitter: tuple[float, float] = (1, 1)) -> None:
        self._first_s = first_s
        self._most_s = first_s if most_s is None else most_s
        self._jitter = jitter
        self.failures = 0

    def next_s(self) -> float:
        """Count a failure, and return the pause after it."""
        pause_s = min(self._most_s, self._first_s * 2.0 ** min(self.failures, DOUBLINGS_MAX))
        self.failures += 1
        return pause_s * random.uniform(*self._jitter)

    async def pause(self) -> None:
        """Count a failure, and wait."""
        await asyncio.sleep(self.next_s())

    async def retry(
        self,
        call: Callable[[], Awaitable[T]],
        again: Callable[[KafkaError], bool] = lambda error: error.retriable,
        *,
        within_s: float = math.inf,
    ) -> T:
        """Return the result of `call`. After a KafkaError, call it again if `again` returns True.

        Raises the last error if the next attempt would begin after `within_s`. It does not cancel an attempt.
        """
        end_s = time.monotonic() + within_s
        while True:
            try:
                return await call()
            except KafkaError as error:
                if not again(error) or time.monotonic() + (pause_s := self.next_s()) > end_s:
                    raise
            await asyncio.sleep(pause_s)
