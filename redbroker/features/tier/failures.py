"""The last failure of each worker with the bucket. Redis has it, so commands need no access to the bucket."""

import time
from typing import TYPE_CHECKING

import orjson

from redbroker.base.periodic import repeat
from redbroker.features.tier.stats import Failure

if TYPE_CHECKING:
    from redbroker.engine.keys import MetaKeys
    from redbroker.engine.metadata.workers import Workers
    from redbroker.engine.storage import Storage
    from redbroker.features.tier.stats import TierStats

CHECK_S = 5.0
FIELD_PREFIX = b"failure:"
RECENT_S = 600.0
"""What fails is tried again at least every five minutes. So an older failure is over."""
REPAIR_FIELDS = (b"recovery", b"claimed")
"""When `redbroker tier recover` and `tier claim` have last ended. Earlier failures are over, or will recur."""
REPAIR_NOTICED_MS = 10_000
"""For so long after a repair, a worker may still fail because of the state before it. Clocks differ, too."""


async def share_failures(storage: Storage, keys: MetaKeys, workers: Workers, stats: TierStats) -> None:
    """Store the last failure of this worker in Redis whenever there is a new one. Never returns."""
    stored_failure: Failure | None = None

    async def store_if_new() -> None:
        nonlocal stored_failure
        failure = stats.last_failure
        if failure is not None and failure is not stored_failure and workers.node_id >= 0:
            field = b"%b%d" % (FIELD_PREFIX, workers.node_id)
            await storage.call(keys.tier, "HSET", keys.tier, field, orjson.dumps(tuple(failure)))
            stored_failure = failure

    await repeat("The report of failures with the bucket", store_if_new, CHECK_S, first_s=0)


async def load_url_and_failures(storage: Storage, keys: MetaKeys) -> tuple[str, dict[int, Failure]]:
    """Return the URL of the bucket (or an empty string), and the failures of workers that may last, by node id."""
    reply = await storage.call(keys.tier, "HGETALL", keys.tier)
    fields = dict(zip(reply[::2], reply[1::2], strict=True))
    since_ms = (time.time() - RECENT_S) * 1000
    for name in REPAIR_FIELDS:
        if fields.get(name, b"").isdigit():  # an unfinished recovery has no time
            since_ms = max(since_ms, int(fields[name]) + REPAIR_NOTICED_MS)
    recent_failures = {}
    for name, value in fields.items():
        if name.startswith(FIELD_PREFIX):
            node_id = int(name.removeprefix(FIELD_PREFIX))
            failure = Failure(*orjson.loads(value)[:3])  # a later version may add values
            if failure.at_ms > since_ms:
                recent_failures[node_id] = failure
    return fields.get(b"url", b"").decode(), recent_failures
