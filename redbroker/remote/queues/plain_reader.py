"""Locks jobs with ShareFetch and ShareAcknowledge (KIP-932), for brokers without LockJobs.

A session allows one request at a time, so a fetch that waits would hold up acknowledgements: the member polls. Kafka
cannot release a job for later, so the member keeps it locked during the pause before its next attempt.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple
from uuid import UUID

from redbroker.base.background import Tasks
from redbroker.base.backoff import Backoff
from redbroker.base.errors import ErrorCode, KafkaError, raised
from redbroker.engine.shares.reader import Delivery, divide
from redbroker.engine.shares.shares import Acknowledgement, AcquiredRange, ShareLimits
from redbroker.remote.brokers import GROUP, checked
from redbroker.remote.queues.reader import job_batches
from redbroker.security.permissions import Permission

if TYPE_CHECKING:
    from redbroker.engine.metadata.topic import Topic
    from redbroker.jobs.store import Partitions
    from redbroker.remote.brokers import Brokers
    from redbroker.remote.target import Address
    from redbroker.remote.topics import RemoteTopics

TYPES = {"accept": 1, "release": 2, "return": 2, "reject": 3, "renew": 4}
RECORD_LIMIT = 1
EPOCH_MAX = 2**31 - 1
Configs = Callable[["Address"], Awaitable[Mapping[str, str]]]
POLL_S = 0.005
POLL_S_MAX = 0.25


@dataclass
class Session:
    """That with one broker. When it ends, the broker releases its jobs."""

    epoch: int = 0
    partitions: set[tuple[UUID, int]] = field(default_factory=set)
    turn: asyncio.Lock = field(default_factory=asyncio.Lock)


class PlainShare(NamedTuple):
    """See `Share`."""

    topic_partition: tuple[Topic, int]
    acknowledge: Callable[[str, ShareLimits, Sequence[Acknowledgement]], Awaitable[list[int]]]


class PlainReader:
    """See `Reader`. `configs` returns those of the group that a broker knows."""

    new_first = False
    unread = 0
    oldest_ms = None

    def __init__(self, brokers: Brokers, topics: RemoteTopics, queue: str, member: str, configs: Configs) -> None:
        self._brokers = brokers
        self._topics = topics
        self._queue = queue
        self._member = member
        self._sessions: dict[Address, Session] = defaultdict(Session)
        self._configs = configs
        self._pauses = Tasks()
        self._polls = Backoff(POLL_S, POLL_S_MAX)

    def use(self, partitions: Iterable[tuple[Topic, int]]) -> None:
        self._polls.failures = 0

    def share(self, topic: Topic, number: int) -> Any:
        return PlainShare((topic, number), partial(self._acknowledge, topic, number))

    async def wait(self, partitions: Partitions, timeout_s: float) -> None:
        self.unread = 0
        await self._polls.pause()

    async def look(self, partitions: Partitions) -> None:
        """Kafka also counts the jobs that run."""
        self.unread = sum(max(0, each.lag) for each in (await progress(self._brokers, self._queue)).values())

    async def close(self) -> None:
        await self._pauses.stop()
        self._brokers.close_lane(self._member)

    async def read(self, partitions: Partitions, *, max_records: int, max_bytes: int) -> list[Delivery | KafkaError]:
        """The partitions are those of one topic. Their leaders are asked one after another, until one has jobs."""
        found = dict[int, Delivery | KafkaError]()
        led = defaultdict[Any, list[int]](list)
        for topic, number in partitions:
            led[self._topics.leader(topic, number)].append(number)
        for leader, numbers in led.items():
            try:
                for result in await self._fetch(raised(leader), topic, numbers, max_records, max_bytes):
                    found[result.partition_index] = self._error(result, topic) or await self._delivery(topic, result)
            except KafkaError as error:
                self._topics.changed()
                found |= dict.fromkeys(numbers, error)
            if any(isinstance(each, Delivery) and each.ranges for each in found.values()):
                self._polls.failures = 0
                break
        return [found.get(number, Delivery()) for _, number in partitions]

    async def _fetch(self, leader: Address, topic: Topic, numbers: list[int], most: int, max_bytes: int) -> list[Any]:
        session = self._sessions[leader]
        wanted = {(topic.id, each) for each in numbers}
        if not session.epoch and "share.auto.offset.reset" not in await self._configs(leader):
            raise KafkaError(ErrorCode.INVALID_CONFIG, f"{leader} lacks the configs of the group, and would skip jobs.")
        async with session.turn:
            others = session.partitions - wanted if session.epoch else ()
            session.partitions = wanted
            return await self._ask(
                "share_fetch",
                leader,
                topic,
                [{"partition_index": each} for each in numbers],
                max_records=most,
                batch_size=most,
                max_bytes=max_bytes,
                min_bytes=1,
                share_acquire_mode=RECORD_LIMIT,
                forgotten_topics_data=[{"topic_id": topic_id, "partitions": [number]} for topic_id, number in others],
            )

    async def _delivery(self, topic: Topic, result: Any) -> Delivery:
        """Kafka also locks offsets without a job."""
        batches = job_batches(result.records)
        locked = result.acquired_records
        ranges = [
            AcquiredRange(each.first_offset, each.last_offset, each.delivery_count, False, b"") for each in locked
        ]
        jobs, gaps = divide(sorted(ranges), [(each.base_offset, each.next_offset) for each in batches])
        with contextlib.suppress(KafkaError):
            await self._send(topic, result.partition_index, [Acknowledgement("accept", *each[:2]) for each in gaps])
        return Delivery(batches, jobs)

    async def _acknowledge(
        self, topic: Topic, number: int, member: str, limits: ShareLimits, ends: Sequence[Acknowledgement]
    ) -> list[int]:
        """Kafka applies all acknowledgements of a request, or none. Then each job gets a request of its own."""
        send = partial(self._send, topic, number)
        lost = set[int]()
        applied = [*ends] if await send(ends) else []
        for index, each in enumerate(() if applied else ends):
            for offset in range(each.first_offset, each.last_offset + 1):
                if await send([one := each._replace(first_offset=offset, last_offset=offset)]):
                    applied.append(one)
                else:
                    lost.add(index)
        for each in applied:
            if each.delay_ms:
                self._pauses.start(self._pause(topic, number, limits, each))
        return sorted(lost)

    async def _pause(self, topic: Topic, number: int, limits: ShareLimits, end: Acknowledgement) -> None:
        """After an error, the lock ends by itself."""
        await asyncio.sleep((step_ms := min(end.delay_ms, limits.lock_ms // 3)) / 1000)
        with contextlib.suppress(KafkaError):
            await self._acknowledge(topic, number, "", limits, [end._replace(delay_ms=end.delay_ms - step_ms)])

    async def _send(self, topic: Topic, number: int, ends: Sequence[Acknowledgement]) -> bool:
        """Returns False if the member has lost one of the locks. Jobs with a delay are renewed."""
        if not ends:
            return True
        types = [TYPES["renew" if each.delay_ms else each.type] for each in ends]
        batches = [
            {"first_offset": each.first_offset, "last_offset": each.last_offset, "acknowledge_types": [kind]}
            for each, kind in zip(ends, types, strict=True)
        ]
        leader = raised(self._topics.leader(topic, number))
        async with self._sessions[leader].turn:
            if not self._sessions[leader].epoch:
                return False
            asked = [{"partition_index": number, "acknowledgement_batches": batches}]
            [result] = await self._ask("share_acknowledge", leader, topic, asked, is_renew_ack=TYPES["renew"] in types)
        if (error := self._error(result, topic)) and error.code is not ErrorCode.INVALID_RECORD_STATE:
            raise error
        return error is None

    async def _ask(self, api: str, leader: Address, topic: Topic, partitions: list[Any], **fields: Any) -> list[Any]:
        session = self._sessions[leader]
        epoch = session.epoch
        session.epoch = session.epoch % EPOCH_MAX + 1
        try:
            response = await self._brokers.ask(
                api,
                to=leader,
                lane=self._member,
                group_id=self._queue,
                member_id=self._member,
                share_session_epoch=epoch,
                topics=[{"topic_id": topic.id, "partitions": partitions}],
                **fields,
            )
            self._brokers.check(response, (Permission.READ_GROUP, self._queue))
        except KafkaError:
            session.epoch = 0
            raise
        return [result for each in response.responses if each.topic_id == topic.id for result in each.partitions]

    def _error(self, result: Any, topic: Topic) -> KafkaError | None:
        if result.error_code:
            self._topics.changed()
        return self._brokers.error(result, (Permission.READ_TOPIC, topic.name))


async def progress(brokers: Brokers, queue: str) -> dict[tuple[UUID, int], Any]:
    """The `start_offset` and the `lag` of each partition that a share group has read."""
    async with brokers.coordinator(GROUP, queue) as to:
        [group] = (await brokers.ask("describe_share_group_offsets", to=to, groups=[{"group_id": queue}])).groups
        brokers.check(group, (Permission.DESCRIBE_GROUP, queue))
    return {
        (topic.topic_id, each.partition_index): checked(each) for topic in group.topics for each in topic.partitions
    }
