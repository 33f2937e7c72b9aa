"""How long a client must pause so that it keeps its quota, and how the workers share one quota.

Each worker has an `Allowance` per quota in use: a balance that grows with time up to `burst_s`. Clients may overdraw it
with one request, and then pause until it is paid back.

Apache Kafka computes the pause from the rate of the last 11 seconds. With 20 connections, that allows 123 % of the
quota, in bursts of 10 seconds. So Kafka itself uses a balance for new quotas (KIP-599), and RedBroker for all.

The workers exchange their demands, and each takes a part of the quota (`compute_fair_part`). The parts add up to the
quota.
"""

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
    """The balance of one quota on one worker: a token bucket, which clients may overdraw and must then pay back.

    Amounts are bytes, partitions, or the like. `rate` is the quota per second for the whole cluster, and `part` is how
    much of it this worker may use. The balance grows by `part` each second, up to the amount for `burst_s` seconds.

    The workers regularly exchange how much their clients demand, and divide the rate anew. `even_part` is the rate
    divided evenly among all `workers`. A worker whose clients must pause gets at least that much in the next exchange.
    """

    __slots__ = (
        "_balance",
        "_exchanged_s",
        "_paused_until_s",
        "_refilled_s",
        "_used",
        "_was_pausing",
        "burst_s",
        "even_part",
        "part",
        "rate",
    )

    def __init__(self, rate: float, part: float, workers: int, burst_s: float, now_s: float) -> None:
        self.rate = rate
        self.part = part
        self.even_part = rate / workers
        self.burst_s = burst_s
        self._balance = part * burst_s
        self._used = 0.0
        self._refilled_s = now_s
        self._exchanged_s = now_s
        self._paused_until_s = -math.inf  # a client keeps its pause, also if the part grows meanwhile
        self._was_pausing = False  # whether clients had to pause at the last exchange of demands

    def use(self, amount: float, now_s: float) -> float:
        """Subtract an amount from the balance. Return for how many seconds the client must then pause, or 0."""
        self._used += amount
        self._refill(now_s)
        self._balance -= amount
        return 0.0 if self._balance >= 0 else self._begin_pause(now_s)

    def compute_pause_s(self, now_s: float) -> float:
        """Return the seconds until the balance is paid back, or 0 if clients may continue."""
        self._refill(now_s)
        return 0.0 if self._balance >= 0 else self._begin_pause(now_s)

    def take_demand(self, now_s: float) -> float:
        """Return this worker's demand for the quota, and begin a new period of measurement.

        The demand is the amount used per second since the last call. If clients have to pause, or had to a moment ago,
        it is infinity: they would use more than they get, and how much more is unknown.
        """
        self._refill(now_s)
        self._was_pausing = self._balance < 0 or self._paused_until_s > now_s - RETURN_S
        elapsed_s = max(now_s - self._exchanged_s, 0.001)
        demand = math.inf if self._was_pausing else self._used / elapsed_s
        self._used = 0.0
        self._exchanged_s = now_s
        return demand

    def set_part(self, part: float, workers: int, now_s: float) -> None:
        """Set how much of the quota this worker may use per second. `workers` is how many workers share the quota."""
        self._refill(now_s)
        self.part = part
        self.even_part = self.rate / workers

    def is_idle(self, now_s: float) -> bool:
        """Return True if nothing was used since the last `take_demand`, the balance is full, and no client pauses.

        A new `Allowance` would then allow the same, so this one can be dropped.
        """
        self._refill(now_s)
        return not self._used and self._balance >= self.part * self.burst_s and self._paused_until_s < now_s

    def _begin_pause(self, now_s: float) -> float:
        """Return the seconds until the negative balance is paid back, and remember that a client pauses so long.

        The debt is paid back at this worker's `part` of the rate. But the workers regularly divide the rate by their
        demands, and one whose clients pause then gets at least `even_part`, so the higher of the two counts.
        """
        debt = -self._balance
        pause_s = debt / max(self.part, self.even_part)
        if not self._was_pausing:
            # The other workers do not know yet that clients pause here. Once they do, this worker may get the whole
            # rate. So limit the first pause to what the whole rate requires, or to the time until they know it.
            first_pause_s_max = max(debt / self.rate, FIRST_PAUSE_S)
            pause_s = min(pause_s, first_pause_s_max)
        self._paused_until_s = max(self._paused_until_s, now_s + min(pause_s, PAUSE_S_MAX))
        return pause_s

    def _refill(self, now_s: float) -> None:
        """Add what has accrued since the last refill to the balance, up to the amount for `burst_s`."""
        accrued = self.part * (now_s - self._refilled_s)
        self._balance = min(self._balance + accrued, self.part * self.burst_s)
        self._refilled_s = now_s


def compute_fair_part(rate: float, own_demand: float, other_demands: Iterable[float], workers: int) -> float:
    """Return the part of the quota `rate` that a worker with `own_demand` may use per second.

    Demands are amounts per second. A worker that demands less than an even share gets its demand, and the others share
    the rest evenly (max-min fairness). What is left after that is spread over all `workers`, also those without demand.
    Each worker gets a small minimum, so that new clients can begin at once.
    """
    demands = sorted((own_demand, *other_demands))
    unassigned = rate
    for index, demand in enumerate(demands):
        workers_left = len(demands) - index
        part = min(demand, unassigned / workers_left)
        unassigned -= part
        if demand == own_demand:  # true at least once, because `demands` contains it
            own_part = part
    spare_part = max(0.0, unassigned) / workers
    part_min = UNUSED_SHARE * rate / workers
    return max(own_part + spare_part, part_min)
