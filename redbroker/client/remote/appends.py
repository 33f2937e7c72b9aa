"""Produce requests. The batches that are submitted in one iteration of the event loop share one for each leader."""

import asyncio
import time
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, NamedTuple

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.client.remote.brokers import INT32_MAX
from redbroker.client.remote.leaders import PartitionApi
from redbroker.engine.log.log import Append, Appended
from redbroker.security.permissions import Permission

if TYPE_CHECKING:
    from redbroker.base.background import TaskSet
    from redbroker.client.remote.brokers import Brokers
    from redbroker.client.remote.leaders import Leaders, Part
    from redbroker.client.remote.target import Address
    from redbroker.engine.metadata.topic import Topic


PRODUCE = PartitionApi(
    "produce",
    Permission.WRITE_TOPIC,
    has_ids=True,
    topics=("topic_data", "responses"),
    partitions=("partition_data", "partition_responses"),
    number=("index", "index"),
)
REQUEST_BYTES_MAX = 1 << 20
"""A batch that would make a request larger than this begins a new request."""
ENGINE_CODES = {
    ErrorCode.UNKNOWN_PRODUCER_ID: ErrorCode.OUT_OF_ORDER_SEQUENCE_NUMBER,
    ErrorCode.TRANSACTION_ABORTABLE: ErrorCode.INVALID_TXN_STATE,
}
"""The SDK reacts to the codes that the engine has for the same causes."""
PARTITIONS_MAX = 100_000
"""One producer id is used for at most this many partitions, which limits the set that remembers them."""


class Route(NamedTuple):
    """What batches must have in common to share a request. `leader` is an error if the partition has none."""

    leader: Address | KafkaError
    acks: int
    timeout_ms: int
    transactional_id: str | None


@dataclass
class Request:
    """A Produce request that collects batches: at most one of each partition, with a future for its result."""

    parts: dict[tuple[bytes, int], Part] = field(default_factory=dict)
    replies: list[asyncio.Future[Appended | KafkaError]] = field(default_factory=list)
    nbytes: int = 0


class Appends:
    """Sends batches to the leaders of their partitions. A leader receives them in the order of `submit`."""

    def __init__(self, leaders: Leaders, tasks: TaskSet) -> None:
        self._leaders = leaders
        self._tasks = tasks
        self._loop = asyncio.get_running_loop()
        self._unsent_requests: dict[Route, Request] = {}  # not sent yet, so they still accept batches
        self._throttled_until_s: dict[object, float] = {}  # by leader

    def submit(
        self, entry: Append, acks: int, timeout_ms: int, transactional_id: str | None = None
    ) -> asyncio.Future[Appended | KafkaError]:
        """Add a batch to the next Produce request to its leader, and return the future of its result.

        acks=0 is sent as acks=1, because the broker would otherwise send no response, and a lost batch could not be
        logged. A request has at most one batch of each partition, so a second batch begins a new request.
        """
        topic = entry.topic
        partition = entry.partition
        leader = self._leaders.topics.get_leader(topic, partition)
        route = Route(leader, acks or 1, min(timeout_ms, INT32_MAX), transactional_id)
        partition_key = (topic.hex, partition)
        request = self._unsent_requests.get(route)
        if request is None or partition_key in request.parts or request.nbytes + len(entry.batch) > REQUEST_BYTES_MAX:
            request = Request()
            self._unsent_requests[route] = request
            self._tasks.start(self._send(route, request))  # it runs in the next iteration of the event loop
        request.parts[partition_key] = (topic, partition, {"records": [entry.batch]})
        request.nbytes += len(entry.batch)
        request.replies.append(self._loop.create_future())
        return request.replies[-1]

    def throttle_ms(self, topic: Topic, partition: int) -> int:
        """Return for how many more ms the leader of a partition wants no batches (KIP-219), or 0."""
        if not self._throttled_until_s:
            return 0
        until_s = self._throttled_until_s.get(self._leaders.topics.get_leader(topic, partition), 0)
        return max(0, int(1000 * (until_s - time.monotonic())))

    async def _send(self, route: Route, request: Request) -> None:
        """Send a request, note whether its leader throttles, and set the result of each batch.

        If this task is cancelled or fails, the futures without a result are cancelled.
        """
        if self._unsent_requests.get(route) is request:
            del self._unsent_requests[route]
        leader, acks, timeout_ms, transactional_id = route
        try:
            results, throttle_s = await self._leaders.ask_leader(
                leader,
                PRODUCE,
                list(request.parts.values()),
                (Permission.WRITE_TRANSACTIONAL_ID, transactional_id or ""),
                connection_name="produce",
                acks=acks,
                timeout_ms=timeout_ms,
                transactional_id=transactional_id,
            )
            self._throttled_until_s.pop(leader, None)
            if throttle_s:
                self._throttled_until_s[leader] = time.monotonic() + throttle_s
            for reply, result in zip(request.replies, results, strict=True):
                if not reply.done():
                    reply.set_result(_parse_append_result(result))
        finally:
            for reply in request.replies:
                reply.cancel()  # this has no effect on a future that has its result


class RemoteProducerIds:
    """Gets ids for idempotent producers from the brokers. It implements `ClientProducerIds`.

    Brokers count sequence numbers separately for each partition. So all partitions can share one producer id, but each
    may take it only once: a partition that needs to begin at sequence 0 again needs a new id.
    """

    def __init__(self, brokers: Brokers) -> None:
        self._brokers = brokers
        self._renew_lock = asyncio.Lock()
        self._producer_id: int | None = None
        self._used_partitions: set[tuple[str, int]] = set()

    def take(self, topic: Topic, partition: int) -> int | None:
        """Return a producer id that this partition has not used yet, and mark it as used there.

        Returns None if there is no such id. The caller must then await `renew`, and try again.
        """
        if not self._is_free(topic, partition):
            return None
        self._used_partitions.add((topic.name, partition))
        return self._producer_id

    async def renew(self, topic: Topic, partition: int) -> None:
        """Get a new id from a broker, unless the current one is still unused in this partition."""
        async with self._renew_lock:
            if not self._is_free(topic, partition):
                response = await self._brokers.ask("init_producer_id", transactional_id=None)
                # Brokers refuse an id if this login may not write to any topic.
                if response.error_code == ErrorCode.CLUSTER_AUTHORIZATION_FAILED:
                    raise self._brokers.make_permission_error(Permission.WRITE_TOPIC, topic.name)
                self._producer_id = self._brokers.check(response).producer_id
                self._used_partitions = set()

    def _is_free(self, topic: Topic, partition: int) -> bool:
        """Return whether there is an id, and this partition may still take it."""
        return (
            self._producer_id is not None
            and (topic.name, partition) not in self._used_partitions
            and len(self._used_partitions) < PARTITIONS_MAX
        )


def with_engine_code(error: KafkaError) -> KafkaError:
    """Return the error with the code that the engine on Redis has for the same cause (`ENGINE_CODES`)."""
    return KafkaError(ENGINE_CODES[error.code], error.message) if error.code in ENGINE_CODES else error


def _parse_append_result(result: Any) -> Appended | KafkaError:
    """Convert the result of one partition in a Produce response to `Appended`, or return its error.

    Kafka's response has no leader epoch, so that is -1. It shows a duplicate only with DUPLICATE_SEQUENCE_NUMBER: the
    batch is stored, but the broker has forgotten its offset.
    """
    if isinstance(result, KafkaError):
        if result.code is ErrorCode.DUPLICATE_SEQUENCE_NUMBER:
            return Appended(base_offset=-1, log_start_offset=-1, leader_epoch=-1, duplicate=True)
        return with_engine_code(result)
    return Appended(
        result.base_offset,
        result.log_start_offset,
        leader_epoch=-1,
        duplicate=False,
        append_ms=result.log_append_time_ms,
    )
