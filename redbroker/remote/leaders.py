"""Sends a request about partitions to their leaders, and returns the result of each partition."""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

from redbroker.base.errors import ErrorCode, KafkaError, raised
from redbroker.remote.outage import Outage
from redbroker.security.permissions import Permission

if TYPE_CHECKING:
    from redbroker.engine.metadata.topic import Topic
    from redbroker.remote.brokers import Brokers
    from redbroker.remote.target import Address
    from redbroker.remote.topics import RemoteTopics

    Part = tuple[Topic, int, Mapping[str, Any]]
    """A partition, and its other fields in the request."""

MOVED = frozenset(
    {
        ErrorCode.LEADER_NOT_AVAILABLE,
        ErrorCode.NOT_LEADER_OR_FOLLOWER,
        ErrorCode.NETWORK_EXCEPTION,
        ErrorCode.OFFSET_NOT_AVAILABLE,
    }
)
"""Errors that end when the partition has a leader again."""
EXPLAINED = {
    ErrorCode.CORRUPT_MESSAGE: "the records are damaged or lost. The log of the broker has the reason and the fix.",
    ErrorCode.KAFKA_STORAGE_ERROR: "the storage of the broker has failed. Its log has the reason.",
    ErrorCode.NOT_LEADER_OR_FOLLOWER: "the broker stops, cannot reach its storage, or is not the leader.",
}
"""Most APIs have no error messages."""
WORKING_S = 2.0
FAILING_S = 15.0
"""Longer than a worker waits for Redis."""


class Shape(NamedTuple):
    """An API with partitions in topics. Each pair has the name of a field in the request, and in the response."""

    api: str
    permission: Permission
    name: str = "name"
    has_ids: bool = False
    topics: tuple[str, str] = ("topics", "topics")
    partitions: tuple[str, str] = ("partitions", "partitions")
    number: tuple[str, str] = ("partition_index", "partition_index")

    def fields(self, parts: Sequence[Part]) -> dict[str, Any]:
        """The partitions in a request."""
        topics: dict[bytes, dict[str, Any]] = {}
        for topic, number, fields in parts:
            if topic.hex not in topics:
                topics[topic.hex] = {self.name: topic.name, self.partitions[0]: []}
                topics[topic.hex] |= {"topic_id": topic.id} if self.has_ids else {}
            topics[topic.hex][self.partitions[0]].append({self.number[0]: number, **fields})
        return {self.topics[0]: list(topics.values())}

    def results(
        self, brokers: Brokers, parts: Sequence[Part], response: Any, *needed: tuple[Permission, str]
    ) -> list[Any]:
        """The struct or the error of each partition in a response. `needed`: permissions besides that on the topic."""
        found = {
            (getattr(topic, self.name) or topic.topic_id.int, getattr(each, self.number[1])): each
            for topic in getattr(response, self.topics[1])
            for each in getattr(topic, self.partitions[1])
        }
        results = []
        for topic, number, _ in parts:
            each = found.get((topic.id.int, number)) or found.get((topic.name, number))
            if each is None:
                each = KafkaError(ErrorCode.THROTTLING_QUOTA_EXCEEDED, "A quota of this client is used up.")
            elif each.error_code in EXPLAINED and not getattr(each, "error_message", None):
                each = KafkaError(ErrorCode(each.error_code), f"{topic.name}:{number}: {EXPLAINED[each.error_code]}")
            elif each.error_code:
                each = brokers.error(each, (self.permission, topic.name), *needed)
            results.append(each)
        return results


class Leaders:
    """After an error that another leader may not have, the topics are read again."""

    def __init__(self, brokers: Brokers, topics: RemoteTopics) -> None:
        self.brokers = brokers
        self.topics = topics
        # when a leader has served a request last, and when one could not
        self._worked_s = -math.inf
        self._failed_s = -math.inf
        self._outage = Outage("No leader has served a request")

    @property
    def is_working(self) -> bool:
        """Whether a leader has served a request just now."""
        return time.monotonic() - self._worked_s < WORKING_S

    @property
    def is_failing(self) -> bool:
        """Whether the leader of the last request was unreachable, or could not reach its storage."""
        return self._failed_s > max(self._worked_s, time.monotonic() - FAILING_S)

    async def ask(self, shape: Shape, parts: Sequence[Part], **fields: Any) -> list[Any]:
        """Ask all leaders at once. Returns the struct or the error of each partition."""
        by_leader: dict[Address | KafkaError, dict[tuple[bytes, int], Part]] = {}
        for part in parts:
            by_leader.setdefault(self.topics.leader(*part[:2]), {})[part[0].hex, part[1]] = part
        replies = await asyncio.gather(
            *(self.ask_one(leader, shape, list(some.values()), **fields) for leader, some in by_leader.items())
        )
        found: dict[tuple[bytes, int], Any] = {}
        for some, (results, _) in zip(by_leader.values(), replies, strict=True):
            found |= dict(zip(some, results, strict=True))
        return [found[topic.hex, number] for topic, number, _ in parts]

    async def ask_one(
        self,
        leader: Address | KafkaError,
        shape: Shape,
        parts: Sequence[Part],
        *needed: tuple[Permission, str],
        **fields: Any,
    ) -> tuple[list[Any], float]:
        """The same for one leader. Also returns for how many seconds it throttles this client."""
        try:
            response = await self.brokers.ask(shape.api, to=raised(leader), **shape.fields(parts), **fields)
            if hasattr(response, "error_code"):
                self.brokers.check(response)
            results = shape.results(self.brokers, parts, response, *needed)
            throttle_s = response.throttle_time_ms / 1000
        except KafkaError as error:
            results = [error] * len(parts)
            throttle_s = 0
        errors = {each.code: each for each in results if isinstance(each, KafkaError)}
        if errors.keys() - {ErrorCode.THROTTLING_QUOTA_EXCEEDED}:
            self.topics.changed()
        if moved := errors.keys() & MOVED:
            self._failed_s = time.monotonic()
            self._outage.note(errors[moved.pop()])
        else:
            self._worked_s = time.monotonic()
            self._outage.end()
        if self.brokers.only_one and ErrorCode.NOT_LEADER_OR_FOLLOWER in errors:
            self.brokers.avoid()  # it may stop
        return results, throttle_s
