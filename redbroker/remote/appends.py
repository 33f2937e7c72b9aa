"""Produce requests. The batches that are submitted in one iteration of the event loop share one for each leader."""

from __future__ import annotations

import asyncio
import time
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.engine.log.log import Append, Appended
from redbroker.remote.leaders import Shape
from redbroker.security.permissions import Permission

if TYPE_CHECKING:
    from redbroker.base.background import Tasks
    from redbroker.engine.metadata.topic import Topic
    from redbroker.remote.brokers import Brokers
    from redbroker.remote.leaders import Leaders, Part
    from redbroker.remote.target import Address

    Route = tuple[Address | KafkaError, int, int, str | None]
    """The leader, acks, the time limit in ms, and the transactional id."""

PRODUCE = Shape(
    "produce",
    Permission.WRITE_TOPIC,
    has_ids=True,
    topics=("topic_data", "responses"),
    partitions=("partition_data", "partition_responses"),
    number=("index", "index"),
)
REQUEST_BYTES = 1 << 20
ENGINE_CODES = {
    ErrorCode.UNKNOWN_PRODUCER_ID: ErrorCode.OUT_OF_ORDER_SEQUENCE_NUMBER,
    ErrorCode.TRANSACTION_ABORTABLE: ErrorCode.INVALID_TXN_STATE,
}
"""The SDK reacts to the codes that the engine has for the same causes."""
PARTITIONS_MAX = 100_000


@dataclass
class Request:
    """At most one batch of each partition."""

    parts: dict[tuple[bytes, int], Part] = field(default_factory=dict)
    replies: list[asyncio.Future[Appended | KafkaError]] = field(default_factory=list)
    nbytes: int = 0


class Appends:
    """A leader receives the batches in the order in which they were submitted."""

    def __init__(self, leaders: Leaders, tasks: Tasks) -> None:
        self._leaders = leaders
        self._tasks = tasks
        self._loop = asyncio.get_running_loop()
        self._open: dict[Route, Request] = {}
        self._throttled_until_s: dict[object, float] = {}  # by leader

    def submit(
        self, entry: Append, acks: int, timeout_ms: int, transactional_id: str | None = None
    ) -> asyncio.Future[Appended | KafkaError]:
        """Send a batch. acks=0 has a response, too, so that a loss can be logged."""
        topic = entry.topic
        number = entry.partition
        route = self._leaders.topics.leader(topic, number), acks or 1, min(timeout_ms, 2**31 - 1), transactional_id
        request = self._open.get(route)
        if request is None or (topic.hex, number) in request.parts or request.nbytes + len(entry.batch) > REQUEST_BYTES:
            request = self._open[route] = Request()
            self._tasks.start(self._send(route, request))
        request.parts[topic.hex, number] = topic, number, {"records": [entry.batch]}
        request.nbytes += len(entry.batch)
        request.replies.append(self._loop.create_future())
        return request.replies[-1]

    def throttle_ms(self, topic: Topic, partition: int) -> int:
        """How long the leader of a partition wants no more batches (KIP-219)."""
        if not self._throttled_until_s:
            return 0
        until_s = self._throttled_until_s.get(self._leaders.topics.leader(topic, partition), 0)
        return max(0, int(1000 * (until_s - time.monotonic())))

    async def _send(self, route: Route, request: Request) -> None:
        if self._open.get(route) is request:
            del self._open[route]
        leader, acks, timeout_ms, name = route
        try:
            results, throttle_s = await self._leaders.ask_one(
                leader,
                PRODUCE,
                list(request.parts.values()),
                (Permission.WRITE_TRANSACTIONAL_ID, name or ""),
                lane="produce",
                acks=acks,
                timeout_ms=timeout_ms,
                transactional_id=name,
            )
            self._throttled_until_s.pop(leader, None)
            if throttle_s:
                self._throttled_until_s[leader] = time.monotonic() + throttle_s
            for reply, result in zip(request.replies, results, strict=True):
                if not reply.done():
                    reply.set_result(_appended(result))
        finally:
            for reply in request.replies:
                reply.cancel()


class RemoteProducerIds:
    """See `ClientProducerIds`. Sequences are counted by partition, so one id serves each partition once."""

    def __init__(self, brokers: Brokers) -> None:
        self._brokers = brokers
        self._turn = asyncio.Lock()
        self._id: int | None = None
        self._taken: set[tuple[str, int]] = set()

    def take(self, topic: Topic, partition: int) -> int | None:
        if not self._is_free(topic, partition):
            return None
        self._taken.add((topic.name, partition))
        return self._id

    async def renew(self, topic: Topic, partition: int) -> None:
        async with self._turn:
            if not self._is_free(topic, partition):
                response = await self._brokers.ask("init_producer_id", transactional_id=None)
                if response.error_code == ErrorCode.CLUSTER_AUTHORIZATION_FAILED:  # it may write to no topic
                    raise self._brokers.refusal(Permission.WRITE_TOPIC, topic.name)
                self._id = self._brokers.check(response).producer_id
                self._taken = set()

    def _is_free(self, topic: Topic, partition: int) -> bool:
        return self._id is not None and (topic.name, partition) not in self._taken and len(self._taken) < PARTITIONS_MAX


def as_of_engine(error: KafkaError) -> KafkaError:
    """See `ENGINE_CODES`."""
    return KafkaError(ENGINE_CODES[error.code], error.message) if error.code in ENGINE_CODES else error


def _appended(result: Any) -> Appended | KafkaError:
    if isinstance(result, KafkaError):
        return as_of_engine(result)
    return Appended(result.base_offset, result.log_start_offset, -1, False, result.log_append_time_ms)
