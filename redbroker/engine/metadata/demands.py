"""The workers exchange how much of each quota they need, so that they can share it.

If each worker read the demand of each other one, the cost would grow with the square of their number. So many workers
read only totals, and assume that all others whose clients do not wait need the same. If one of these needs more than
its fair part, it gets less. Then its clients wait, and the others see that.
"""

import math
from collections.abc import Mapping
from typing import TYPE_CHECKING

import orjson

from redbroker.engine.scripts import script
from redbroker.engine.storage import parse_hash

if TYPE_CHECKING:
    from redbroker.engine.keys import MetaKeys
    from redbroker.engine.storage import Storage

EXPIRATION_MS = 2_000
WORKERS_FEW = 16
"""So many workers read the demands of each other."""


async def exchange_demands(
    storage: Storage, keys: MetaKeys, node_id: int, own_demands: Mapping[str, float], interval_s: float
) -> dict[str, list[float]]:
    """Store how much of each quota this worker needs, and return the demands of the other workers, by quota.

    The demand of a worker is infinite while its clients are throttled. `interval_s` is the time between two calls.
    """
    half_interval_ms = math.ceil(1000 * interval_s / 2)
    args = (node_id, EXPIRATION_MS, orjson.dumps(own_demands), WORKERS_FEW, half_interval_ms)
    other_workers, totals, own_in_totals = await storage.run(
        script("exchange_demands"), (keys.demands, keys.demand_totals), args
    )
    # With many workers, the reply has totals, which include earlier demands of this one. With few, it has each worker.
    counted_own = _decode_demands(own_in_totals)
    demands = {
        quota: _estimate_other_demands(total, counted_own.get(quota)) for quota, total in parse_hash(totals).items()
    }
    for stored in other_workers:
        for quota, demand in _decode_demands(stored).items():
            demands.setdefault(quota, []).append(demand)
    return demands


def _estimate_other_demands(total: bytes, own_demand: float | None) -> list[float]:
    """Estimate the demand of each other worker from the total of a quota, which includes `own_demand`.

    `total` has three numbers: how many workers have an infinite demand because their clients are throttled, how many
    have a finite one, and the sum of the finite ones. Each of the latter is assumed to need the average.
    """
    infinite_count, finite_count, finite_sum = map(float, total.split())
    if own_demand == math.inf:
        infinite_count -= 1
    elif own_demand is not None:
        finite_count -= 1
        finite_sum = max(0.0, finite_sum - own_demand)
    average = finite_sum / max(1, finite_count)
    return [math.inf] * int(infinite_count) + [average] * int(finite_count)


def _decode_demands(stored: bytes) -> dict[str, float]:
    """Decode the demands of one worker, by quota. JSON has no infinity, so that is stored as null."""
    return {quota: math.inf if demand is None else demand for quota, demand in orjson.loads(stored).items()}
