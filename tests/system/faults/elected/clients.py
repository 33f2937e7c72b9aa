"""The processes that can be elected: senders, and services that run jobs."""

import asyncio
import itertools
import time
from typing import Any

from redbroker import Job, RedBroker
from tests.system.faults.elected.checker import COMPACTED, DELAY_S, DELAYED, EXPIRING, RETENTION_S, split_value
from tests.system.faults.place import LOCK_S, TICKS, Place

SETTINGS: dict[str, Any] = {
    "retention_check_ms": 500,
    "compaction_check_ms": 500,
    "compaction_dirty_bytes_min": 0,
    "janitor_lease_ms": 2_000,
}
"""Maintenance runs all the time, so that faults interrupt it. All processes have these, and so share one election."""


async def send_records(place: Place) -> None:
    """Send each value to a topic with a short retention, to a compacted one, and as a delayed job."""
    app = RedBroker(place.url, **SETTINGS)
    expiring = app.topic(EXPIRING, value=str, partitions=1, configs={"retention.ms": f"{1000 * RETENTION_S:.0f}"})
    compaction = {"cleanup.policy": "compact", "min.cleanable.dirty.ratio": "0.01"}
    compacted = app.topic(COMPACTED, key=str, value=str, partitions=1, configs=compaction)
    delayed = app.queue(DELAYED, value=dict, partitions=1, lock=LOCK_S)
    numbers = itertools.count()
    async with app.sending():
        place.history.add("open", "ok")
        while not place.stop.is_set():
            value = f"{place.name}:{next(numbers)}"
            key, _ = split_value(value)
            sent = {"value": value, "began": time.monotonic()}
            await expiring.send(value)
            place.history.add("sent", "ok", topic=EXPIRING, **sent)
            await compacted.send(value, key=key)
            place.history.add("sent", "ok", topic=COMPACTED, **sent)
            await delayed.send(sent, delay=DELAY_S)
            place.history.add("sent", "ok", topic=DELAYED, **sent)
            await asyncio.sleep(1 / place.rate)


async def run_jobs(place: Place) -> None:
    """Run the delayed jobs, and those of a schedule."""
    app = RedBroker(place.url, **SETTINGS)
    delayed = app.queue(DELAYED, value=dict, partitions=1, lock=LOCK_S)
    ticks = app.queue(TICKS, partitions=1, lock=LOCK_S)
    ticks.every("1s", b"tick", unique="tick", skip_if_busy=False)

    @delayed.worker
    async def note_job(sent: dict[str, Any], job: Job) -> None:
        place.history.add("job", "ok", offset=job.record.offset, **sent)

    @ticks.worker
    async def note_tick(tick: bytes, job: Job) -> None:
        age_s = time.time() - job.record.timestamp_ms / 1000
        place.history.add("tick", "ok", began=time.monotonic() - age_s)

    async with app:
        place.history.add("open", "ok")
        await place.stopped()
