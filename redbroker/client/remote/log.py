"""The records and offsets of partitions, from their leaders."""

import asyncio
import time
from collections import Counter
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any

from redbroker.base.background import await_shielded
from redbroker.base.backoff import Backoff
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.client.remote.appends import Appends
from redbroker.client.remote.fetches import (
    BYTES_MAX,
    FETCH,
    WRONG_EPOCH,
    RemoteFetches,
    make_fetch_part,
    parse_fetch_result,
)
from redbroker.client.remote.leaders import PartitionApi
from redbroker.client.remote.remedies import FAILOVER_WAIT_S, is_temporary
from redbroker.engine.log.log import Append, AppendCallback, Bounds, EpochEnd, Read, ReadResult, pass_result
from redbroker.security.permissions import Permission

if TYPE_CHECKING:
    from redbroker.base.background import TaskSet
    from redbroker.client.remote.leaders import Leaders, Part
    from redbroker.engine.interface import PartitionLookups
    from redbroker.engine.metadata.topic import Topic

LIST_OFFSETS = PartitionApi("list_offsets", Permission.DESCRIBE_TOPIC)
EPOCH_END = PartitionApi(
    "offset_for_leader_epoch", Permission.DESCRIBE_TOPIC, name="topic", number=("partition", "partition")
)
DELETE_RECORDS = PartitionApi("delete_records", Permission.DELETE_TOPIC)
EARLIEST = -2
LATEST = -1
"""`EARLIEST` and `LATEST` are Kafka's timestamps in ListOffsets for the start and the end of a log."""
CLIENT_REPLICA_ID = -1
"""Kafka's `replica_id` in a request of a client."""
TIMEOUT_MS = 10_000
ARRIVING_MS = 100
"""How long a read waits for records that are on their way from the bucket."""


class RemoteLog:
    """Appends to partitions, reads them and looks up their offsets, with Kafka's protocol. It implements `ClientLog`.

    Methods return one result for each partition, in order; an error of a partition is a value.
    """

    def __init__(self, leaders: Leaders, tasks: TaskSet) -> None:
        self._leaders = leaders
        self._tasks = tasks
        self._unsent_requests: dict[object, tuple[dict[object, Part], asyncio.Task[dict[object, Any]]]] = {}
        """Shared requests that are not sent yet, by their fields: their partitions, and the task that sends them."""
        self.appends = Appends(leaders, tasks)
        self.get_throttle_ms = self.appends.throttle_ms

    def submit_batch(
        self, topic: Topic, partition: int, batch: bytes, acks: int, timeout_ms: int, done: AppendCallback
    ) -> None:
        """Send a batch to its leader. `done` gets its result later."""
        reply = self.appends.submit(Append.of(topic, partition, batch), acks, timeout_ms)
        pass_result(reply, done)

    def get_master(self, topic: Topic, partition: int) -> object:
        """Return the address of the partition's leader; None if it has none."""
        leader = self._leaders.topics.get_leader(topic, partition)
        return None if isinstance(leader, KafkaError) else leader

    def create_fetches(self) -> RemoteFetches:
        """Return a new object for the background fetches of one consumer."""
        return RemoteFetches(self._leaders, self._tasks)

    async def read(
        self, reads: Sequence[Read], *, max_bytes: int, wait_ms: int = ARRIVING_MS
    ) -> list[ReadResult | KafkaError]:
        """Fetch from these partitions once. A broker waits up to `wait_ms` if it has no records for them."""
        responses = await self._ask(
            FETCH,
            [make_fetch_part(read) for read in reads],
            fail_fast=False,
            wait_s=wait_ms / 1000,
            max_wait_ms=wait_ms,
            min_bytes=1,
            max_bytes=min(max_bytes, BYTES_MAX),
            isolation_level=int(any(read.committed for read in reads)),
        )
        return list(map(parse_fetch_result, reads, responses))

    async def bounds(
        self, partitions: Sequence[tuple[Topic, int]], *, fail_fast: bool = False
    ) -> list[Bounds | KafkaError]:
        """Return where each log starts and ends, from three concurrent ListOffsets requests to each leader.

        Kafka's protocol has neither the size nor the largest timestamp of a log: both are -1.
        """
        starts = [(topic, partition, EARLIEST) for topic, partition in partitions]
        ends = [(topic, partition, LATEST) for topic, partition in partitions]
        start_results, stable_results, end_results = await asyncio.gather(
            self._list_offsets(starts, fail_fast=fail_fast, committed=False),
            self._list_offsets(ends, fail_fast=fail_fast, committed=True),
            self._list_offsets(ends, fail_fast=fail_fast, committed=False),
        )
        return list(map(_combine_bounds, start_results, stable_results, end_results))

    async def find_time(
        self, wants: PartitionLookups, *, fail_fast: bool = False
    ) -> list[tuple[int, int, int] | KafkaError | None]:
        """Find the first record at or after each (topic, partition, time in ms).

        Returns its offset, timestamp and leader epoch; None if there is no such record.
        """
        # In ListOffsets, negative times have other meanings.
        queries = [(topic, partition, max(0, time_ms)) for topic, partition, time_ms in wants]
        results: list[tuple[int, int, int] | KafkaError | None] = []
        for response in await self._list_offsets(queries, fail_fast=fail_fast, committed=False):
            if isinstance(response, KafkaError):
                results.append(response)
            elif response.offset < 0:
                results.append(None)
            else:
                results.append((response.offset, response.timestamp, response.leader_epoch))
        return results

    async def epoch_end(self, wants: PartitionLookups, *, fail_fast: bool = False) -> list[EpochEnd | KafkaError]:
        """Return the offset at which each (topic, partition, leader epoch) ends, with the partition's current epoch."""
        results: dict[int, EpochEnd | KafkaError] = {}
        for indexes in _split_repeated_partitions(wants):
            ends = await self._find_epoch_ends([wants[index] for index in indexes], fail_fast=fail_fast)
            results.update(zip(indexes, ends, strict=True))
        return [results[index] for index in range(len(wants))]

    async def trim(self, wants: PartitionLookups) -> list[int | KafkaError]:
        """Delete the records before each (topic, partition, offset), and return the new log start offsets."""
        parts = [(topic, partition, {"offset": offset}) for topic, partition, offset in wants]
        responses = await self._ask(DELETE_RECORDS, parts, fail_fast=False, timeout_ms=TIMEOUT_MS)
        return [response if isinstance(response, KafkaError) else response.low_watermark for response in responses]

    async def _find_epoch_ends(self, queries: PartitionLookups, *, fail_fast: bool) -> list[EpochEnd | KafkaError]:
        """Send OffsetForLeaderEpoch for each (topic, partition, leader epoch). No partition may occur twice.

        The request must also name the partition's current epoch, which comes from the cache. If a leader rejects that
        as outdated (fenced), the query is repeated with the epoch that the leader reports.
        """
        parts = [(topic, partition, {"leader_epoch": epoch}) for topic, partition, epoch in queries]

        def set_current_epochs() -> None:
            for topic, partition, fields in parts:
                fields["current_leader_epoch"] = self._leaders.topics.get_leader_epoch(topic, partition)

        set_current_epochs()
        responses = await self._ask(
            EPOCH_END, parts, fail_fast=fail_fast, before_retry=set_current_epochs, replica_id=CLIENT_REPLICA_ID
        )
        ends = list(map(_parse_epoch_end, parts, responses))
        fenced_indexes = [index for index, end in enumerate(ends) if _is_fenced(end)]
        if fenced_indexes:
            repeated_ends = await self._repeat_fenced([queries[index] for index in fenced_indexes])
            for index, end in zip(fenced_indexes, repeated_ends, strict=True):
                ends[index] = end or ends[index]
        return ends

    async def _repeat_fenced(self, queries: PartitionLookups) -> list[EpochEnd | KafkaError | None]:
        """Ask the leaders for their current epochs, and repeat OffsetForLeaderEpoch with them.

        The result is None if a leader does not name its epoch.

        The cached epoch is outdated just when records may be lost, and the metadata can take a while to show the new
        one. A caller such as a transaction or a stop cannot wait for that.
        """
        latest_queries = [(topic, partition, LATEST) for topic, partition, _ in queries]
        log_ends = await self._list_offsets(latest_queries, fail_fast=True, committed=False)
        parts: dict[int, Part] = {}
        for index, ((topic, partition, epoch), log_end) in enumerate(zip(queries, log_ends, strict=True)):
            if not isinstance(log_end, KafkaError) and log_end.leader_epoch >= 0:
                parts[index] = (topic, partition, {"leader_epoch": epoch, "current_leader_epoch": log_end.leader_epoch})
        responses = await self._ask(EPOCH_END, list(parts.values()), fail_fast=True, replica_id=CLIENT_REPLICA_ID)
        ends = dict(zip(parts, map(_parse_epoch_end, parts.values(), responses), strict=True))
        return [ends.get(index) for index in range(len(queries))]

    async def _list_offsets(self, queries: PartitionLookups, *, fail_fast: bool, committed: bool) -> list[Any]:
        """Send ListOffsets for each (topic, partition, timestamp), and return the result or the error of each.

        With `committed`, the end of a log is its last stable offset instead of its high watermark.
        """
        parts = [(topic, partition, {"timestamp": timestamp}) for topic, partition, timestamp in queries]
        return await self._ask(
            LIST_OFFSETS,
            parts,
            fail_fast=fail_fast,
            replica_id=CLIENT_REPLICA_ID,
            isolation_level=int(committed),
            timeout_ms=TIMEOUT_MS,
        )

    async def _ask(
        self,
        partition_api: PartitionApi,
        parts: Sequence[Part],
        /,
        *,
        fail_fast: bool,
        before_retry: Callable[[], None] = lambda: None,
        **fields: Any,
    ) -> list[Any]:
        """Send a request to the leaders of `parts`, and return the struct or the error of each part.

        Without `fail_fast`, it is repeated for up to `FAILOVER_WAIT_S` while a partition has a temporary error.
        """
        if fail_fast and len(parts) == 1:  # concurrent calls for single partitions share one request
            return [await self._ask_together(partition_api, parts[0], fields)]
        deadline_s = time.monotonic() + (0 if fail_fast else FAILOVER_WAIT_S)
        backoff = Backoff(0.05, 1.0)
        while True:
            results = await self._leaders.ask(partition_api, parts, **fields)
            outcomes = zip(parts, results, strict=True)
            should_repeat = any(self._is_worth_repeating(partition_api, part, result) for part, result in outcomes)
            if time.monotonic() >= deadline_s or not should_repeat:
                return results
            await backoff.sleep()
            before_retry()

    def _is_worth_repeating(self, partition_api: PartitionApi, part: Part, result: Any) -> bool:
        """Return whether the result of a partition is an error that the same request may not get again.

        That is a temporary error, while the cached topic still has this partition.
        """
        if not isinstance(result, KafkaError) or not is_temporary(result):
            return False
        if partition_api is FETCH and result.code in WRONG_EPOCH:  # the caller has chosen the epoch, and must know
            return False
        topic, partition, _ = part
        current_topic = self._leaders.topics.by_id(topic.id)
        return current_topic is not None and partition < current_topic.partitions

    async def _ask_together(self, partition_api: PartitionApi, part: Part, fields: dict[str, Any]) -> Any:
        """Return the result for one partition, from a request that concurrent callers share.

        A consumer looks up each partition with a call of its own. The first call starts a task, which runs in the next
        iteration of the event loop. Until then, calls with the same fields add their partitions to its request.
        """
        topic, partition, partition_fields = part
        request_key = (partition_api, *fields.values(), *partition_fields.values())
        partition_key = (topic.hex, partition)

        async def send_collected() -> dict[object, Any]:
            parts, _ = self._unsent_requests.pop(request_key)
            results = await self._leaders.ask(partition_api, list(parts.values()), **fields)
            return dict(zip(parts, results, strict=True))

        if request_key not in self._unsent_requests:
            self._unsent_requests[request_key] = ({}, self._tasks.start(send_collected()))
        parts, request_task = self._unsent_requests[request_key]
        parts[partition_key] = part
        results_by_partition = await await_shielded(request_task)
        return results_by_partition[partition_key]


def _split_repeated_partitions(queries: PartitionLookups) -> list[list[int]]:
    """Return the indexes of the queries for each request. A request can name each partition only once."""
    requests: dict[int, list[int]] = {}
    occurrences = Counter[tuple[bytes, int]]()
    for index, (topic, partition, _) in enumerate(queries):
        occurrences[topic.hex, partition] += 1
        requests.setdefault(occurrences[topic.hex, partition], []).append(index)
    return list(requests.values())


def _parse_epoch_end(part: Part, response: Any) -> EpochEnd | KafkaError:
    """Return a result of OffsetForLeaderEpoch. It lacks the current epoch, but confirms the one in the request."""
    if isinstance(response, KafkaError):
        return response
    _, _, fields = part
    return EpochEnd(response.leader_epoch, response.end_offset, fields["current_leader_epoch"])


def _is_fenced(result: EpochEnd | KafkaError) -> bool:
    """Return whether the partition has a newer leader epoch than the request has named."""
    return isinstance(result, KafkaError) and result.code is ErrorCode.FENCED_LEADER_EPOCH


def _combine_bounds(start: Any, stable: Any, end: Any) -> Bounds | KafkaError:
    """Return the bounds of a log from its three ListOffsets results, or the first error among them.

    The offsets were read at different times, so they may contradict each other. They only grow, so it is safe to
    increase them until start <= last stable offset <= end.
    """
    for result in (start, stable, end):
        if isinstance(result, KafkaError):
            return result
    stable_offset = max(start.offset, stable.offset)
    end_offset = max(stable_offset, end.offset)
    return Bounds(
        log_start_offset=start.offset,
        high_watermark=end_offset,
        leader_epoch=end.leader_epoch,
        nbytes=-1,
        max_timestamp=-1,
        log_end_offset=end_offset,
        last_stable_offset=stable_offset,
    )
