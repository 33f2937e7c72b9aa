"""`redbroker topic copy`: copies the records and configs of a topic to a new topic, in the same or another storage.

It copies stored batches: records keep their partition, order, key, headers, timestamp and compression. Offsets start at
0, so committed offsets of the old topic are not valid for the new one.
"""

from __future__ import annotations

import asyncio
import sys
import time
from collections import Counter
from collections.abc import Iterable
from contextlib import AsyncExitStack
from typing import TYPE_CHECKING, Annotated, Any

import typer

from redbroker.admin.counts import count_records_between
from redbroker.admin.lookups import get_topic
from redbroker.admin.positions import Position, resolve_position
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.cli.completion import topic_names
from redbroker.cli.consume import report_open_transactions
from redbroker.cli.output import print_json, progress
from redbroker.cli.running import settings_for
from redbroker.cli.shared import DryRunOption, Format, FormatOption, StorageOption, over_redis
from redbroker.operations.wording import counted
from redbroker.wire.compression import NAMES
from redbroker.wire.records import Record, build_batch, read_header, with_producer

if TYPE_CHECKING:
    from redbroker.admin.over_redis import OverRedis
    from redbroker.engine import Engine
    from redbroker.engine.log.log import Append
    from redbroker.engine.metadata.topic import Topic
    from redbroker.operations.records.reader import Reader

APPEND_TIMEOUT_MS = 30_000
RETRY_S = 0.1
RECOGNISED = 5
"""Number of newest batches per producer and partition that the log recognises as duplicates."""


def command(
    source: Annotated[str, typer.Argument(metavar="TOPIC", autocompletion=topic_names)],
    name: Annotated[str, typer.Argument(metavar="NEW_TOPIC", help="The topic to create.")],
    to_storage: Annotated[
        str | None, typer.Option("--to-storage", metavar="URL", help="The Redis of NEW_TOPIC. Default: --storage.")
    ] = None,
    storage: StorageOption = None,
    output: FormatOption = Format.TEXT,
    dry_run: DryRunOption = False,
) -> None:
    """Copy a topic with its configs and all current records to a new topic, but not those of open transactions."""

    from redbroker.engine import Engine
    from redbroker.operations.records.reader import Reader

    async def work(cluster: OverRedis) -> dict[str, Any]:
        topic = get_topic(cluster, source)
        starts = await resolve_position(cluster, topic, Position("start"), range(topic.partitions))
        ends = await readable_ends(cluster, topic)
        offsets = sum(ends.values()) - sum(starts.values())
        async with AsyncExitStack() as stack:
            target = engine = cluster.engine
            if to_storage is not None:
                target = await stack.enter_async_context(Engine.open(settings_for(to_storage)))
                target.changes.author = engine.changes.author
                target.changes.api = engine.changes.api
            made = await target.topics.create(name, topic.partitions, topic.configs, validate_only=dry_run)
            facts = {"topic": source, "copy": name, "partitions": made.partitions}
            if dry_run:
                return {**facts, "records": sum((await count_records_between(cluster, topic, starts, ends)).values())}
            reader = Reader(cluster, topic, starts, ends)
            writer = BatchWriter(target, made)
            try:
                with progress(f"copy {source}", total=offsets) as advance:
                    await move(reader, writer, advance)
            except BaseException:
                print(f"{name} is incomplete; fix: delete it, then copy again.", file=sys.stderr)
                raise
            report_open_transactions(reader)
            return {**facts, "records": writer.count}

    began_s = time.monotonic()
    facts = over_redis(settings_for(storage), work)
    if output is Format.JSON:
        print_json(facts)
    elif dry_run:
        print(f"would copy {source} to {name} with at most {counted(facts['records'], 'record')}")
    else:
        print(
            f"copied {counted(facts['records'], 'record')} of {source} to {name} in {time.monotonic() - began_s:.1f} s"
        )


async def readable_ends(cluster: OverRedis, topic: Topic) -> dict[int, int]:
    """The current log end offset of each partition, as soon as all records before it are readable.

    Raises NOT_ENOUGH_REPLICAS if they do not become readable, because the copy would lack the newest records.
    """
    from redbroker.operations.records.reader import wait_for_log_ends

    ends, hidden = await wait_for_log_ends(
        cluster, topic, range(topic.partitions), cluster.settings.storage_timeout_ms / 1_000
    )
    if hidden:
        raise KafkaError(
            ErrorCode.NOT_ENOUGH_REPLICAS,
            f"the newest {counted(hidden, 'record')} of {topic.name} cannot be read until replicas have stored them;"
            " fix: start the missing replicas, `redbroker doctor` shows their master",
        )
    return ends


async def move(reader: Reader, writer: BatchWriter, advance: Any) -> None:
    """Append the reader's batches unchanged; if one starts before the log start offset, without its deleted records."""
    while not reader.is_done:
        batches: list[tuple[int, bytes]] = []
        for found in await reader.read_batches():
            batch = bytes(found.stored.batch)
            if found.start > found.stored.base_offset:
                kept = [Record(place, *record[1:]) for place, record in enumerate(reader.decode_records(found))]
                batch = build_batch(kept, NAMES[found.header.codec]) if kept else b""
            if batch:
                batches.append((found.partition, batch))
        before = writer.count
        await writer.store(batches)
        advance(writer.count - before)


class BatchWriter:
    """Appends whole batches to one topic as an idempotent producer: a retried append is stored once."""

    def __init__(self, engine: Engine, topic: Topic) -> None:
        self.engine = engine
        self.topic = topic
        self.count = 0
        self._producer_id = engine.new_producer_id()
        self._sequences = [0] * topic.partitions

    async def store(self, batches: Iterable[tuple[int, bytes]]) -> None:
        """Append (partition, batch) pairs, in order within each partition. Returns when they are stored."""
        from redbroker.engine.log.log import Append

        waiting: list[Append] = []
        for index, batch in batches:
            batch = with_producer(batch, self._producer_id, 0, self._sequences[index])
            header = read_header(batch)
            self._sequences[index] = (self._sequences[index] + header.last_offset_delta + 1) & 0x7FFFFFFF
            waiting.append(Append(self.topic, index, batch, header))
        deadline_s = time.monotonic() + APPEND_TIMEOUT_MS / 1_000
        while waiting:
            now, later = _portion(waiting)
            results = await self.engine.log.append(now, acks=-1, timeout_ms=APPEND_TIMEOUT_MS)
            again: list[Append] = []
            for entry, result in zip(now, results, strict=True):
                if not isinstance(result, KafkaError):
                    self.count += entry.header.count
                    continue
                follows = any(entry.partition == failed.partition for failed in again)  # so it is out of sequence
                if not (result.retriable or follows) or time.monotonic() > deadline_s:
                    raise result
                again.append(entry)
            waiting = again + later
            if again:
                await asyncio.sleep(RETRY_S)


def _portion(waiting: list[Append]) -> tuple[list[Append], list[Append]]:
    """Split into batches to append now and later: per partition, at most as many as the log recognises."""
    now: list[Append] = []
    later: list[Append] = []
    taken: Counter[int] = Counter()
    for entry in waiting:
        taken[entry.partition] += 1
        (now if taken[entry.partition] <= RECOGNISED else later).append(entry)
    return now, later
