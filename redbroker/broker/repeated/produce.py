"""Produce requests that repeat an earlier one of their connection, with another batch.

    request    size | key, version | correlation id | client id, acks, topic, partition | size | batch | tags
                      as before                        as before                                         as before
    response   size | correlation id | topic, partition, no error | base offset | -1 | log start offset | the rest
                                       as before                                                          as before

A producer that sends single records costs mostly what surrounds them. So one request is read in full, and leaves a
`RepeatedProduce`. If the next ones have the same bytes around their batches, `wire/_repeated.c` reads all of them in
one call, and their batches are appended together.

Everything else goes the long way, through `api/produce.py`: other partitions, transactions, errors, quotas, and topics
that change a batch.
"""

from __future__ import annotations

from collections.abc import Callable
from struct import Struct
from time import perf_counter, time
from typing import TYPE_CHECKING, Any

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.broker.api.produce import API as PRODUCE
from redbroker.broker.api.produce import (
    WRITE_TOPIC,
    ZSTD,
    ZSTD_SINCE,
    PartitionResult,
    Response,
    TopicResult,
    fail,
)
from redbroker.broker.dispatch import Request, encode
from redbroker.broker.requests.topic_lookup import outdated
from redbroker.engine.log.appends import PendingBatches
from redbroker.engine.metadata.producer_ids import TRANSACTIONAL_FROM
from redbroker.wire.frame import PEEK
from redbroker.wire.record_set import INT64_MAX
from redbroker.wire.records import Buffer, crc32c, read_header
from redbroker.wire.repeated import compiled

if TYPE_CHECKING:
    from redbroker.broker.request_context import Broker
    from redbroker.broker.session import Session
    from redbroker.engine.log.appends import Appended
    from redbroker.engine.metadata.topic import Topic

__all__ = ["PRODUCE", "RepeatedProduce", "repeated_produce"]

AROUND_BYTES_MAX = 1_000
"""A connection remembers no longer requests: their headers can have megabytes."""
LOG_START_SINCE = 5
ALL_CODECS = (1 << ZSTD + 1) - 1
OFFSETS = Struct(">qqq")  # base offset, log append time (none), log start offset
RESPONSE_HEAD_BYTES = 8
MARKED = (0x1122334455667788, -1, 0x1122334455667789)


class Repeats:
    """A `Repetition` of a Produce request: the batches and correlation ids, and the number of all records."""

    __slots__ = ("_began_s", "_produce", "batches", "correlation_ids", "records", "requests")
    pipelined = True

    def __init__(
        self, produce: RepeatedProduce, batches: list[Buffer], correlation_ids: list[int], records: int
    ) -> None:
        self._produce = produce
        self._began_s = perf_counter()
        self.requests = len(batches)
        self.batches = batches
        self.correlation_ids = correlation_ids
        self.records = records

    def begin(self, done: Callable[[PendingBatches], object]) -> None:
        """Append the batches."""
        produce = self._produce
        produce.log.submit_again(
            produce.topic,
            produce.partition,
            PendingBatches(self.batches, done),
            acks=produce.acks,
            timeout_ms=produce.timeout_ms,
        )

    def respond(self, result: PendingBatches) -> list[Any]:
        """Return the segments of all responses."""
        return self._produce.response(self, result, perf_counter() - self._began_s)

    def cancel(self) -> bool:
        """An append runs to its end."""
        return False


class RepeatedProduce:
    """A request for one batch. It is used again for others like it.

    `read` returns the next requests if they are like it, and `response` their responses. `around` are the repeated
    bytes.
    """

    __slots__ = (
        "_acl_version",
        "_after",
        "_before",
        "_broker",
        "_data",
        "_repeat",
        "_request",
        "acks",
        "around",
        "log",
        "partition",
        "timeout_ms",
        "topic",
    )

    def __init__(self, broker: Broker, request: Request, topic: Topic, frame: bytes, start: int) -> None:
        """`start`: the position of the batch's size in the frame."""
        self.topic = topic
        self.log = broker.engine.log
        self.acks = request.body.acks
        self.timeout_ms = max(0, request.body.timeout_ms)
        self._broker = broker
        self._request = request
        self._acl_version = broker.authorizer.version
        [self._data] = request.body.topic_data
        [part] = self._data.partition_data
        part.records = None  # the frame is not needed any more
        self.partition = part.index
        self.around = bytes(frame[PEEK.size : start])
        codecs = ALL_CODECS if topic.codec is None else 1 << topic.codec
        if request.version < ZSTD_SINCE:
            codecs &= ~(1 << ZSTD)
        self._repeat = (
            bytes(frame[:4]),
            self.around,
            request.codec.flexible,
            topic.compacted,
            codecs,
            topic.max_message_bytes,
            TRANSACTIONAL_FROM,
            crc32c,
        )
        result = PartitionResult(self.partition, 0, *MARKED)
        [response] = encode(request, Response([TopicResult(self._data.name, self._data.topic_id, [result])])) or [b""]
        self._before, _, self._after = response[RESPONSE_HEAD_BYTES:].partition(OFFSETS.pack(*MARKED))

    def read(self, frames: list[Any]) -> Repeats | None:
        """Return the first requests, as many as are like this one. None: read the first one in full."""
        if not frames[0].startswith(self.around, PEEK.size):
            return None
        broker = self._broker
        topic = self.topic
        now_ms = int(time() * 1000)
        if (
            broker.authorizer.version != self._acl_version
            or broker.engine.topics.get(topic.name) is not topic
            or broker.engine.pressure.active
            or broker.quotas.active
            or topic.timestamp_before_max_ms < now_ms
        ):
            return None
        newest_ms = min(now_ms + topic.timestamp_after_max_ms, INT64_MAX)
        found = compiled.read_repeated(frames, self._repeat, now_ms, newest_ms)
        return Repeats(self, *found) if found[0] else None

    def response(self, repeats: Repeats, stored: PendingBatches, seconds: float) -> list[Any]:
        """Return the segments of all responses, and count the requests in the metrics."""
        metrics = self._broker.metrics
        ids = repeats.correlation_ids
        offsets = stored.offsets
        if offsets:
            metrics.topic(self.topic.name).appended(repeats.records, sum(map(len, repeats.batches)), repeats.requests)
            metrics.api(PRODUCE.name).done(ErrorCode.NONE, seconds, repeats.requests)
            return [compiled.encode_responses(self._before, self._after, ids, offsets, stored.log_start_offset)]
        segments: list[Any] = []
        for correlation_id, batch, result in zip(ids, repeats.batches, stored.results(), strict=True):
            segments += self._one_response(correlation_id, result)
            metrics.api(PRODUCE.name).done(result.code if isinstance(result, KafkaError) else ErrorCode.NONE, seconds)
            if not isinstance(result, KafkaError) and not result.duplicate:
                metrics.topic(self.topic.name).appended(read_header(batch).count, len(batch))
        return segments

    def _one_response(self, correlation_id: int, outcome: Appended | KafkaError) -> list[Any]:
        result = PartitionResult(self.partition)
        if isinstance(outcome, KafkaError):
            fail(result, outdated(outcome, self._broker.engine.topics, not self._data.name))
        else:
            result.base_offset = outcome.base_offset
            result.log_start_offset = outcome.log_start_offset
        self._request.correlation_id = correlation_id
        return encode(self._request, Response([TopicResult(self._data.name, self._data.topic_id, [result])])) or []


def repeated_produce(broker: Broker, request: Request, session: Session) -> RepeatedProduce | None:
    """Return what later requests may repeat of one that has its response, or None.

    Its permissions are checked again: the request may have been rejected, or the ACLs may have changed since it began.
    """
    body = request.body
    if (
        compiled is None
        or request.api is not PRODUCE
        or request.version < LOG_START_SINCE
        or body.acks == 0
        or body.transactional_id is not None
    ):
        return None
    if len(body.topic_data) != 1 or len(body.topic_data[0].partition_data) != 1:
        return None
    [data] = body.topic_data
    [part] = data.partition_data
    records = part.records
    topics = broker.engine.topics
    topic = topics.get(data.name) if data.name else topics.by_id(data.topic_id)
    if (
        records is None
        or topic is None
        or topic.log_append_time
        or topic.mirror_source
        or broker.audit.allowed
        or not 0 <= part.index < topic.partitions
    ):
        return None
    frame = records.obj
    flexible = request.codec.flexible
    size_bytes = max(1, -(-(len(records) + 1).bit_length() // 7)) if flexible else 4
    start = len(frame) - (3 if flexible else 0) - len(records) - size_bytes
    if start > AROUND_BYTES_MAX or not broker.authorizer.allows(session, WRITE_TOPIC, topic.name):
        return None
    return RepeatedProduce(broker, request, topic, frame, start)
