"""Produce requests that repeat an earlier one of their connection, with other batches for the same topic.

    request    size | key, version | correlation id | client id, acks, topic | count | partition, size, batch | · · ·
                      as before                        as before
    response   size | correlation id | topic | count | partition, no error, offsets | · · · | the rest
                                       as before                                              as before

A small batch costs mostly what surrounds it. So one request is read in full, and leaves a `RepeatedProduce`. If the
next ones have the same bytes before their partitions, `wire/_repeated.c` reads all of them in one call, and the batches
of each partition are appended together.

Everything else goes to the normal handler, `api/produce.py`: several topics, transactions, invalid batches, quotas, and
topics that change a batch.
"""

from collections.abc import Callable, Iterator
from struct import Struct
from time import perf_counter, time
from typing import TYPE_CHECKING, Any

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.broker.api.produce import API as PRODUCE
from redbroker.broker.api.produce import (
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
from redbroker.security.permissions import Permission
from redbroker.wire.frame import REQUEST_START, read_request_header
from redbroker.wire.record_set import INT64_MAX
from redbroker.wire.records import Buffer, crc32c, read_header
from redbroker.wire.repeated import compiled
from redbroker.wire.schema import get_encoder

if TYPE_CHECKING:
    from redbroker.broker.request_context import Broker
    from redbroker.broker.session import Session
    from redbroker.engine.log.appends import Appended
    from redbroker.engine.metadata.topic import Topic

__all__ = ["PRODUCE", "RepeatedProduce", "learn_produce"]

HEADER_BYTES_MAX = 1_000
"""A connection remembers no request with a larger header: headers can have megabytes."""
LOG_START_SINCE = 5
ALL_CODECS = (1 << (ZSTD + 1)) - 1
"""One bit for each compression codec."""
RESULT = Struct(">ihqqq")  # partition, error code, base offset, log append time (none), log start offset
RESPONSE_HEAD_BYTES = 8
PLACEHOLDER_RESULT = (0x11223344, ErrorCode.NONE, 0x1122334455667788, -1, 0x1122334455667789)
"""Values for `RESULT` that occur nowhere else in a response, so that their position in it can be found."""
COUNT_BYTES = 4
"""The size of the length of an array. In a flexible version, that of a short array has one byte."""
TRAILING_TAG_BYTES = 2
"""In a flexible version, the topic and the request each end with an empty list of tagged fields."""


class Repeats:
    """Produce requests that differ from an earlier one only in their correlation id, partitions and batches.

    They are appended together and without a task. The class implements `Repetition`, the interface of this fast path.
    Each of `requests` is a correlation id, followed by the partition of each batch. `batches` are by partition.
    """

    __slots__ = (
        "_began_s",
        "_produce",
        "batch_count",
        "batches",
        "nbytes",
        "record_count",
        "request_count",
        "requests",
    )
    pipelined = True

    def __init__(
        self,
        produce: RepeatedProduce,
        requests: list[tuple[int, ...]],
        batches: dict[int, list[Buffer]],
        batch_count: int,
        record_count: int,
        nbytes: int,
    ) -> None:
        self._produce = produce
        self._began_s = perf_counter()
        self.requests = requests
        self.request_count = len(requests)
        self.batches = batches
        self.batch_count = batch_count
        self.record_count = record_count
        self.nbytes = nbytes

    def begin(self, done: Callable[[dict[int, PendingBatches]], object]) -> None:
        """Submit the batches to the log. When all have their results, call `done` with them, by partition."""
        produce = self._produce
        groups: dict[int, PendingBatches] = {}
        open_count = len(self.batches)

        def finish_partition(_: PendingBatches) -> None:
            nonlocal open_count
            open_count -= 1
            if not open_count:
                finished = groups.copy()
                groups.clear()  # each group refers to this function, and a cycle would keep the batches in memory
                done(finished)

        for partition, batches in self.batches.items():
            group = PendingBatches(batches, finish_partition)
            groups[partition] = group
            produce.log.submit_repeated(
                produce.topic, partition, group, acks=produce.acks, timeout_ms=produce.timeout_ms
            )

    def respond(self, result: dict[int, PendingBatches]) -> list[Any]:
        """Return the segments of all responses."""
        return self._produce.encode_responses(self, result, perf_counter() - self._began_s)

    def cancel(self) -> bool:
        """Do nothing and return False, because an append runs to its end."""
        return False


class RepeatedProduce:
    """A learned Produce request for one topic: the pattern of its bytes, and of those of its response.

    `read_repeats` recognises the next requests that differ only in correlation id, partitions and batches, and
    `encode_responses` answers them. `repeated_bytes` are the bytes between the correlation id and the partitions.
    """

    __slots__ = (
        "_acl_version",
        "_broker",
        "_pattern",
        "_request",
        "_response_pattern",
        "_topic_data",
        "_written",
        "acks",
        "log",
        "repeated_bytes",
        "timeout_ms",
        "topic",
    )

    def __init__(self, broker: Broker, request: Request, topic: Topic, header: bytes, written: dict[str, int]) -> None:
        """Build the patterns for later requests and their responses from a decoded request, which loses its partitions.

        `header` is the beginning of its frame, up to the body. `written` has the records of the connection's client
        by topic, to which the repeated requests add theirs.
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
        self._topic_data.partition_data = []  # their batches would keep the whole frame in memory
        self.repeated_bytes = header[REQUEST_START.size :] + _encode_body_before_partitions(request)

        # A bit mask, with one bit for each compression codec that the topic stores unchanged.
        allowed_codecs = ALL_CODECS if topic.codec is None else 1 << topic.codec
        if request.version < ZSTD_SINCE:
            allowed_codecs &= ~(1 << ZSTD)
        api_key_and_version = header[:4]
        # What `read_repeated` checks in each request. It is a plain tuple, because C reads it (wire/_repeated.pyi).
        self._pattern = (
            api_key_and_version,
            self.repeated_bytes,
            request.codec.flexible,
            topic.partitions,
            topic.compacted,
            allowed_codecs,
            topic.max_message_bytes,
            TRANSACTIONAL_FROM,
            crc32c,
        )
        self._response_pattern = self._build_response_pattern()

    def _build_response_pattern(self) -> tuple[bytes, bytes, bytes, bool]:
        """Return the bytes that all successful responses have around their results, as `encode_responses` needs them.

        They are what remains of a response with two placeholders as its results.
        """
        placeholder = PartitionResult(*PLACEHOLDER_RESULT)
        response = b"".join(self._encode_response([placeholder, placeholder]))
        before, between, after = response[RESPONSE_HEAD_BYTES:].rsplit(RESULT.pack(*PLACEHOLDER_RESULT), 2)
        flexible = self._request.codec.flexible
        count_bytes = 1 if flexible else COUNT_BYTES
        return before[:-count_bytes], between, after.removeprefix(between), flexible

    def read_repeats(self, frames: list[Any]) -> Repeats | None:
        """Return the leading `frames` that differ from this request only in correlation id, partitions and batches.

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
        requests, batches, batch_count, record_count, nbytes = compiled.read_repeated(
            frames, self._pattern, now_ms, newest_ms
        )
        return Repeats(self, requests, batches, batch_count, record_count, nbytes) if requests else None

    def encode_responses(self, repeats: Repeats, groups: dict[int, PendingBatches], seconds: float) -> list[Any]:
        """Return the segments of all responses, and count the requests, which took `seconds`, in the metrics."""
        stored: dict[int, tuple[Iterator[int], int]] = {}
        for partition, group in groups.items():
            if not group.offsets:  # it has them only if all its batches were simply stored
                return self._encode_mixed_responses(repeats, groups, seconds)
            stored[partition] = (iter(group.offsets), group.log_start_offset)
        metrics = self._broker.metrics
        name = self.topic.name
        metrics.get_topic_stats(name).count_appended(repeats.record_count, repeats.nbytes, repeats.batch_count)
        self._written[name] += repeats.record_count
        metrics.get_request_stats(PRODUCE.name).count_requests(ErrorCode.NONE, seconds, repeats.request_count)
        return [compiled.encode_responses(self._response_pattern, repeats.requests, stored)]

    def _encode_mixed_responses(self, repeats: Repeats, groups: dict[int, PendingBatches], seconds: float) -> list[Any]:
        """Encode and count the responses one by one, because a batch is a duplicate, has failed, or was sent again."""
        request_stats = self._broker.metrics.get_request_stats(PRODUCE.name)
        outcomes = {partition: zip(group.batches, group.results(), strict=True) for partition, group in groups.items()}
        segments: list[Any] = []
        for correlation_id, *partitions in repeats.requests:
            results = []
            first_error_code = ErrorCode.NONE
            for partition in partitions:
                batch, outcome = next(outcomes[partition])
                self._count_if_new(batch, outcome)
                result = self._build_result(partition, outcome)
                results.append(result)
                first_error_code = first_error_code or result.error_code
            request_stats.count_requests(first_error_code, seconds)
            self._request.correlation_id = correlation_id
            segments += self._encode_response(results)
        return segments

    def _count_if_new(self, batch: Buffer, outcome: Appended | KafkaError) -> None:
        """Count a batch for the metrics and the map, unless it has failed or is a duplicate."""
        if isinstance(outcome, KafkaError) or outcome.duplicate:
            return
        record_count = read_header(batch).count
        self._broker.metrics.get_topic_stats(self.topic.name).count_appended(record_count, len(batch))
        self._written[self.topic.name] += record_count

    def _build_result(self, partition: int, outcome: Appended | KafkaError) -> Any:
        """Return the `PartitionResult` of one batch."""
        result = PartitionResult(partition)
        if isinstance(outcome, KafkaError):
            uses_topic_id = not self._topic_data.name
            set_error(result, translate_outdated_topic(outcome, self._broker.engine.topics, uses_topic_id))
        else:
            result.base_offset = outcome.base_offset
            result.log_start_offset = outcome.log_start_offset
        return result

    def _encode_response(self, results: list[Any]) -> list[Any]:
        """Return the segments of a response to the learned request with these `PartitionResult`s."""
        topic_result = TopicResult(self._topic_data.name, self._topic_data.topic_id, results)
        return encode_response(self._request, Response([topic_result])) or []


def learn_produce(
    broker: Broker, request: Request, session: Session, written: dict[str, int]
) -> RepeatedProduce | None:
    """Return a pattern that recognises later requests like this answered Produce request, or None if it is unfit.

    Requests that match the pattern are appended without being decoded. That works only for a single topic that stores
    batches unchanged, with acks of 1 or -1, and without a transaction.

    Matching requests get no permission check of their own, so the permission is checked here. The handler's check is
    not enough: it may have rejected the request, or the ACLs may have changed since then.
    """
    body = request.body
    if (
        compiled is None  # the C extension is not available
        or request.api is not PRODUCE
        or request.version < LOG_START_SINCE
        or body.acks not in (1, -1)
        or body.transactional_id is not None
    ):
        return None
    if len(body.topic_data) != 1 or not body.topic_data[0].partition_data:
        return None
    [topic_data] = body.topic_data
    records = topic_data.partition_data[0].records
    topics = broker.engine.topics
    topic = topics.get(topic_data.name) if topic_data.name else topics.by_id(topic_data.topic_id)
    if records is None or topic is None or topic.log_append_time or topic.mirror_source or broker.audit.logs_allowed:
        return None
    frame = records.obj  # `records` is a memoryview of a part of the frame
    _, header_bytes = read_request_header(frame, request.codec.flexible)
    if header_bytes > HEADER_BYTES_MAX or not broker.authorizer.allows(session, Permission.WRITE_TOPIC, topic.name):
        return None
    return RepeatedProduce(broker, request, topic, bytes(frame[:header_bytes]), written)


def _encode_body_before_partitions(request: Request) -> bytes:
    """Return the body of a Produce request for one topic without partitions, up to the number of its partitions."""
    flexible = request.codec.flexible
    segments: list[Any] = []
    get_encoder(PRODUCE.request, request.version, flexible)(request.body, segments.append)
    rest_bytes = 1 + TRAILING_TAG_BYTES if flexible else COUNT_BYTES
    return b"".join(segments)[:-rest_bytes]
