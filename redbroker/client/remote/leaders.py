"""Sends a request about partitions to their leaders, and returns the result of each partition."""

import asyncio
import math
import time
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

from redbroker.base.errors import ErrorCode, KafkaError, value_or_raise
from redbroker.client.remote.outage import OutageLog
from redbroker.client.remote.remedies import Remedy, choose_remedy
from redbroker.security.permissions import Permission

if TYPE_CHECKING:
    from redbroker.client.remote.brokers import Brokers
    from redbroker.client.remote.target import Address
    from redbroker.client.remote.topics import RemoteTopics
    from redbroker.engine.metadata.topic import Topic

    Part = tuple[Topic, int, Mapping[str, Any]]
    """A partition, and its other fields in the request."""

LEADER_ERRORS = frozenset(
    {
        ErrorCode.LEADER_NOT_AVAILABLE,
        ErrorCode.NOT_LEADER_OR_FOLLOWER,
        ErrorCode.NETWORK_EXCEPTION,
        ErrorCode.OFFSET_NOT_AVAILABLE,
    }
)
"""Errors that end when the partition has a leader again."""
DEFAULT_MESSAGES = {
    ErrorCode.CORRUPT_MESSAGE: "the records are damaged or lost. The log of the broker has the reason and the fix.",
    ErrorCode.KAFKA_STORAGE_ERROR: "the storage of the broker has failed. Its log has the reason.",
    ErrorCode.NOT_LEADER_OR_FOLLOWER: "the broker stops, cannot reach its storage, or is not the leader.",
}
"""Messages for these error codes. Most APIs have no error messages."""
WORKING_S = 2.0
"""For this long after a served request, the cluster counts as working."""
FAILING_S = 15.0
"""For this long after a failed request, the cluster counts as failing. A worker waits less long for Redis."""


class PartitionApi(NamedTuple):
    """The field names of an API whose requests list topics, each with its partitions.

    `permission` is needed on each topic, `name` is the field with the topic's name, and `has_ids` adds the field
    `topic_id`. Each pair has the name of a field in the request, and in the response: for the list of `topics`, their
    lists of `partitions`, and the `number` of a partition.
    """

    api: str
    permission: Permission
    name: str = "name"
    has_ids: bool = False
    topics: tuple[str, str] = ("topics", "topics")
    partitions: tuple[str, str] = ("partitions", "partitions")
    number: tuple[str, str] = ("partition_index", "partition_index")

    def build_fields(self, parts: Sequence[Part]) -> dict[str, Any]:
        """Return the field of a request that lists these partitions, grouped by topic."""
        topics_field, _ = self.topics
        partitions_field, _ = self.partitions
        index_field, _ = self.number
        topic_entries: dict[bytes, dict[str, Any]] = {}
        for topic, partition, fields in parts:
            if topic.hex not in topic_entries:
                topic_entries[topic.hex] = {self.name: topic.name, partitions_field: []}
                if self.has_ids:
                    topic_entries[topic.hex]["topic_id"] = topic.id
            topic_entries[topic.hex][partitions_field].append({index_field: partition, **fields})
        return {topics_field: list(topic_entries.values())}

    def parse_results(
        self, brokers: Brokers, parts: Sequence[Part], response: Any, *needed: tuple[Permission, str]
    ) -> list[Any]:
        """Return the struct in the response, or a KafkaError, for each of `parts`, in their order.

        A partition that the response omits counts as throttled. `needed` has the permissions that the request needs
        besides the one on the topic: an error names a missing one.
        """
        structs = self._index_response(response)
        results = []
        for topic, partition, _ in parts:
            struct = structs.get((topic.id.int, partition)) or structs.get((topic.name, partition))
            result: Any
            if struct is None:
                result = KafkaError(ErrorCode.THROTTLING_QUOTA_EXCEEDED, "A quota of this client is used up.")
            elif struct.error_code in DEFAULT_MESSAGES and not getattr(struct, "error_message", None):
                result = KafkaError(
                    ErrorCode(struct.error_code), f"{topic.name}:{partition}: {DEFAULT_MESSAGES[struct.error_code]}"
                )
            elif struct.error_code:
                result = brokers.find_error(struct, (self.permission, topic.name), *needed)
            else:
                result = struct
            results.append(result)
        return results

    def _index_response(self, response: Any) -> dict[tuple[str | int, int], Any]:
        """Return the result of each partition in a response, by (topic, partition index).

        The topic in that key is its name. If the response has no names, it is the topic id as an integer.
        """
        _, topics_field = self.topics
        _, partitions_field = self.partitions
        _, index_field = self.number
        structs = {}
        for topic in getattr(response, topics_field):
            for struct in getattr(topic, partitions_field):
                name_or_id = getattr(topic, self.name) or topic.topic_id.int
                structs[name_or_id, getattr(struct, index_field)] = struct
        return structs


class Leaders:
    """Sends requests to the leaders of partitions.

    After an error, the metadata of the topics is read again, because the partition may have another leader now.
    """

    def __init__(self, brokers: Brokers, topics: RemoteTopics) -> None:
        self.brokers = brokers
        self.topics = topics
        self._worked_s = -math.inf  # when a leader has served a request last
        self._failed_s = -math.inf  # when one could not
        self._outage = OutageLog("No leader has served a request")

    @property
    def is_working(self) -> bool:
        """Whether a leader has served a request just now."""
        return time.monotonic() - self._worked_s < WORKING_S

    @property
    def is_failing(self) -> bool:
        """Whether the last request, within `FAILING_S`, has failed because a leader or its storage was down."""
        return self._failed_s > max(self._worked_s, time.monotonic() - FAILING_S)

    async def ask(self, partition_api: PartitionApi, parts: Sequence[Part], **fields: Any) -> list[Any]:
        """Send one request to the leader of each partition in `parts`, to all leaders concurrently.

        Each part is a topic, a partition, and the request fields for that partition. Returns the result in the
        response, or a KafkaError, for each part, in order.
        """
        parts_by_leader: dict[Address | KafkaError, dict[tuple[bytes, int], Part]] = {}
        for part in parts:
            topic, partition, _ = part
            leader = self.topics.get_leader(topic, partition)
            parts_by_leader.setdefault(leader, {})[topic.hex, partition] = part
        requests = [
            self.ask_leader(leader, partition_api, list(leader_parts.values()), **fields)
            for leader, leader_parts in parts_by_leader.items()
        ]
        responses = await asyncio.gather(*requests)
        results_by_partition: dict[tuple[bytes, int], Any] = {}
        for leader_parts, (results, _) in zip(parts_by_leader.values(), responses, strict=True):
            results_by_partition.update(zip(leader_parts, results, strict=True))
        return [results_by_partition[topic.hex, partition] for topic, partition, _ in parts]

    async def ask_leader(
        self,
        leader: Address | KafkaError,
        partition_api: PartitionApi,
        parts: Sequence[Part],
        *needed: tuple[Permission, str],
        **fields: Any,
    ) -> tuple[list[Any], float]:
        """Send one request to one leader.

        Return the struct or the error of each part, and the throttle time in seconds. If the whole request fails, or
        `leader` is an error, each part gets that error. `needed` has the permissions that the request needs besides the
        one on the topic.
        """
        try:
            response = await self.brokers.ask(
                partition_api.api, to=value_or_raise(leader), **partition_api.build_fields(parts), **fields
            )
            if hasattr(response, "error_code"):
                self.brokers.check(response)
            results = partition_api.parse_results(self.brokers, parts, response, *needed)
            throttle_s = response.throttle_time_ms / 1000
        except KafkaError as error:
            results = [error] * len(parts)
            throttle_s = 0
        self._track_errors(results)
        return results, throttle_s

    def _track_errors(self, results: list[Any]) -> None:
        """Note whether a leader has served its request. After any error but throttling, have the topics read again."""
        errors = {result.code: result for result in results if isinstance(result, KafkaError)}
        if errors.keys() - {ErrorCode.THROTTLING_QUOTA_EXCEEDED}:
            self.topics.changed()
        if any(choose_remedy(error) is Remedy.LOOK_UP for error in errors.values()):
            self.brokers.note_wrong_broker()  # if this lasts, another broker is asked for the metadata
        if leader_error_codes := errors.keys() & LEADER_ERRORS:
            self._failed_s = time.monotonic()  # the health check reads both times: `is_failing` and `is_working`
            self._outage.note(errors[leader_error_codes.pop()])
        else:
            self._worked_s = time.monotonic()
            self._outage.end()
        if self.brokers.uses_one_broker and ErrorCode.NOT_LEADER_OR_FOLLOWER in errors:
            self.brokers.avoid()  # this worker may be shutting down, so use the next one
