"""Removes the jobs in the log that do not run, also while workers take others. Each job runs, or is counted here."""

from __future__ import annotations

import asyncio
from itertools import islice
from typing import TYPE_CHECKING

from redbroker.base.errors import raised
from redbroker.engine.loads import check_loads
from redbroker.engine.shares.delayed import new_id
from redbroker.engine.shares.reader import divide
from redbroker.engine.shares.shares import AT_ONCE, Acknowledgement, ShareLimits
from redbroker.jobs.removed import end_results, ids_in, offsets_in

if TYPE_CHECKING:
    from redbroker.engine import Engine
    from redbroker.engine.metadata.topic import Topic

STEP = 2_000
LIMITS = ShareLimits(attempts_max=2**31, in_flight_max=2**31, dead_letters=True)


async def skip_waiting(engine: Engine, topic: Topic, number: int, queue: str) -> int:
    """Finish the new jobs of a partition as a member would, and cancel those in a pause. Returns their number."""
    share = engine.shares.of(topic, number, queue)
    member = new_id()
    removed = 0
    [log] = map(raised, await engine.log.bounds([(topic, number)]))
    at = max(log.log_start_offset, (await share.describe()).next_offset)
    held = await share.all_held()
    while at < log.high_watermark:
        check_loads()
        at = min(at + STEP, log.high_watermark)
        got = await share.acquire(member, LIMITS, end=at, most=STEP, begin=0, new_first=True)
        earlier, later = divide(sorted(each for each in got.ranges if not each.dead), [(0, log.high_watermark)])
        if later:  # retries of jobs that were sent meanwhile
            await share.acknowledge(member, LIMITS, [Acknowledgement("return", *each[:2]) for each in later])
        if own := [each[:2] for each in earlier]:
            await end_results(engine, queue, await ids_in(engine, topic, number, [*offsets_in(own)]), "cancelled")
            await share.acknowledge(member, LIMITS, [Acknowledgement("accept", *each) for each in own])
        counted = await engine.status.count([(topic, number, first, last + 1) for first, last in own])  # no markers
        removed += sum(
            each.records if each else last - first + 1 for (first, last), each in zip(own, counted, strict=True)
        )
    offsets = offsets_in(held)
    while some := [*islice(offsets, AT_ONCE)]:
        check_loads()
        outcomes = await asyncio.gather(*(share.change("cancel", offset, log.leader_epoch) for offset in some))
        done = [offset for offset, outcome in zip(some, outcomes, strict=True) if outcome == "done"]
        await end_results(engine, queue, await ids_in(engine, topic, number, done), "cancelled")
        removed += len(done)
    return removed
