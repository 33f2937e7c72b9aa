"""Fetch sessions (KIP-227): a client sends all its partitions once. Later requests and responses contain only changes.

    session_id  session_epoch   meaning
    any         -1              fetch without a session; an existing one is closed
    any          0              full fetch, which begins a new session; an existing one is closed
    s > 0        n > 0          incremental fetch; n must be the session's next epoch (1, 2, … 2^31-1, 1, …)

The fetch handler calls `context = sessions.open(request, version)` and reads `context.partitions`. It then sends the
results that `context.filter(results)` returns, with `context.session_id` and `context.error`.

A session of v13 or later contains topic ids instead of names. If a topic is deleted and created again, the old id is
UNKNOWN_TOPIC_ID. Sessions are only in the memory of one worker. If a client moves to another worker, it receives
FETCH_SESSION_ID_NOT_FOUND once and begins a new session.
"""

import random
import time
from collections import OrderedDict
from collections.abc import Callable, Iterator, Sequence
from typing import Any
from uuid import UUID

from redbroker.base.errors import ErrorCode

NO_SESSION = 0
# Kafka's session epochs with a special meaning:
FULL_FETCH_EPOCH = 0
SESSIONLESS_EPOCH = -1
EPOCH_MAX = 2**31 - 1
TOPIC_IDS_SINCE = 13
NO_ID = UUID(int=0)
NOT_SENT = -1  # never equal to an offset, so that the next result is sent

Key = tuple[UUID | str, int]
Results = Sequence[tuple["FetchedPartition", Any]]


class FetchedPartition:
    """One partition that a client fetches. From v13 on, `topic` is empty; before, `topic_id` is zero.

    The `sent_…` offsets are those that the client has last received in its session.
    """

    __slots__ = (
        "current_leader_epoch",
        "fetch_offset",
        "last_fetched_epoch",
        "max_bytes",
        "partition",
        "sent_high_watermark",
        "sent_last_stable",
        "sent_log_start",
        "topic",
        "topic_id",
    )

    def __init__(self, topic: str, topic_id: UUID, requested: Any) -> None:
        """Copy the fields of `requested`, a partition of a decoded Fetch request."""
        self.topic = topic
        self.topic_id = topic_id
        self.partition: int = requested.partition
        self.sent_high_watermark = NOT_SENT
        self.sent_last_stable = NOT_SENT
        self.sent_log_start = NOT_SENT
        self.fetch_offset: int = requested.fetch_offset
        self.max_bytes: int = requested.partition_max_bytes
        self.current_leader_epoch: int = requested.current_leader_epoch
        self.last_fetched_epoch: int = requested.last_fetched_epoch

    def has_sent_offsets(self, result: Any) -> bool:
        """Return True if the last result that the client received in its session had the same offsets as this one."""
        return bool(
            result.high_watermark == self.sent_high_watermark
            and result.last_stable_offset == self.sent_last_stable
            and result.log_start_offset == self.sent_log_start
        )

    def remember_sent(self, result: Any) -> bool:
        """Store the offsets of a result as sent to the client. Return True if the result has anything new for it.

        An incremental fetch leaves out partitions with nothing new. After an error, the stored high watermark is
        `NOT_SENT`, so that the next result counts as new, too.
        """
        changed = bool(
            result.records
            or result.error_code
            or not self.has_sent_offsets(result)
            or result.preferred_read_replica >= 0
            or result.diverging_epoch.epoch >= 0
        )
        self.sent_high_watermark = NOT_SENT if result.error_code else result.high_watermark
        self.sent_last_stable = result.last_stable_offset
        self.sent_log_start = result.log_start_offset
        return changed


class FetchSession:
    """The partitions that one client fetches. Partitions that had records move to the end of the order.

    Other users than the `owner` cannot use the session, even if they guess its id.
    """

    __slots__ = ("epoch", "id", "owner", "partitions", "used_s", "uses_topic_ids")

    def __init__(
        self, id: int, owner: str, partitions: dict[Key, FetchedPartition], uses_topic_ids: bool, now_s: float
    ) -> None:
        self.id = id
        self.owner = owner
        self.epoch = 1
        self.partitions = partitions
        self.uses_topic_ids = uses_topic_ids
        self.used_s = now_s


class FetchContext:
    """Says which partitions one Fetch request reads, and which results its response contains.

    This base class is for requests without a fetch session, and for errors. `partitions` are in the order in which to
    read them. In subclasses, `filter` may still change `error` and `session_id`.
    """

    __slots__ = ("error", "partitions", "session_id")

    def __init__(self, partitions: list[FetchedPartition], error: ErrorCode = ErrorCode.NONE) -> None:
        self.error = error
        self.partitions = partitions
        self.session_id = NO_SESSION

    def filter(self, results: Results) -> Results:
        """Return the results that the response must contain. Without a fetch session, these are all of them."""
        return results


class FullContext(FetchContext):
    """The context of a full fetch, which lists all partitions. Its `filter` creates the session."""

    __slots__ = ("_owner", "_sessions", "_uses_topic_ids")

    def __init__(
        self, sessions: FetchSessions, owner: str, partitions: list[FetchedPartition], uses_topic_ids: bool
    ) -> None:
        super().__init__(partitions)
        self._owner = owner
        self._sessions = sessions
        self._uses_topic_ids = uses_topic_ids

    def filter(self, results: Results) -> Results:
        """Create the session, and return all results. Set `session_id` to its id, or to 0 if there are too many."""
        for partition, result in results:
            partition.remember_sent(result)
        self.session_id = self._sessions.create(self.partitions, self._uses_topic_ids, self._owner)
        return results


class IncrementalContext(FetchContext):
    """The context of a fetch that continues a session. It reads all partitions of that session."""

    __slots__ = ("_epoch", "_session", "_sessions")

    def __init__(self, sessions: FetchSessions, session: FetchSession) -> None:
        super().__init__(list(session.partitions.values()))
        self.session_id = session.id
        self._sessions = sessions
        self._session = session
        self._epoch = session.epoch

    def filter(self, results: Results) -> Results:
        """Return only the results that are new to the client, and remember them in the session.

        If a later request has changed the session meanwhile, set `error` and return nothing.
        """
        session = self._session
        if session.epoch != self._epoch:
            self.error = ErrorCode.INVALID_FETCH_SESSION_EPOCH
            return []
        new_results = []
        for partition, result in results:
            if not partition.remember_sent(result):
                continue
            new_results.append((partition, result))
            if result.records:  # read it last next time, so that a busy partition does not block the others
                key = make_key(partition.topic, partition.topic_id, partition.partition, session.uses_topic_ids)
                if session.partitions.pop(key, None) is not None:
                    session.partitions[key] = partition
        return new_results


class FetchSessions:
    """All fetch sessions of one worker: at most `sessions_max`, with at most `partitions_max` partitions together.

    If the cache is full, a new session replaces the least recently used one, but only if that was not used for
    `evict_after_s`, as in Kafka. Otherwise clients would replace each other's sessions forever. A client without a
    session sends all its partitions each time.
    """

    def __init__(
        self,
        sessions_max: int,
        *,
        partitions_max: int = 500_000,
        evict_after_s: float = 120.0,
        clock: Callable[[], float] = time.monotonic,
        rng: random.Random | None = None,
    ) -> None:
        self.sessions_max = sessions_max
        self.partitions_max = partitions_max
        self.evict_after_s = evict_after_s
        self.partitions = 0
        self._clock = clock
        self._random = rng or random.Random()
        self._sessions: OrderedDict[int, FetchSession] = OrderedDict()  # least recently used first

    def __len__(self) -> int:
        return len(self._sessions)

    def open(self, request: Any, version: int, owner: str = "") -> FetchContext:
        """Return the context for a decoded Fetch request of the principal `owner`, and update its session.

        A full fetch, or one without a session, closes the client's earlier session. An incremental one advances it.
        This does not raise: an error is in the context.
        """
        uses_topic_ids = version >= TOPIC_IDS_SINCE
        session = self._sessions.get(request.session_id)
        if session is not None and session.owner != owner:
            session = None
        if request.session_epoch in (FULL_FETCH_EPOCH, SESSIONLESS_EPOCH):
            if session is not None:
                self._close(session)
            requested = list(read_partitions(request, uses_topic_ids).values())
            if request.session_epoch == SESSIONLESS_EPOCH or not self.sessions_max:
                return FetchContext(requested)
            return FullContext(self, owner, requested, uses_topic_ids)
        if session is None:
            return FetchContext([], ErrorCode.FETCH_SESSION_ID_NOT_FOUND)
        if session.epoch != request.session_epoch:
            return FetchContext([], ErrorCode.INVALID_FETCH_SESSION_EPOCH)
        if session.uses_topic_ids != uses_topic_ids:
            return FetchContext([], ErrorCode.FETCH_SESSION_TOPIC_ID_ERROR)
        return self._advance(session, request)

    def create(self, partitions: Sequence[FetchedPartition], uses_topic_ids: bool, owner: str = "") -> int:
        """Create a session and return its id, or 0 if there are no partitions or too many sessions."""
        if not partitions or not self._make_room(len(partitions)):
            return NO_SESSION
        session_id = NO_SESSION
        while session_id == NO_SESSION or session_id in self._sessions:
            session_id = self._random.randint(1, EPOCH_MAX)
        partitions_by_key = {
            make_key(partition.topic, partition.topic_id, partition.partition, uses_topic_ids): partition
            for partition in partitions
        }
        self._sessions[session_id] = FetchSession(session_id, owner, partitions_by_key, uses_topic_ids, self._clock())
        self.partitions += len(partitions_by_key)
        return session_id

    def _advance(self, session: FetchSession, request: Any) -> FetchContext:
        """Apply the changes of an incremental request to its session, advance its epoch, and return the context.

        Close the session instead if it has no partitions left, or if all sessions together now have too many.
        """
        previous_count = len(session.partitions)
        for key, requested in read_partitions(request, session.uses_topic_ids).items():
            existing = session.partitions.setdefault(key, requested)
            if existing is not requested:  # the session already had this partition, and keeps what was sent for it
                existing.fetch_offset = requested.fetch_offset
                existing.max_bytes = requested.max_bytes
                existing.current_leader_epoch = requested.current_leader_epoch
                existing.last_fetched_epoch = requested.last_fetched_epoch
        for key in read_forgotten_keys(request, session.uses_topic_ids):
            session.partitions.pop(key, None)
        self.partitions += len(session.partitions) - previous_count
        if not session.partitions:
            self._close(session)
            return FetchContext([])
        if self.partitions > self.partitions_max:
            self._close(session)
            return FetchContext([], ErrorCode.FETCH_SESSION_ID_NOT_FOUND)
        session.epoch = session.epoch + 1 if session.epoch < EPOCH_MAX else 1
        session.used_s = self._clock()
        self._sessions.move_to_end(session.id)
        return IncrementalContext(self, session)

    def _make_room(self, partition_count: int) -> bool:
        """Return True if there is room for one more session with so many partitions. Close unused sessions for it."""
        if partition_count > self.partitions_max or not self.sessions_max:
            return False
        while len(self._sessions) >= self.sessions_max or self.partitions + partition_count > self.partitions_max:
            oldest = next(iter(self._sessions.values()))
            if self._clock() - oldest.used_s < self.evict_after_s:
                return False
            self._close(oldest)
        return True

    def _close(self, session: FetchSession) -> None:
        del self._sessions[session.id]
        session.epoch = NO_SESSION  # no valid epoch, so `filter` fails for a request that is still running
        self.partitions -= len(session.partitions)


def make_key(topic: str, topic_id: UUID, partition: int, uses_topic_ids: bool) -> Key:
    """Return the key of a partition in its session."""
    return (topic_id if uses_topic_ids else topic), partition


def read_partitions(request: Any, uses_topic_ids: bool) -> dict[Key, FetchedPartition]:
    """Return the partitions of a Fetch request by their keys. If one occurs twice, the last one is used."""
    partitions: dict[Key, FetchedPartition] = {}
    for topic in request.topics:
        name = "" if uses_topic_ids else topic.topic
        topic_id = topic.topic_id if uses_topic_ids else NO_ID
        for requested in topic.partitions:
            key = make_key(name, topic_id, requested.partition, uses_topic_ids)
            partitions[key] = FetchedPartition(name, topic_id, requested)
    return partitions


def read_forgotten_keys(request: Any, uses_topic_ids: bool) -> Iterator[Key]:
    """Yield the keys of the partitions that a Fetch request removes from its session."""
    for topic in request.forgotten_topics_data:
        for partition in topic.partitions:
            yield make_key(topic.topic, topic.topic_id, partition, uses_topic_ids)
