"""Produce requests that repeat an earlier one of their connection, with another batch.

    request    size | key, version | correlation id | client id, acks, topic, partition | size | batch | tags
                      as before                        as before                                         as before
    response   size | correlation id | topic, partition, no error | base offset | -1 | log start offset | the rest
                                       as before                                                          as before

A producer that sends single records costs mostly what surrounds them. So one request is read in full, and leaves a
`RepeatedProduce`. If the next ones have the same bytes around their batches, `wire/_repeated.c` reads all of them in
one call, and their batches are appended together.

Everything else goes to the normal handler, `api/produce.py`: other partitions, transactions, errors, quotas, and topics
that change a batch.
"""

from __future__ import annotations

import math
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
    set_error,
)
from redbroker.broker.dispatch import Request, encode_response
from redbroker.broker.requests.topic_lookup import translate_outdated_topic
from redbroker.engine.log.appends import PendingBatches
from redbroker.engine.metadata.producer_ids import TRANSACTIONAL_FROM
from redbroker.wire.frame import REQUEST_START
from redbroker.wire.record_set import INT64_MAX
from redbroker.wire.records import Buffer, crc32c, read_header
from redbroker.wire.repeated import compiled

if TYPE_CHECKING:
    from redbroker.broker.request_context import Broker
    from redbroker.broker.session import Session
    from redbroker.engine.log.appends import Appended
    from redbroker.engine.metadata.topic import Topic

__all__ = ["PRODUCE", "RepeatedProduce", "learn_produce"]

HEADER_BYTES_MAX = 1_000
"""A connection remembers no request with more bytes before its batch: headers can have megabytes."""
LOG_START_SINCE = 5
ALL_CODECS = (1 << (ZSTD + 1)) - 1
"""One bit for each compression codec."""
OFFSETS = Struct(">qqq")  # base offset, log append time (none), log start offset
RESPONSE_HEAD_BYTES = 8
PLACEHOLDER_OFFSETS = (0x1122334455667788, -1, 0x1122334455667789)
"""Values for `OFFSETS` that occur nowhere else in a response, so that their position in it can be found."""
TRAILING_TAG_BYTES = 3
"""In a flexible version, the partition, the topic and the request each end with an empty list of tagged fields."""


class Repeats:
    """Produce requests that differ from an earlier one only in their batch and correlation id.

    They are appended together and without a task. The class implements `Repetition`, the interface of this fast path.
    """

    __slots__ = ("_began_s", "_produce", "batches", "correlation_ids", "record_count", "request_count")
    pipelined = True

    def __init__(
        self, produce: RepeatedProduce, batches: list[Buffer], correlation_ids: list[int], record_count: int
    ) -> None:
        self._produce = produce
        self._began_s = perf_counter()
        self.request_count = len(batches)
        self.batches = batches
        self.correlation_ids = correlation_ids
        self.record_count = record_count

    def begin(self, done: Callable[[PendingBatches], object]) -> None:
        """Submit the batches to the log, which calls `done` with the results."""
        produce = self._produce
        produce.log.submit_repeated(
            produce.topic,
            produce.partition,
            PendingBatches(self.batches, done),
            acks=produce.acks,
            timeout_ms=produce.timeout_ms,
        )

    def respond(self, result: PendingBatches) -> list[Any]:
        """Return the segments of all responses."""
        return self._produce.encode_responses(self, result, perf_counter() - self._began_s)

    def cancel(self) -> bool:
        """Do nothing and return False, because an append runs to its end."""
        return False


class RepeatedProduce:
    """A learned Produce request for one batch: the pattern of its bytes, and of those of its response.

    `read_repeats` recognises the next requests that differ only in batch and correlation id, and `encode_responses`
    answers them. `repeated_bytes` are the bytes between the correlation id and the size of the batch.
    """

    __slots__ = (
        "_acl_version",
        "_broker",
        "_bytes_after_offsets",
        "_bytes_before_offsets",
        "_pattern",
        "_request",
        "_topic_data",
        "_written",
        "acks",
        "log",
        "partition",
        "repeated_bytes",
        "timeout_ms",
        "topic",
    )

    def __init__(
        self, broker: Broker, request: Request, topic: Topic, frame: bytes, size_position: int, written: dict[str, int]
    ) -> None:
        """Build the patterns for later requests and their responses from a decoded request and its `frame`.

        `size_position` is where the size field of the batch begins in the frame. `written` is that of the connection.
        """
        self._written = written
        self.topic = topic
        self.log = broker.engine.log
        self.acks = request.body.acks
        self.timeout_ms = max(0, request.body.timeout_ms)
        self._broker = broker
        self._request = request
        self._acl_version = broker.authorizer.version
        [self._topic_data] = request.body.topic_data
        [partition_data] = self._topic_data.partition_data
        partition_data.records = None  # this view would keep the whole frame in memory
        self.partition = partition_data.index
        self.repeated_bytes = bytes(frame[REQUEST_START.size : size_position])

        # A bit mask, with one bit for each compression codec that the topic stores unchanged.
        allowed_codecs = ALL_CODECS if topic.codec is None else 1 << topic.codec
        if request.version < ZSTD_SINCE:
            allowed_codecs &= ~(1 << ZSTD)
        api_key_and_version = bytes(frame[:4])
        # What `read_repeated` checks in each request. It is a plain tuple, because C reads it (wire/_repeated.pyi).
        self._pattern = (
            api_key_and_version,
            self.repeated_bytes,
            request.codec.flexible,
            topic.compacted,
            allowed_codecs,
            topic.max_message_bytes,
            TRANSACTIONAL_FROM,
            crc32c,
        )

        # Encode one response with placeholders as its offsets, and split it there. Later responses are these two parts
        # with their real offsets in between.
        [response] = self._encode_result(PartitionResult(self.partition, ErrorCode.NONE, *PLACEHOLDER_OFFSETS)) or [b""]
        body = response[RESPONSE_HEAD_BYTES:]
        self._bytes_before_offsets, _, self._bytes_after_offsets = body.partition(OFFSETS.pack(*PLACEHOLDER_OFFSETS))

    def read_repeats(self, frames: list[Any]) -> Repeats | None:
        """Return the leading `frames` that differ from this request only in their batch and correlation id.

        Return None if the first frame needs the normal Produce handler: if it differs in more, if the ACLs or the topic
        have changed since this request, or if memory, quotas or timestamps must be checked.
        """
        broker = self._broker
        topic = self.topic
        now_ms = int(time() * 1000)
        if (
            broker.authorizer.version != self._acl_version
            or broker.engine.topics.get(topic.name) is not topic
            or broker.engine.pressure.is_memory_short
            or broker.quotas.active
            or topic.timestamp_before_max_ms < now_ms  # the topic limits how old a timestamp may be
        ):
            return None
        newest_ms = min(now_ms + topic.timestamp_after_max_ms, INT64_MAX)
        batches, correlation_ids, record_count = compiled.read_repeated(frames, self._pattern, now_ms, newest_ms)
        return Repeats(self, batches, correlation_ids, record_count) if batches else None

    def encode_responses(self, repeats: Repeats, stored: PendingBatches, seconds: float) -> list[Any]:
        """Return the segments of all responses, and count the requests, which took `seconds`, in the metrics."""
        metrics = self._broker.metrics
        request_stats = metrics.get_request_stats(PRODUCE.name)
        offsets = stored.offsets
        if offsets:  # all batches were appended, so the responses differ only in their correlation ids and offsets
            nbytes = sum(map(len, repeats.batches))
            metrics.get_topic_stats(self.topic.name).count_appended(repeats.record_count, nbytes, repeats.request_count)
            self._written[self.topic.name] += repeats.record_count
            request_stats.count_requests(ErrorCode.NONE, seconds, repeats.request_count)
            responses = compiled.encode_responses(
                self._bytes_before_offsets,
                self._bytes_after_offsets,
                repeats.correlation_ids,
                offsets,
                stored.log_start_offset,
            )
            return [responses]
        segments: list[Any] = []
        for correlation_id, batch, outcome in zip(
            repeats.correlation_ids, repeats.batches, stored.results(), strict=True
        ):
            segments += self._encode_one_response(correlation_id, outcome)
            if isinstance(outcome, KafkaError):
                request_stats.count_requests(outcome.code, seconds)
            else:
                request_stats.count_requests(ErrorCode.NONE, seconds)
                if not outcome.duplicate:
                    record_count = read_header(batch).count
                    metrics.get_topic_stats(self.topic.name).count_appended(record_count, len(batch))
                    self._written[self.topic.name] += record_count
        return segments

    def _encode_one_response(self, correlation_id: int, outcome: Appended | KafkaError) -> list[Any]:
        """Return the segments of the response to one request, with the general encoder, which also handles errors."""
        result = PartitionResult(self.partition)
        if isinstance(outcome, KafkaError):
            uses_topic_id = not self._topic_data.name
            set_error(result, translate_outdated_topic(outcome, self._broker.engine.topics, uses_topic_id))
        else:
            result.base_offset = outcome.base_offset
            result.log_start_offset = outcome.log_start_offset
        self._request.correlation_id = correlation_id
        return self._encode_result(result) or []

    def _encode_result(self, result: Any) -> list[Any] | None:
        """Return the segments of a response to the learned request with this `PartitionResult`."""
        topic_result = TopicResult(self._topic_data.name, self._topic_data.topic_id, [result])
        return encode_response(self._request, Response([topic_result]))


def learn_produce(
    broker: Broker, request: Request, session: Session, written: dict[str, int]
) -> RepeatedProduce | None:
    """Return a pattern that recognises later requests like this answered Produce request, or None if it is unfit.

    Requests that match the pattern are appended without being decoded. That works only for a single partition, with
    acks other than 0, without a transaction, and for a topic that stores batches unchanged.

    Matching requests get no permission check of their own, so the permission is checked here. The handler's check is
    not enough: it may have rejected the request, or the ACLs may have changed since then.
    """
    body = request.body
    if (
        compiled is None  # the C extension is not available
        or request.api is not PRODUCE
        or request.version < LOG_START_SINCE
        or body.acks == 0
        or body.transactional_id is not None
    ):
        return None
    if len(body.topic_data) != 1 or len(body.topic_data[0].partition_data) != 1:
        return None
    [topic_data] = body.topic_data
    [partition_data] = topic_data.partition_data
    records = partition_data.records
    topics = broker.engine.topics
    topic = topics.get(topic_data.name) if topic_data.name else topics.by_id(topic_data.topic_id)
    if (
        records is None
        or topic is None
        or topic.log_append_time
        or topic.mirror_source
        or broker.audit.logs_allowed
        or not 0 <= partition_data.index < topic.partitions
    ):
        return None
    frame = records.obj  # `records` is a memoryview of a part of the frame
    size_position = _find_size_position(len(frame), len(records), flexible=request.codec.flexible)
    if size_position > HEADER_BYTES_MAX or not broker.authorizer.allows(session, WRITE_TOPIC, topic.name):
        return None
    return RepeatedProduce(broker, request, topic, frame, size_position, written)


def _find_size_position(frame_bytes: int, batch_bytes: int, *, flexible: bool) -> int:
    """Return where the size of the only batch begins in the frame of a Produce request, counted back from its end."""
    if not flexible:
        return frame_bytes - batch_bytes - 4  # the size is an int32
    size_bytes = math.ceil((batch_bytes + 1).bit_length() / 7)  # a varint of the size plus 1, with 7 bits per byte
    return frame_bytes - TRAILING_TAG_BYTES - batch_bytes - size_bytes
