"""The workers exchange how much of each quota they need, so that they can share it.

If each worker read the demand of each other one, the cost would grow with the square of their number. So many workers
read only totals, and assume that all others whose clients do not wait need the same. If one of these needs more than
its fair part, it gets less. Then its clients wait, and the others see that.
"""

from __future__ import annotations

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
    storage: Storage, keys: MetaKeys, node_id: int, own: Mapping[str, float], pause_s: float
) -> dict[str, list[float]]:
    """Store the demands of this worker, and return those of the others, by quota. They may be infinite.

    `pause_s` is the time between two calls.
    """
    arguments = (node_id, EXPIRATION_MS, orjson.dumps(own), WORKERS_FEW, math.ceil(1000 * pause_s / 2))
    others, totals, before = await storage.run(
        script("exchange_demands"), (keys.demands, keys.demand_totals), arguments
    )
    counted = _unpack(before)
    found = {quota: _of_others(total, counted.get(quota)) for quota, total in parse_hash(totals).items()}
    for other in others:
        for quota, demand in _unpack(other).items():
            found.setdefault(quota, []).append(demand)
    return found


def _of_others(total: bytes, own: float | None) -> list[float]:
    """Demands that have this total together with `own`."""
    waiting, count, amount = map(float, total.split())
    if own == math.inf:
        waiting -= 1
    elif own is not None:
        count = count - 1
        amount = max(0.0, amount - own)
    return [math.inf] * int(waiting) + [amount / max(1, count)] * int(count)


def _unpack(stored: bytes) -> dict[str, float]:
    # JSON has no infinity, so it is stored as null.
    return {quota: math.inf if demand is None else demand for quota, demand in orjson.loads(stored).items()}
