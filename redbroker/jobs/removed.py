"""Ends the results of jobs that are removed together. Otherwise they would stay for weeks, or for ever if cancelled."""

from __future__ import annotations

import asyncio
import logging
from bisect import bisect_left
from collections.abc import Iterable, Iterator, Sequence
from itertools import islice
from typing import TYPE_CHECKING

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.types import split_into_chunks
from redbroker.engine.loads import check_loads, counting_loads
from redbroker.engine.log.log import Read
from redbroker.engine.shares.results import TTL_MS
from redbroker.engine.shares.shares import AT_ONCE
from redbroker.jobs.batches import jobs_in
from redbroker.jobs.origin import Origin, no_result
from redbroker.jobs.records import OWN_ID, id_of, wants_result

if TYPE_CHECKING:
    from redbroker.engine import Engine
    from redbroker.engine.metadata.topic import Topic

log = logging.getLogger(__name__)

STAYING = "%s:%d: the states of removed jobs stay until they expire: %s"
READ_BYTES = 1 << 18
DELETED_BYTES = 64 << 20
DELETED_MAX = 2_000
"""Of so many jobs in a topic, the results end when it is deleted: that must be fast, however many there are."""


async def ids_in(engine: Engine, topic: Topic, number: int, offsets: Sequence[int]) -> list[str]:
    """The ids of the jobs with `result=` at these sorted offsets, as far as they can be read."""
    found = dict[int, str]()
    wanted = set(offsets)
    at = 0
    while at < len(offsets):
        try:
            check_loads()
        except KafkaError as error:
            log.warning(STAYING, topic.name, number, error)
            break
        [result] = await engine.log.read([read := Read(topic, number, offsets[at], READ_BYTES)], max_bytes=READ_BYTES)
        if isinstance(result, KafkaError) or not result.batches:
            break
        for stored, jobs in jobs_in(engine, read, result.batches):
            if isinstance(jobs, KafkaError):
                log.warning(STAYING, topic.name, number, jobs)
            else:
                ids = ((job.offset, id_of(job)) for job in jobs if job.offset in wanted and wants_result(job))
                found.update(each for each in ids if OWN_ID.fullmatch(each[1]))
                jobs.clear()  # not kept during the next read
            if (at := bisect_left(offsets, stored.next_offset, at)) == len(offsets):
                break
    return [*found.values()]


def offsets_in(ranges: Iterable[tuple[int, int]]) -> Iterator[int]:
    """All offsets from each first to each last one."""
    return (offset for first, last in ranges for offset in range(first, last + 1))


async def unfinished_ids(engine: Engine, topic: Topic, queue: str) -> list[str]:
    """The ids of some unfinished jobs of each partition: the first ones in its log, and the first delayed ones."""
    found = list[str]()
    most = max(1, DELETED_MAX // topic.partitions)

    def check() -> None:
        if loads.nbytes > DELETED_BYTES:
            raise KafkaError(ErrorCode.MESSAGE_TOO_LARGE, "The jobs are too large to read them all.")

    with counting_loads(check) as loads:
        for number in range(topic.partitions):
            share = engine.shares.of(topic, number, queue)
            start = (await engine.log.partitions.confirmed_state(share.partition)).log_start_offset
            held = [(max(start, first), last) for first, last, *_ in await share.held(start, most)]
            new = max(start, (await share.describe()).next_offset)
            found += await ids_in(engine, topic, number, [*islice(offsets_in([*held, (new, new + most)]), most)])
            found += [id for _, id in await engine.delayed.after(topic, number, 0, "", most)]
    return found


async def end_results(engine: Engine, queue: str, ids: Iterable[str], reason: str) -> None:
    """Store one of `REASONS` as the result of these jobs, unless they have ended. Raises KafkaError."""

    async def end(id: str) -> None:
        job = await engine.results.read(id, brief=True, queue=queue)
        if job is not None and job.queue == queue and (job.value is None or job.cancel):
            value = no_result(id, queue, "cancelled" if job.cancel else reason) if job.value is None else b""
            keep_ms = max(TTL_MS, Origin.of(job).keep_ms)
            await engine.results.store(id, value, keep_ms, cancelled=reason == "cancelled", queue=queue)

    for some in split_into_chunks([*filter(OWN_ID.fullmatch, dict.fromkeys(ids))], AT_ONCE):
        await asyncio.gather(*map(end, some))
