"""Locks jobs with ShareFetch and ShareAcknowledge (KIP-932), for brokers without LockJobs.

A session allows one request at a time, so a fetch that waits would hold up acknowledgements: the member polls. Kafka
cannot release a job for later, so the member keeps it locked during the backoff before its next attempt.
"""

import asyncio
import contextlib
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple
from uuid import UUID

from redbroker.base.background import TaskSet
from redbroker.base.backoff import Backoff
from redbroker.base.errors import ErrorCode, KafkaError, value_or_raise
from redbroker.client.remote.brokers import GROUP_KEY_TYPE, raise_if_error
from redbroker.engine.shares.reader import Delivery
from redbroker.engine.shares.shares import Acknowledgement, AcquiredRange, ShareLimits
from redbroker.engine.shares.spans import split_ranges
from redbroker.features.jobs.remote.reader import parse_job_batches
from redbroker.security.permissions import Permission

if TYPE_CHECKING:
    from redbroker.client.remote.brokers import Brokers
    from redbroker.client.remote.target import Address
    from redbroker.client.remote.topics import RemoteTopics
    from redbroker.engine.metadata.topic import Topic
    from redbroker.features.jobs.storage.store import Partitions

ACKNOWLEDGE_TYPES = {"accept": 1, "release": 2, "return": 2, "reject": 3, "renew": 4}
"""Kafka's codes for the types of acknowledgements."""
RECORD_LIMIT = 1
"""Kafka's code for the acquire mode that locks no more than `max_records`."""
EPOCH_MAX = 2**31 - 1
LoadConfigs = Callable[["Address"], Awaitable[Mapping[str, str]]]
POLL_S = 0.005
POLL_S_MAX = 0.25


@dataclass
class Session:
    """The share session (KIP-932) with one broker. When it ends, the broker releases the jobs that were locked in it.

    `epoch` is 0 while no session is open. `lock` lets one request use the session at a time.
    """

    epoch: int = 0
    partitions: set[tuple[UUID, int]] = field(default_factory=set)
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)


class PlainShare(NamedTuple):
    """A partition in which the member acknowledges jobs with ShareAcknowledge: a `Share`."""

    topic_partition: tuple[Topic, int]
    acknowledge: Callable[[str, ShareLimits, Sequence[Acknowledgement], int], Awaitable[list[int]]]


class PlainReader:
    """A `Reader` that uses only Kafka's APIs. `load_configs` returns the configs of the group that a broker knows."""

    new_first = False
    unread = 0
    oldest_ms = None

    def __init__(
        self, brokers: Brokers, topics: RemoteTopics, queue: str, member_id: str, load_configs: LoadConfigs
    ) -> None:
        self._brokers = brokers
        self._topics = topics
        self._queue = queue
        self._member_id = member_id
        self._sessions: dict[Address, Session] = defaultdict(Session)
        self._load_configs = load_configs
        self._backoff_tasks = TaskSet()
        self._poll_backoff = Backoff(POLL_S, POLL_S_MAX)

    def use(self, partitions: Iterable[tuple[Topic, int]]) -> None:
        """Poll quickly again, because the partitions have changed."""
        self._poll_backoff.failures = 0

    def share(self, topic: Topic, partition: int) -> Any:
        """Return the object with which the member acknowledges the jobs of a partition."""
        return PlainShare((topic, partition), partial(self._acknowledge, topic, partition))

    async def wait(self, partitions: Partitions, timeout_s: float) -> None:
        """Sleep until the next poll. The delay grows while there are no jobs."""
        self.unread = 0
        await self._poll_backoff.sleep()

    async def refresh_backlog(self, partitions: Partitions) -> None:
        """Set `unread` to the lag of the group. Kafka's lag also includes the jobs that are running."""
        offsets = await load_group_offsets(self._brokers, self._queue)
        self.unread = sum(max(0, partition.lag) for partition in offsets.values())

    async def close(self) -> None:
        """Stop holding jobs for their retries, and close the member's connections."""
        await self._backoff_tasks.stop()
        self._brokers.close_named_connections(self._member_id)

    async def read(self, partitions: Partitions, *, max_records: int, max_bytes: int) -> list[Delivery | KafkaError]:
        """Lock jobs in partitions of one topic, and return a delivery or an error for each partition.

        Their leaders are asked one after another, until one has jobs.
        """
        deliveries = dict[int, Delivery | KafkaError]()
        partitions_by_leader = defaultdict[Any, list[int]](list)  # without a leader, the key is a KafkaError
        for topic, partition in partitions:
            partitions_by_leader[self._topics.get_leader(topic, partition)].append(partition)
        for leader, led_partitions in partitions_by_leader.items():
            try:
                results = await self._fetch(value_or_raise(leader), topic, led_partitions, max_records, max_bytes)
                for result in results:
                    partition_error = self._find_error(result, topic)
                    deliveries[result.partition_index] = partition_error or await self._build_delivery(topic, result)
            except KafkaError as error:
                self._topics.changed()
                deliveries |= dict.fromkeys(led_partitions, error)
            if any(isinstance(delivery, Delivery) and delivery.ranges for delivery in deliveries.values()):
                self._poll_backoff.failures = 0
                break
        return [deliveries.get(partition, Delivery()) for _, partition in partitions]

    async def _fetch(
        self, leader: Address, topic: Topic, partitions: list[int], max_records: int, max_bytes: int
    ) -> list[Any]:
        """Send a ShareFetch for exactly these partitions, and return its results for them.

        Raises KafkaError if a session would begin before the leader knows the configs of the group.
        """
        session = self._sessions[leader]
        requested = {(topic.id, partition) for partition in partitions}
        is_new_session = session.epoch == 0
        # Without `share.auto.offset.reset`, a new group would begin at the end of the log.
        if is_new_session and "share.auto.offset.reset" not in await self._load_configs(leader):
            raise KafkaError(ErrorCode.INVALID_CONFIG, f"{leader} lacks the configs of the group, and would skip jobs.")
        async with session.lock:
            # An open session remembers its partitions, so the request must name those that it should forget.
            forgotten = session.partitions - requested if session.epoch else set()
            session.partitions = requested
            return await self._send_request(
                "share_fetch",
                leader,
                topic,
                [{"partition_index": partition} for partition in partitions],
                max_records=max_records,
                batch_size=max_records,
                max_bytes=max_bytes,
                min_bytes=1,
                share_acquire_mode=RECORD_LIMIT,
                forgotten_topics_data=[
                    {"topic_id": topic_id, "partitions": [partition]} for topic_id, partition in forgotten
                ],
            )

    async def _build_delivery(self, topic: Topic, result: Any) -> Delivery:
        """Return the locked jobs in the ShareFetch result of one partition.

        Kafka also locks offsets that have no job, such as the markers of transactions. These are accepted here at once.
        """
        batches = parse_job_batches(result.records)
        ranges = [
            AcquiredRange(locked.first_offset, locked.last_offset, locked.delivery_count, expired=False, owner=b"")
            for locked in result.acquired_records
        ]
        batch_spans = [(batch.base_offset, batch.next_offset) for batch in batches]
        job_ranges, gaps = split_ranges(sorted(ranges), batch_spans)
        accepts = [Acknowledgement("accept", gap.first_offset, gap.last_offset) for gap in gaps]
        with contextlib.suppress(KafkaError):
            await self._send_acknowledgements(topic, result.partition_index, accepts)
        return Delivery(batches, job_ranges)

    async def _acknowledge(
        self,
        topic: Topic,
        partition: int,
        member_id: str,
        limits: ShareLimits,
        acknowledgements: Sequence[Acknowledgement],
        leader_epoch: int = -1,
    ) -> list[int]:
        """Apply acknowledgements, and return the indexes of those with a job whose lock is lost.

        Kafka applies all acknowledgements of a request, or none. So if the request is rejected, each job is sent again
        in a request of its own, to find the lost ones.

        Kafka cannot release a job with a delay. So a background task keeps such jobs locked until the delay has passed.
        """
        lost_indexes = set[int]()
        applied = []
        if await self._send_acknowledgements(topic, partition, acknowledgements):
            applied = list(acknowledgements)
        else:
            for index, acknowledgement in enumerate(acknowledgements):
                for offset in range(acknowledgement.first_offset, acknowledgement.last_offset + 1):
                    single = acknowledgement._replace(first_offset=offset, last_offset=offset)
                    if await self._send_acknowledgements(topic, partition, [single]):
                        applied.append(single)
                    else:
                        lost_indexes.add(index)
        for acknowledgement in applied:
            if acknowledgement.delay_ms:
                self._backoff_tasks.start(self._hold_during_backoff(topic, partition, limits, acknowledgement))
        return sorted(lost_indexes)

    async def _hold_during_backoff(
        self, topic: Topic, partition: int, limits: ShareLimits, acknowledgement: Acknowledgement
    ) -> None:
        """Keep jobs locked for the next part of their retry delay, because Kafka cannot release them for later.

        This sleeps for at most a third of the lock time, and then acknowledges again with the rest of the delay. If
        some delay is left, that renews the lock and starts this method again. Otherwise it releases the jobs. After an
        error, the lock expires by itself.
        """
        step_ms = min(acknowledgement.delay_ms, limits.lock_ms // 3)
        await asyncio.sleep(step_ms / 1000)
        remainder = acknowledgement._replace(delay_ms=acknowledgement.delay_ms - step_ms)
        with contextlib.suppress(KafkaError):
            await self._acknowledge(topic, partition, self._member_id, limits, [remainder])

    async def _send_acknowledgements(
        self, topic: Topic, partition: int, acknowledgements: Sequence[Acknowledgement]
    ) -> bool:
        """Send one ShareAcknowledge. Return False if the member has lost one of the locks, or its session.

        An acknowledgement with a delay is sent as a renewal. Other errors are raised as KafkaError.
        """
        if not acknowledgements:
            return True
        batches = []
        has_renewal = False
        for acknowledgement in acknowledgements:
            type_name = "renew" if acknowledgement.delay_ms else acknowledgement.type
            has_renewal |= type_name == "renew"
            batches.append(
                {
                    "first_offset": acknowledgement.first_offset,
                    "last_offset": acknowledgement.last_offset,
                    "acknowledge_types": [ACKNOWLEDGE_TYPES[type_name]],
                }
            )
        leader = value_or_raise(self._topics.get_leader(topic, partition))
        session = self._sessions[leader]
        async with session.lock:
            if not session.epoch:
                return False
            partitions = [{"partition_index": partition, "acknowledgement_batches": batches}]
            [result] = await self._send_request(
                "share_acknowledge", leader, topic, partitions, is_renew_ack=has_renewal
            )
        error = self._find_error(result, topic)
        if error is not None and error.code is not ErrorCode.INVALID_RECORD_STATE:
            raise error
        return error is None

    async def _send_request(
        self, api: str, leader: Address, topic: Topic, partitions: list[Any], **fields: Any
    ) -> list[Any]:
        """Send the next request of the session with a leader, and return its results for the partitions of `topic`.

        The caller holds the lock of the session. After a KafkaError, the next fetch begins a new session.
        """
        session = self._sessions[leader]
        epoch = session.epoch
        session.epoch = session.epoch % EPOCH_MAX + 1  # it wraps to 1, because 0 would open a new session
        try:
            response = await self._brokers.ask(
                api,
                to=leader,
                connection_name=self._member_id,
                group_id=self._queue,
                member_id=self._member_id,
                share_session_epoch=epoch,
                topics=[{"topic_id": topic.id, "partitions": partitions}],
                **fields,
            )
            self._brokers.check(response, (Permission.READ_GROUP, self._queue))
        except KafkaError:
            session.epoch = 0
            raise
        results = []
        for topic_response in response.responses:
            if topic_response.topic_id == topic.id:
                results += topic_response.partitions
        return results

    def _find_error(self, result: Any, topic: Topic) -> KafkaError | None:
        """Return the error in the result of a partition, or None. After an error, the topics are loaded again."""
        if result.error_code:
            self._topics.changed()
        return self._brokers.find_error(result, (Permission.READ_TOPIC, topic.name))


async def load_group_offsets(brokers: Brokers, queue: str) -> dict[tuple[UUID, int], Any]:
    """Return the `start_offset` and `lag` of each partition that a share group has read, by topic id and partition."""
    async with brokers.use_coordinator(GROUP_KEY_TYPE, queue) as coordinator:
        response = await brokers.ask("describe_share_group_offsets", to=coordinator, groups=[{"group_id": queue}])
        [group] = response.groups
        brokers.check(group, (Permission.DESCRIBE_GROUP, queue))
    offsets = {}
    for topic in group.topics:
        for partition in topic.partitions:
            offsets[topic.topic_id, partition.partition_index] = raise_if_error(partition)
    return offsets
