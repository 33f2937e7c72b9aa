"""Removes the jobs in the log that do not run, also while workers take others. Each job runs, or is counted here."""

import asyncio
import logging
from collections.abc import Iterable
from itertools import islice
from typing import TYPE_CHECKING

from redbroker.base.errors import KafkaError, value_or_raise
from redbroker.engine.loads import check_loads
from redbroker.engine.shares.delayed import new_id
from redbroker.engine.shares.shares import AT_ONCE, Acknowledgement, ShareLimits
from redbroker.engine.shares.spans import split_ranges
from redbroker.features.jobs.storage.removed import end_results, iter_offsets, load_result_ids

if TYPE_CHECKING:
    from redbroker.engine import Engine
    from redbroker.engine.metadata.topic import Topic
    from redbroker.engine.shares.shares import SharePartition

log = logging.getLogger(__name__)

CHUNK_OFFSETS = 2_000
LIMITS = ShareLimits(attempts_max=2**31, in_flight_max=2**31, dead_letters=True)
"""With these, no limit of the group keeps a job from being locked."""


async def skip_waiting(engine: Engine, topic: Topic, partition: int, queue: str) -> int:
    """Remove the waiting jobs of a queue in one partition, and return their number.

    Jobs that were never delivered are locked and acknowledged without running them, as if this were a member of the
    share group. Jobs that were delivered and wait for a retry are cancelled. Running jobs stay, and so do those that
    are sent meanwhile.
    """
    share = engine.shares.of(topic, partition, queue)
    member_id = new_id()
    [bounds_or_error] = await engine.log.bounds([(topic, partition)])
    bounds = value_or_raise(bounds_or_error)
    state = await share.describe()
    chunk_end = max(bounds.log_start_offset, state.next_offset)
    in_flight_ranges = await share.load_all_held_offsets()
    removed_count = 0
    while chunk_end < bounds.high_watermark:
        check_loads()  # raises if the current request must not load more from Redis
        chunk_end = min(chunk_end + CHUNK_OFFSETS, bounds.high_watermark)
        removed_count += await _accept_chunk(
            engine, share, queue, member_id=member_id, chunk_end=chunk_end, log_end=bounds.high_watermark
        )
    removed_count += await _cancel_in_flight(engine, share, queue, in_flight_ranges, bounds.leader_epoch)
    return removed_count


async def _accept_chunk(
    engine: Engine, share: SharePartition, queue: str, *, member_id: str, chunk_end: int, log_end: int
) -> int:
    """Remove the undelivered jobs before the offset `chunk_end`, and return their number.

    They are locked as `member_id`, get "cancelled" as their result, and are acknowledged as accepted. `log_end` is
    where the log ended when the removal began: a later job that gets locked, too, is given back.
    """
    topic, partition = share.topic_partition
    acquired = await share.acquire(member_id, LIMITS, end=chunk_end, max_records=CHUNK_OFFSETS, begin=0, new_first=True)
    locked_ranges = sorted(locked for locked in acquired.ranges if not locked.dead)
    old_ranges, later_ranges = split_ranges(locked_ranges, [(0, log_end)])
    if later_ranges:  # retries of jobs that were sent meanwhile
        returns = [Acknowledgement("return", later.first_offset, later.last_offset) for later in later_ranges]
        await share.acknowledge(member_id, LIMITS, returns)
    spans = [(old.first_offset, old.last_offset) for old in old_ranges]
    if spans:
        job_ids = await load_result_ids(engine, topic, partition, list(iter_offsets(spans)))
        await end_results(engine, queue, job_ids, "cancelled")
        await share.acknowledge(member_id, LIMITS, [Acknowledgement("accept", first, last) for first, last in spans])
        await _store_emptied_spans(engine, topic, partition, queue, spans)
    # Count the records, because the markers of transactions have offsets, too.
    ranges = [(topic, partition, first, last + 1) for first, last in spans]
    return sum(await engine.status.count_or_bound_records(ranges))


async def _store_emptied_spans(
    engine: Engine, topic: Topic, partition: int, queue: str, spans: Iterable[tuple[int, int]]
) -> None:
    """Note which offsets were removed, because they look like those of jobs that have succeeded. Errors are logged."""
    reports = {f"{topic.hex.decode()}:{partition}:{first}": b"%d" % last for first, last in spans}
    try:
        await engine.activity.store(queue, "emptied", reports)
    except KafkaError as error:  # a queue must be emptied also if Redis is full
        log.warning("%s:%d: a trace will show some removed jobs as done: %s", topic.name, partition, error)


async def load_emptied_spans(engine: Engine, topic: Topic, queue: str) -> dict[int, list[tuple[int, int]]]:
    """Return by partition the first and last offsets of the jobs that were removed before any delivery."""
    spans: dict[int, list[tuple[int, int]]] = {}
    for name, report in (await engine.activity.read(queue, "emptied")).items():
        topic_hex, partition, first = name.split(":")
        if topic_hex == topic.hex.decode():
            spans.setdefault(int(partition), []).append((int(first), int(report.text)))
    return spans


async def _cancel_in_flight(
    engine: Engine, share: SharePartition, queue: str, ranges: Iterable[tuple[int, int]], leader_epoch: int
) -> int:
    """Cancel the jobs in these ranges of offsets that no process has locked, and return their number."""
    topic, partition = share.topic_partition
    offsets = iter_offsets(ranges)
    cancelled_count = 0
    while chunk := list(islice(offsets, AT_ONCE)):
        check_loads()
        outcomes = await asyncio.gather(*(share.change("cancel", offset, leader_epoch) for offset in chunk))
        cancelled_offsets = [offset for offset, outcome in zip(chunk, outcomes, strict=True) if outcome == "done"]
        job_ids = await load_result_ids(engine, topic, partition, cancelled_offsets)
        await end_results(engine, queue, job_ids, "cancelled")
        cancelled_count += len(cancelled_offsets)
    return cancelled_count
