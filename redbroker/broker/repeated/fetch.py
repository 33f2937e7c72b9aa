"""Fetch requests of consumers that have read everything. They wait without a task (`engine/log/following.py`).

Such a consumer costs mostly the requests with which it waits. It does not matter how many topics it reads, or whether
it has a session.

Everything else goes the long way, through `api/fetch.py`: consumers that are behind, quotas, errors, and records that
only Redis has. A request can change to it at any time before its response. Its session has then already advanced, so
the handler receives it as `Request.opened`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from struct import Struct
from time import perf_counter
from typing import TYPE_CHECKING, Any

from redbroker.base.errors import ErrorCode
from redbroker.broker.api.fetch import API as FETCH
from redbroker.broker.api.fetch import (
    IDS_SINCE,
    READ_COMMITTED,
    READ_TOPIC,
    count_read,
    partition_result,
    read_of,
    response,
)
from redbroker.broker.dispatch import Request, encode
from redbroker.broker.state.fetch_sessions import NONE, WantedPartition
from redbroker.engine.log.log import Read, ReadResult
from redbroker.wire.primitives import to_uvarint

if TYPE_CHECKING:
    from redbroker.broker.request_context import Broker
    from redbroker.broker.session import Session
    from redbroker.engine.log.following import Follower
    from redbroker.engine.metadata.topic import Topic

__all__ = ["FETCH", "follow"]

NO_ERROR = bytes(10)  # throttle time, error code, session id
PARTITION = Struct(">ihqqqBi")  # number, error code, offsets, aborted transactions (null or none), preferred replica
NO_TAGS = b"\0"
NO_RECORDS = b"\1\0"


class Following:
    """The `Repetition` of a Fetch request. It waits for new records as long as it has a `follower`."""

    __slots__ = ("_acl_version", "_began_s", "_broker", "_done", "_reads", "_request", "follower")
    requests = 1
    pipelined = False

    def __init__(self, broker: Broker, request: Request, reads: list[Read]) -> None:
        self._broker = broker
        self._request = request
        self._reads = reads
        self._acl_version = broker.authorizer.version
        self._began_s = perf_counter()
        self.follower: Follower | None = None

    def begin(self, done: Callable[[list[ReadResult] | None], object]) -> None:
        """Call `done` at the end of the wait. A worker that drains ends it early."""
        assert self.follower is not None
        self._broker.following.add(self.follower)
        self._done = done

    def end(self, results: list[ReadResult] | None) -> None:
        """For the follower, which never calls it before the next iteration of the event loop."""
        self._broker.following.discard(self.follower)
        self.follower = None
        self._done(results)

    def respond(self, result: list[ReadResult] | None) -> list[Any] | None:
        """Return the segments of the response. None: the request goes the long way, with the rest of its time."""
        broker = self._broker
        request = self._request
        seconds = perf_counter() - self._began_s
        body = request.body
        session = request.opened
        if result is None or not self._may_send(result):
            body.max_wait_ms = max(0, min(body.max_wait_ms, broker.settings.fetch_wait_ms_max) - int(seconds * 1000))
            return None
        for read, found in zip(self._reads, result, strict=True):
            if found.nbytes:
                count_read(broker, read.topic, found)
        broker.metrics.api(FETCH.name).done(ErrorCode.NONE, seconds)
        pairs = zip(session.partitions, result, strict=True)
        if body.session_epoch == NONE and request.version >= IDS_SINCE:
            return encode(request, body_of_all(pairs, body.isolation_level == READ_COMMITTED))
        results = [
            (wanted, partition_result(wanted, found, body))
            for wanted, found in pairs
            if found.nbytes or not wanted.knows(found)
        ]
        return encode(request, response(session, results))

    def _may_send(self, results: list[ReadResult]) -> bool:
        """Whether the records fit, and the permissions and quotas are as before the wait."""
        broker = self._broker
        nbytes = sum([each.nbytes for each in results])
        free_bytes = broker.budget.bytes_max - broker.budget.unread_bytes
        return (
            nbytes <= min(self._request.body.max_bytes, broker.settings.fetch_bytes_max, free_bytes)
            and broker.authorizer.version == self._acl_version
            and not broker.quotas.active
        )

    def cancel(self) -> bool:
        """End the wait without a response."""
        assert self.follower is not None
        self.follower.cancel()
        self._broker.following.discard(self.follower)
        self.follower = None
        return True


def body_of_all(results: Iterable[tuple[WantedPartition, ReadResult]], committed: bool) -> list[Any]:
    """Return the body of a response without a session, from v13 on, as segments.

    It contains every partition, and most have no records. The general encoder would need several objects for each.
    """
    topics: dict[int, list[Any]] = {}
    for wanted, found in results:
        topics.setdefault(wanted.topic_id.int, []).append((wanted.partition, found))
    body = [NO_ERROR + to_uvarint(len(topics) + 1)]
    for topic_id, partitions in topics.items():
        body.append(topic_id.to_bytes(16) + to_uvarint(len(partitions) + 1))
        for number, found in partitions:
            offsets = found.high_watermark, found.last_stable_offset, found.log_start_offset
            head = PARTITION.pack(number, 0, *offsets, committed, -1)
            if found.nbytes:
                body += head + to_uvarint(found.nbytes + 1), *[each.batches for each in found.slices], NO_TAGS
            else:
                body.append(head + NO_RECORDS)
        body.append(NO_TAGS)
    body.append(NO_TAGS)
    return body


def follow(broker: Broker, request: Request, client: Session) -> Following | None:
    """Wait for the records that a request asks for. The caller must call `begin` at once. None: the long way."""
    body = request.body
    settings = broker.settings
    min_bytes = min(body.min_bytes, body.max_bytes, settings.fetch_bytes_max)
    wait_ms = min(body.max_wait_ms, settings.fetch_wait_ms_max)
    if (
        min_bytes <= 0
        or wait_ms <= 0
        or request.large
        or broker.audit.allowed
        or broker.quotas.active
        or broker.draining.is_set()
    ):
        return None
    session = request.opened = broker.fetch_sessions.open(body, request.version, client.principal)
    topics = broker.engine.topics
    committed = body.isolation_level == READ_COMMITTED
    reads: list[Read] = []
    topic: Topic | None = None
    before = None
    for wanted in session.partitions:
        if (key := wanted.topic or wanted.topic_id) is not before:
            before = key
            topic = topics.get(wanted.topic) if wanted.topic else topics.by_id(wanted.topic_id)
            if topic is None or not broker.authorizer.allows(client, READ_TOPIC, topic.name):
                return None
        if topic is None or not 0 <= wanted.partition < topic.partitions or wanted.last_fetched_epoch >= 0:
            return None
        reads.append(read_of(wanted, topic, committed))
    if not reads:  # also after an error of the session
        return None
    waiting = Following(broker, request, reads)
    waiting.follower = broker.engine.log.follow(reads, min_bytes, wait_ms / 1000, waiting.end)
    return None if waiting.follower is None else waiting
