"""Fetch requests that repeat an earlier one of their connection, with other offsets.

    request    size | key, version | correlation id | … | partition, epoch | offset | limits | partition, … | …
                      as before                  as before                            as before      as before

A consumer that has read everything costs mostly the requests with which it waits. So one request is read in full, and
leaves a `RepeatedFetch`. If the next one has the same bytes around its offsets, and there are no more records, it waits
without a task (`engine/log/following.py`). The partitions can have another order, because librdkafka begins each
request with the next one.

Everything else goes the long way, through `api/fetch.py`: consumers that are behind, or read several topics, sessions,
quotas, errors, and records that only Redis has.
"""

from __future__ import annotations

from collections.abc import Callable
from time import perf_counter
from typing import TYPE_CHECKING, Any, NamedTuple

from redbroker.broker.api.fetch import API as FETCH
from redbroker.broker.api.fetch import (
    EPOCHS_SINCE,
    IDS_SINCE,
    READ_COMMITTED,
    READ_TOPIC,
    Response,
    by_topic,
    count_read,
    partition_result,
)
from redbroker.broker.dispatch import Request, encode, read_request
from redbroker.broker.state.fetch_sessions import NO_SESSION, NONE, WantedPartition, wanted_by_key
from redbroker.engine.log.log import Read, ReadResult
from redbroker.errors import ErrorCode
from redbroker.wire import schema
from redbroker.wire.frame import PEEK, peek

if TYPE_CHECKING:
    from redbroker.broker.request_context import Broker
    from redbroker.broker.session import Session
    from redbroker.engine.cluster.topic import Topic
    from redbroker.engine.log.following import Follower

__all__ = ["FETCH", "RepeatedFetch", "repeated_fetch"]

PARTITIONS_MAX = 32
"""A connection that remembers a request for more needs much memory: 600 bytes for each."""
FRAME_BYTES_MAX = 10_000
"""A connection remembers no larger request: a rack or a client id can have megabytes."""
OFFSET_AT, OFFSET_END = 8, 16
"""Where a partition has its offset, after its number and its leader epoch."""
MARKED = 0x1122334455667700


class Wanted(NamedTuple):
    """A partition of a request, and how it is read from offset 0."""

    partition: WantedPartition
    read: Read


class Layout(NamedTuple):
    """The bytes of a request: `head` after the correlation id, then partitions of `size` bytes, and `tail`."""

    head: bytes
    size: int
    tail: bytes


class Following:
    """A `Repetition` of a Fetch request. It waits for new records as long as it has a `follower`."""

    __slots__ = ("_asked", "_began_s", "_broker", "_done", "_fetch", "_frame", "follower")
    requests, pipelined = 1, False

    def __init__(self, broker: Broker, fetch: RepeatedFetch, frame: Any, asked: list[Wanted]) -> None:
        self._broker, self._fetch, self._frame, self._asked = broker, fetch, frame, asked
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

    def respond(self, result: list[ReadResult] | None) -> list[Any] | tuple[Request, Any]:
        """Return the segments of the response; or the request with the rest of its time, and its frame."""
        seconds, (_, _, correlation_id) = perf_counter() - self._began_s, peek(self._frame)
        if result is not None and (segments := self._fetch.response(correlation_id, self._asked, result)) is not None:
            self._broker.metrics.api(FETCH.name).done(ErrorCode.NONE, seconds)
            return segments
        request = read_request(self._frame)
        request.body.max_wait_ms = max(0, request.body.max_wait_ms - int(seconds * 1000))
        return request, self._frame

    def cancel(self) -> bool:
        """End the wait without a response."""
        assert self.follower is not None
        self.follower.cancel()
        self._broker.following.discard(self.follower)
        self.follower = None
        return True


class RepeatedFetch:
    """A request of a consumer. It is used again for others like it."""

    __slots__ = ("_acl_version", "_broker", "_layout", "_nbytes", "_request", "_topic", "_wanted")

    def __init__(
        self, broker: Broker, request: Request, topic: Topic, wanted: dict[bytes, Wanted], layout: Layout
    ) -> None:
        """`wanted`: the partitions by their bytes without the offset."""
        self._broker, self._request, self._topic = broker, request, topic
        self._wanted, self._layout = wanted, layout
        self._acl_version = broker.authorizer.version
        self._nbytes = PEEK.size + len(layout.head) + layout.size * len(wanted) + len(layout.tail)

    def asked(self, frame: Any) -> list[Wanted]:
        """The partitions of a request like this one, with its offsets; nothing if it is different."""
        head, size, tail = self._layout
        at = PEEK.size + len(head)
        end = self._nbytes - len(tail)
        if len(frame) != self._nbytes or frame[PEEK.size : at] != head or frame[end:] != tail:
            return []
        if peek(frame)[:2] != (FETCH.key, self._request.version):
            return []
        asked = []
        for begin in range(at, end, size):
            each = frame[begin : begin + size]
            wanted = self._wanted.get(bytes(each[:OFFSET_AT] + each[OFFSET_END:]))
            if wanted is None:
                return []
            offset = int.from_bytes(each[OFFSET_AT:OFFSET_END], "big", signed=True)
            partition, read = wanted
            asked.append(Wanted(partition, Read(read.topic, read.partition, offset, *read[3:])))
        return asked

    @property
    def valid(self) -> bool:
        """Whether the topic and the ACLs are still the same."""
        broker, topic = self._broker, self._topic
        return broker.authorizer.version == self._acl_version and broker.engine.topics.get(topic.name) is topic

    def follow(self, frame: Any) -> Following | None:
        """Wait for the records that a request like this one asks for. None: read it in full. See `Log.follow`."""
        broker, body, asked = self._broker, self._request.body, self.asked(frame)
        if not asked or not self.valid or broker.quotas.active:
            return None
        settings = broker.settings
        timeout_s = min(body.max_wait_ms, settings.fetch_wait_ms_max) / 1000
        min_bytes = min(body.min_bytes, body.max_bytes, settings.fetch_bytes_max)
        waiting = Following(broker, self, frame, asked)
        waiting.follower = broker.engine.log.follow([each.read for each in asked], min_bytes, timeout_s, waiting.end)
        return None if waiting.follower is None else waiting

    def response(self, correlation_id: int, asked: list[Wanted], results: list[ReadResult]) -> list[Any] | None:
        """Return the segments of the response, or None if the request must be read in full now."""
        broker, request = self._broker, self._request
        if (
            sum([each.nbytes for each in results]) > min(request.body.max_bytes, broker.settings.fetch_bytes_max)
            or broker.authorizer.version != self._acl_version
            or broker.quotas.active
        ):
            return None
        sent = []
        for (wanted, _), result in zip(asked, results, strict=True):
            if result.nbytes:
                count_read(broker, self._topic, result)
            sent.append((wanted, partition_result(wanted, result, request.body)))
        request.correlation_id = correlation_id
        return encode(request, Response(responses=by_topic(sent)))


def repeated_fetch(broker: Broker, request: Request, frame: Any, session: Session) -> RepeatedFetch | None:
    """Return what later requests may repeat of one that has its response, or None."""
    body, version = request.body, request.version
    if (
        request.api is not FETCH
        or len(frame) > FRAME_BYTES_MAX
        or version < EPOCHS_SINCE  # the offset is at another place
        or (body.session_id, body.session_epoch) != (NO_SESSION, NONE)
        or min(body.max_wait_ms, body.min_bytes) <= 0  # it does not wait
        or broker.audit.allowed
        or len(body.topics) != 1
        or not 0 < len(body.topics[0].partitions) <= PARTITIONS_MAX
    ):
        return None
    [wanted_topic] = body.topics
    topics = broker.engine.topics
    topic = topics.get(wanted_topic.topic) if wanted_topic.topic else topics.by_id(wanted_topic.topic_id)
    if topic is None or not broker.authorizer.allows(session, READ_TOPIC, topic.name):
        return None
    found = layout_of(request, frame)
    if found is None:
        return None
    layout, blocks = found
    wanted = {}
    for block, each in zip(blocks, wanted_by_key(body, version >= IDS_SINCE).values(), strict=False):
        if not 0 <= each.partition < topic.partitions or each.last_fetched_epoch >= 0:
            return None
        limits = max(1, each.max_bytes), each.current_leader_epoch, body.isolation_level == READ_COMMITTED
        wanted[block] = Wanted(each, Read(topic, each.partition, 0, *limits, recent=True))
    if len(wanted) != len(blocks):  # a partition occurs twice
        return None
    return RepeatedFetch(broker, request, topic, wanted, layout)


def layout_of(request: Request, frame: Any) -> tuple[Layout, list[bytes]] | None:
    """Return the layout of a request for one topic, and the bytes of its partitions without their offsets.

    For this, the request is encoded with marks instead of offsets. None: the client encodes it in another way.
    """
    partitions = request.body.topics[0].partitions
    offsets = [each.fetch_offset for each in partitions]
    for number, each in enumerate(partitions):
        each.fetch_offset = MARKED + number
    segments: list[Any] = []
    schema.encoder(FETCH.request, request.version, request.codec.flexible)(request.body, segments.append)
    body = b"".join(segments)
    first, start = body.find(MARKED.to_bytes(8, "big")) - OFFSET_AT, len(frame) - len(body)
    size = OFFSET_END if len(partitions) == 1 else body.find((MARKED + 1).to_bytes(8, "big")) - OFFSET_AT - first
    for number, offset in enumerate(offsets):
        at = first + number * size + OFFSET_AT
        body = body[:at] + offset.to_bytes(8, "big", signed=True) + body[at + 8 :]
    if start < PEEK.size or first < 0 or size < OFFSET_END or body != frame[start:]:
        return None
    end = first + size * len(partitions)
    blocks = [body[at : at + size] for at in range(first, end, size)]
    layout = Layout(bytes(frame[PEEK.size : start + first]), size, body[end:])
    return layout, [each[:OFFSET_AT] + each[OFFSET_END:] for each in blocks]
