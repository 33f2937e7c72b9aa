"""How long a client must pause so that it keeps its quota, and how the workers share one quota.

Each worker has an `Allowance` per quota in use: a balance that grows with time up to `burst_s`. Clients may overdraw it
with one request, and then pause until it is paid back.

Apache Kafka computes the pause from the rate of the last 11 seconds. With 20 connections, that allows 123 % of the
quota, in bursts of 10 seconds. So Kafka itself uses a balance for new quotas (KIP-599), and RedBroker for all.

The workers exchange their `demand`, and each takes its `fair_part` of the quota. The parts add up to the quota.
"""

from __future__ import annotations

import math
from collections.abc import Iterable

UNUSED_SHARE = 0.1
"""A worker without demand keeps this share of an even part, so that new clients can begin at once."""
RETURN_S = 0.2
"""After its pause, a client sends the next request within this time. Otherwise, it does not need the quota here."""
FIRST_PAUSE_S = 1.25
"""Within this time, a worker has exchanged its demand. Only then does it know how long its clients must pause."""
PAUSE_S_MAX = 30.0
"""The longest pause in a response."""


class Allowance:
    """What the clients that share a quota may use on one worker. Amounts are bytes, partitions, or the like.

    `rate` is the quota per second, and `part` what this worker may use of it. With `workers`, a waiting client can
    count on an even part, because the next exchange provides it.
    """

    __slots__ = (
        "_balance",
        "_exchanged_s",
        "_updated_s",
        "_used",
        "_waited",
        "_waits_until_s",
        "burst_s",
        "even",
        "part",
        "rate",
    )

    def __init__(self, rate: float, part: float, workers: int, burst_s: float, now_s: float) -> None:
        self.rate = rate
        self.part = part
        self.even = rate / workers
        self.burst_s = burst_s
        self._balance = part * burst_s
        self._used = 0.0
        self._updated_s = now_s
        self._exchanged_s = now_s
        self._waits_until_s = -math.inf  # a client keeps its pause, also if the part grows meanwhile
        self._waited = False  # at the last exchange

    def use(self, amount: float, now_s: float) -> float:
        """Subtract an amount. Return for how many seconds the client must then pause, or 0."""
        self._used += amount
        self._update(now_s)
        self._balance -= amount
        return 0.0 if self._balance >= 0 else self._wait_s(now_s)

    def pause_s(self, now_s: float) -> float:
        """Return the seconds until the balance is paid back, or 0 if clients may continue."""
        self._update(now_s)
        return 0.0 if self._balance >= 0 else self._wait_s(now_s)

    def demand(self, now_s: float) -> float:
        """Return the use per second since the last call, or infinity if clients have to pause."""
        self._update(now_s)
        self._waited = self._balance < 0 or self._waits_until_s > now_s - RETURN_S
        demand = math.inf if self._waited else self._used / max(now_s - self._exchanged_s, 0.001)
        self._used = 0.0
        self._exchanged_s = now_s
        return demand

    def share(self, part: float, workers: int, now_s: float) -> None:
        """Use another part of the quota from now on."""
        self._update(now_s)
        self.part = part
        self.even = self.rate / workers

    def idle(self, now_s: float) -> bool:
        """Return True if it was not used since the last exchange, and a new one would allow the same."""
        self._update(now_s)
        return not self._used and self._balance >= self.part * self.burst_s and self._waits_until_s < now_s

    def _wait_s(self, now_s: float) -> float:
        pause_s = -self._balance / max(self.part, self.even)
        if not self._waited:
            pause_s = min(pause_s, max(-self._balance / self.rate, FIRST_PAUSE_S))
        self._waits_until_s = max(self._waits_until_s, now_s + min(pause_s, PAUSE_S_MAX))
        return pause_s

    def _update(self, now_s: float) -> None:
        part = self.part
        balance = self._balance + self.part * (now_s - self._updated_s)
        self._balance = min(balance, part * self.burst_s)
        self._updated_s = now_s


def fair_part(rate: float, own: float, others: Iterable[float], workers: int) -> float:
    """Return the part of a quota for a worker with the demand `own`. `others` are the demands of other workers.

    A worker with a low demand gets it. The others share the rest evenly. What is not needed is spread over all
    `workers`, also those without demand.
    """
    demands = sorted((own, *others))
    rest = rate
    part = 0.0
    for index, demand in enumerate(demands):
        part = min(demand, rest / (len(demands) - index))
        rest -= part
        if demand == own:
            own_part = part
    return max(own_part + max(0.0, rest) / workers, UNUSED_SHARE * rate / workers)
