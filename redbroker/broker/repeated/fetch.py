"""Fetch requests of consumers that have read everything. They wait without a task (`engine/log/following.py`).

Such a consumer costs mostly the requests with which it waits. It does not matter how many topics it reads, or whether
it has a session.

Everything else goes to the normal handler, `api/fetch.py`: consumers that are behind, quotas, errors, and records that
only Redis has. A request can change to it at any time before its response. Its session has then already advanced, so
the handler receives it as `Request.fetch_context`.
"""

from collections.abc import Callable, Iterable
from struct import Struct
from time import perf_counter
from typing import TYPE_CHECKING, Any

from redbroker.base.errors import ErrorCode
from redbroker.broker.api.fetch import API as FETCH
from redbroker.broker.api.fetch import (
    IDS_SINCE,
    READ_COMMITTED,
    build_partition_result,
    build_read,
    build_response,
    count_read,
)
from redbroker.broker.dispatch import Request, encode_response
from redbroker.broker.state.fetch_sessions import SESSIONLESS_EPOCH, FetchedPartition
from redbroker.engine.log.log import Read, ReadResult
from redbroker.security.permissions import Permission
from redbroker.wire.primitives import to_uvarint

if TYPE_CHECKING:
    from redbroker.broker.request_context import Broker
    from redbroker.broker.session import Session
    from redbroker.engine.log.following import Follower
    from redbroker.engine.metadata.topic import Topic

__all__ = ["FETCH", "try_follow"]

HEAD_WITHOUT_ERROR = bytes(10)  # throttle time, error code, session id
PARTITION_HEAD = Struct(">ihqqqBi")
"""Number, error code, offsets, aborted transactions (null or none), preferred replica."""
NO_TAGS = b"\0"
NO_RECORDS = b"\1\0"  # records of length 0, then no tags
NO_PREFERRED_REPLICA = -1


class Following:
    """A Fetch request of a consumer that has read everything. It waits for new records without a task.

    It implements `Repetition`, the interface of this fast path. `follower` is the log's object for the wait, and is
    None when the wait has ended.
    """

    __slots__ = ("_acl_version", "_began_s", "_broker", "_on_done", "_reads", "_request", "follower")
    request_count = 1
    pipelined = False

    def __init__(self, broker: Broker, request: Request, reads: list[Read]) -> None:
        self._broker = broker
        self._request = request
        self._reads = reads
        self._acl_version = broker.authorizer.version
        self._began_s = perf_counter()
        self.follower: Follower | None = None

    def begin(self, done: Callable[[list[ReadResult] | None], object]) -> None:
        """Remember `done`, which `end` calls with the results when the wait for records is over.

        Also register the wait with the broker, so that a worker that stops can end it early.
        """
        assert self.follower is not None
        self._broker.followers.add(self.follower)
        self._on_done = done

    def end(self, results: list[ReadResult] | None) -> None:
        """End the wait for records, and pass the results to the callback that `begin` has stored.

        `results` is None if the normal Fetch handler must read the records instead. The log's `Follower` calls this,
        but never before the next iteration of the event loop. So `begin` has been called by then.
        """
        self._broker.followers.discard(self.follower)
        self.follower = None
        on_done = self._on_done
        del self._on_done  # it refers to this object: the cycle would keep the connection until a garbage collection
        on_done(results)

    def respond(self, result: list[ReadResult] | None) -> list[Any] | None:
        """Return the segments of the response with the result of each partition, and count it in the metrics.

        Return None if the normal handler must answer instead: if `result` is None, because the wait has delivered
        none, or if it may not be sent. The time that the request has waited is then subtracted from `max_wait_ms`.
        """
        broker = self._broker
        request = self._request
        waited_s = perf_counter() - self._began_s
        body = request.body
        fetch_context = request.fetch_context
        if result is None or not self._may_send(result):
            wait_ms = min(body.max_wait_ms, broker.settings.fetch_wait_ms_max)
            body.max_wait_ms = max(0, wait_ms - int(waited_s * 1000))
            return None
        for read, read_result in zip(self._reads, result, strict=True):
            if read_result.nbytes:
                count_read(broker, read.topic, read_result)
        broker.metrics.get_request_stats(FETCH.name).count_requests(ErrorCode.NONE, waited_s)
        partitions_with_results = zip(fetch_context.partitions, result, strict=True)
        if body.session_epoch == SESSIONLESS_EPOCH and request.version >= IDS_SINCE:
            read_committed = body.isolation_level == READ_COMMITTED
            return encode_response(request, encode_sessionless_body(partitions_with_results, read_committed))
        changed_results = [
            (partition, build_partition_result(partition, read_result, body))
            for partition, read_result in partitions_with_results
            if read_result.nbytes or not partition.has_sent_offsets(read_result)
        ]
        return encode_response(request, build_response(fetch_context, changed_results))

    def _may_send(self, results: list[ReadResult]) -> bool:
        """Return True if the records fit into a response, no ACL has changed during the wait, and no quota is set."""
        broker = self._broker
        nbytes = sum([result.nbytes for result in results])
        free_bytes = broker.budget.bytes_max - broker.budget.unread_bytes
        return (
            nbytes <= min(self._request.body.max_bytes, broker.settings.fetch_bytes_max, free_bytes)
            and broker.authorizer.version == self._acl_version
            and not broker.quotas.active
        )

    def cancel(self) -> bool:
        """End the wait without a response, and return True. The callback of `begin` is not called."""
        assert self.follower is not None
        self.follower.cancel()
        self._broker.followers.discard(self.follower)
        self.follower = None
        del self._on_done  # as in `end`
        return True


def encode_sessionless_body(results: Iterable[tuple[FetchedPartition, ReadResult]], read_committed: bool) -> list[Any]:
    """Return the body of a Fetch response without a session, from v13 on, as segments.

    Such a response lists every requested partition, and most have no records. It is encoded by hand, because the
    general encoder would need several objects for each partition. As in all flexible versions, a length is written plus
    1, because 0 means null.
    """
    partitions_by_topic_id: dict[int, list[Any]] = {}
    for partition, result in results:
        partitions_by_topic_id.setdefault(partition.topic_id.int, []).append((partition.partition, result))
    aborted_transactions = 1 if read_committed else 0  # the encoded length: 1 is an empty list, 0 is null
    body = [HEAD_WITHOUT_ERROR + to_uvarint(len(partitions_by_topic_id) + 1)]
    for topic_id, partitions in partitions_by_topic_id.items():
        body.append(topic_id.to_bytes(16) + to_uvarint(len(partitions) + 1))
        for index, result in partitions:
            head = PARTITION_HEAD.pack(
                index,
                0,  # no error
                result.high_watermark,
                result.last_stable_offset,
                result.log_start_offset,
                aborted_transactions,
                NO_PREFERRED_REPLICA,
            )
            if result.nbytes:
                body.append(head + to_uvarint(result.nbytes + 1))
                body += [log_slice.batches for log_slice in result.slices]
                body.append(NO_TAGS)
            else:
                body.append(head + NO_RECORDS)
        body.append(NO_TAGS)  # of the topic
    body.append(NO_TAGS)  # of the response
    return body


def try_follow(broker: Broker, request: Request, client: Session) -> Following | None:
    """Begin to wait, without a task, for the records that a Fetch request asks for. Call `begin` on the result at once.

    Return None if the normal handler must serve the request. Its fetch session may have advanced by then, so the
    context of that is stored in `request.fetch_context`.
    """
    body = request.body
    settings = broker.settings
    min_bytes = min(body.min_bytes, body.max_bytes, settings.fetch_bytes_max)
    wait_ms = min(body.max_wait_ms, settings.fetch_wait_ms_max)
    if (  # the request does not want to wait, or needs something that only the normal handler does
        min_bytes <= 0
        or wait_ms <= 0
        or request.is_large
        or broker.audit.logs_allowed
        or broker.quotas.active
        or broker.draining.is_set()
    ):
        return None
    request.fetch_context = broker.fetch_sessions.open(body, request.version, client.principal)
    read_committed = body.isolation_level == READ_COMMITTED
    reads = _plan_reads(broker, client, request.fetch_context.partitions, read_committed)
    if not reads:  # None, or empty: after an error of the fetch session, there are no partitions
        return None
    following = Following(broker, request, reads)
    following.follower = broker.engine.log.follow(reads, min_bytes, wait_ms / 1000, following.end)
    return None if following.follower is None else following


def _plan_reads(
    broker: Broker, client: Session, partitions: Iterable[FetchedPartition], read_committed: bool
) -> list[Read] | None:
    """Return a read for each partition, or None if the normal Fetch handler must serve the request.

    That handler is needed if a partition is unknown, if the client may not read it, or if the client has sent a
    `last_fetched_epoch`, which must be checked against the log.
    """
    topics = broker.engine.topics
    reads: list[Read] = []
    topic: Topic | None = None
    previous_name_or_id = None
    for partition in partitions:
        name_or_id = partition.topic or partition.topic_id
        if name_or_id is not previous_name_or_id:  # neighbours of one topic share the look-up and the check
            previous_name_or_id = name_or_id
            topic = topics.get(partition.topic) if partition.topic else topics.by_id(partition.topic_id)
            if topic is None or not broker.authorizer.allows(client, Permission.READ_TOPIC, topic.name):
                return None
        if topic is None or not 0 <= partition.partition < topic.partitions or partition.last_fetched_epoch >= 0:
            return None
        reads.append(build_read(partition, topic, read_committed))
    return reads
