"""`redbroker topic copy`: copies the records and configs of a topic to a new topic, in the same or another storage.

It copies stored batches: records keep their partition, order, key, headers, timestamp and compression. Offsets start at
0, so committed offsets of the old topic are not valid for the new one.
"""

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
from redbroker.admin.topics import load_delayed_events
from redbroker.base.backoff import Backoff
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.units import format_count
from redbroker.cli.completion import complete_topics
from redbroker.cli.consume import report_open_transactions
from redbroker.cli.output import Progress, print_json, show_progress
from redbroker.cli.running import load_redis_settings
from redbroker.cli.shared import DryRunOption, Format, FormatOption, StorageOption, print_warnings, run_over_redis
from redbroker.wire.compression import CODEC_NAMES
from redbroker.wire.records import build_batch, read_header, with_producer

if TYPE_CHECKING:
    from redbroker.admin.over_redis import OverRedis
    from redbroker.admin.records.reader import Reader
    from redbroker.engine import Engine
    from redbroker.engine.log.log import Append
    from redbroker.engine.metadata.topic import Topic

APPEND_TIMEOUT_MS = 30_000
RETRY_S = 0.1
DEDUPLICATED_BATCHES = 5
"""Number of newest batches per producer and partition that the log recognises as duplicates."""


def command(
    source: Annotated[str, typer.Argument(metavar="TOPIC", autocompletion=complete_topics)],
    name: Annotated[str, typer.Argument(metavar="NEW_TOPIC", help="The topic to create.")],
    to_storage: Annotated[
        str | None, typer.Option("--to-storage", metavar="URL", help="The Redis of NEW_TOPIC. Default: --storage.")
    ] = None,
    storage: StorageOption = None,
    output: FormatOption = Format.TEXT,
    dry_run: DryRunOption = False,
) -> None:
    """Copy a topic with its configs and all current records to a new topic, but not those of open transactions.

    Delayed events that still wait are not copied. A warning has their number.
    """

    from redbroker.admin.records.reader import Reader
    from redbroker.app.wiring.engine import open_engine

    async def copy_topic(cluster: OverRedis) -> dict[str, Any]:
        """Create the new topic and copy the records, or in a dry run only count them. Return the JSON result."""
        topic = get_topic(cluster, source)
        # They are counted first: one that is appended meanwhile is in the copy or in this number, and never in neither.
        delayed_count = sum(row["count"] for row in await load_delayed_events(cluster, source))
        starts = await resolve_position(cluster, topic, Position("start"), range(topic.partitions))
        ends = await wait_for_readable_ends(cluster, topic)
        offset_count = sum(ends.values()) - sum(starts.values())
        async with AsyncExitStack() as stack:
            source_engine = cluster.engine
            target_engine = source_engine
            if to_storage is not None:
                target_engine = await stack.enter_async_context(open_engine(load_redis_settings(to_storage)))
                # The audit log of the other storage must also name this user and this command.
                target_engine.changes.author = source_engine.changes.author
                target_engine.changes.api = source_engine.changes.api
            if not dry_run:
                await target_engine.refuse_lossy_storage()
            new_topic = await target_engine.topics.create(name, topic.partitions, topic.configs, validate_only=dry_run)
            result = {
                "topic": source,
                "copy": name,
                "partitions": new_topic.partitions,
                "delayed_events_not_copied": delayed_count,
            }
            if dry_run:
                counts = await count_records_between(cluster, topic, starts, ends)
                return {**result, "records": sum(counts.values())}
            reader = Reader(cluster, topic, starts, ends)
            writer = BatchWriter(target_engine, new_topic)
            try:
                with show_progress(f"copy {source}", total=offset_count) as advance:
                    await copy_batches(reader, writer, advance)
            except BaseException:
                print(f"{name} is incomplete; fix: delete it, then copy again.", file=sys.stderr)
                raise
            report_open_transactions(reader)
            return {**result, "records": writer.count}

    began_s = time.monotonic()
    result = run_over_redis(load_redis_settings(storage), copy_topic)
    if delayed_count := result["delayed_events_not_copied"]:
        events = format_count(delayed_count, "delayed event")
        print_warnings([f"{source} has {events}. Delayed events are not copied: they arrive only in {source}."])
    if output is Format.JSON:
        print_json(result)
    elif dry_run:
        print(f"would copy {source} to {name} with at most {format_count(int(result['records']), 'record')}")
    else:
        elapsed_s = time.monotonic() - began_s
        print(f"copied {format_count(result['records'], 'record')} of {source} to {name} in {elapsed_s:.1f} s")


async def wait_for_readable_ends(cluster: OverRedis, topic: Topic) -> dict[int, int]:
    """Return the log end offset of each partition, as soon as all records before it are readable.

    Raises NOT_ENOUGH_REPLICAS if they do not become readable, because the copy would lack the newest records.
    """
    from redbroker.admin.records.reader import wait_for_log_ends

    ends, unreplicated_count = await wait_for_log_ends(
        cluster, topic, range(topic.partitions), cluster.settings.storage_timeout_ms / 1_000
    )
    if unreplicated_count:
        raise KafkaError(
            ErrorCode.NOT_ENOUGH_REPLICAS,
            f"the newest {format_count(unreplicated_count, 'record')} of {topic.name} cannot be read until replicas"
            " have stored them; fix: start the missing replicas, `redbroker doctor` shows their master",
        )
    return ends


async def copy_batches(reader: Reader, writer: BatchWriter, advance: Progress) -> None:
    """Append all batches of the reader to the writer's topic, and report the number of records to `advance`.

    Batches stay as they are. Only one that begins before the log start offset is rebuilt without its deleted records.
    """
    while not reader.is_done:
        batches: list[tuple[int, bytes]] = []
        for fetched in await reader.read_batches():
            batch = bytes(fetched.stored.batch)
            if fetched.start > fetched.stored.base_offset:  # its first records are deleted
                records = reader.decode_records(fetched)
                renumbered = [record._replace(offset=index) for index, record in enumerate(records)]
                batch = build_batch(renumbered, CODEC_NAMES[fetched.header.codec]) if renumbered else b""
            if batch:  # empty if no record is left
                batches.append((fetched.partition, batch))
        count_before = writer.count
        await writer.store(batches)
        advance(writer.count - count_before)


class BatchWriter:
    """Appends whole batches to one topic as an idempotent producer: a retried append is stored once."""

    def __init__(self, engine: Engine, topic: Topic) -> None:
        self.engine = engine
        self.topic = topic
        self.count = 0
        self._producer_id = engine.new_producer_id()
        self._sequences = [0] * topic.partitions

    async def store(self, batches: Iterable[tuple[int, bytes]]) -> None:
        """Append (partition, batch) pairs, in order within each partition. Return when they are stored.

        Retriable errors are retried for `APPEND_TIMEOUT_MS`, and then raised. Other errors are raised at once.
        """
        pending = [self._prepare_append(partition, batch) for partition, batch in batches]
        deadline_s = time.monotonic() + APPEND_TIMEOUT_MS / 1_000
        backoff = Backoff(RETRY_S)
        while pending:
            chunk, rest = _split_off_chunk(pending)
            results = await self.engine.log.append(chunk, acks=-1, timeout_ms=APPEND_TIMEOUT_MS)  # -1: acks=all
            retries: list[Append] = []
            for append, result in zip(chunk, results, strict=True):
                if not isinstance(result, KafkaError):
                    self.count += append.header.count
                    continue
                # After a failed batch, the next ones of its partition are out of sequence until it is stored.
                follows_failure = any(append.partition == failed.partition for failed in retries)
                can_retry = result.retriable or follows_failure
                if not can_retry or time.monotonic() > deadline_s:
                    raise result
                retries.append(append)
            pending = retries + rest
            if retries:
                await backoff.sleep()

    def _prepare_append(self, partition: int, batch: bytes) -> Append:
        """Give a batch this writer's producer id, and use up the next sequence numbers of the partition for it."""
        from redbroker.engine.log.log import Append

        base_sequence = self._sequences[partition]
        batch = with_producer(batch, self._producer_id, epoch=0, base_sequence=base_sequence)
        header = read_header(batch)
        self._sequences[partition] = (base_sequence + header.last_offset_delta + 1) & 0x7FFFFFFF  # wraps as in Kafka
        return Append(self.topic, partition, batch, header)


def _split_off_chunk(pending: list[Append]) -> tuple[list[Append], list[Append]]:
    """Return the batches to append now, and the rest.

    The first list has at most `DEDUPLICATED_BATCHES` batches for each partition. The log remembers only so many batches
    of a producer, so with more, it could not recognise all duplicates when an append is retried.
    """
    chunk: list[Append] = []
    rest: list[Append] = []
    count_by_partition: Counter[int] = Counter()
    for append in pending:
        count_by_partition[append.partition] += 1
        if count_by_partition[append.partition] <= DEDUPLICATED_BATCHES:
            chunk.append(append)
        else:
            rest.append(append)
    return chunk, rest
