"""Decides whether a delivery of a record may change the state of the job whose id is in its header.

Any sender can copy that header, and a process can continue after it has lost its lock. The state of a job is in another
hash slot than its partition, so no script sees both. Mostly the state alone decides: see lua/lib/job_delivery.lua.
Otherwise `Deliveries` asks the partition.
"""

from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING

import orjson

from redbroker.engine.shares.delayed import RecordLocation

if TYPE_CHECKING:
    from redbroker.engine.metadata.topic import Topic
    from redbroker.engine.shares.delayed import Delayed
    from redbroker.engine.shares.shares import Shares
    from redbroker.features.jobs.rules.records import JobDelivery


class Deliveries:
    """Looks up in the partitions of a queue which record and which lock a job has now."""

    def __init__(self, shares: Shares, delayed: Delayed, find_topic: Callable[[str], Awaitable[Topic | None]]) -> None:
        self._shares = shares
        self._delayed = delayed
        self._find_topic = find_topic

    async def is_of_job(self, delivery: JobDelivery, job_id: str, queue: str, *, record: bytes, sent: bytes) -> bool:
        """Return whether the record of a delivery is that of the job: the job has no other one that is unfinished.

        `record` and `sent` are these fields of the job's state, or empty. If the record that they name is gone, another
        one can take its place: the job was sent again, for example after a failover has lost it.
        """
        location = await self._locate(job_id, record, sent)
        if location is None:
            return True
        status, offset = await self._delayed.find(location, queue)
        if status not in ("waiting", "unfinished"):
            return True
        position = (location.topic.name, location.partition, offset)
        return position == (delivery.topic, delivery.partition, delivery.offset)

    async def has_lock(self, delivery: JobDelivery, queue: str, *, or_later_lock: bool = False) -> bool:
        """Return whether the member still has the lock of this delivery. It has until the record is locked again.

        With `or_later_lock`, a later lock of the same member counts, too. A member that locks a job again while it runs
        lets it continue, and acknowledges it with the new lock.
        """
        topic = await self._find_topic(delivery.topic)
        if topic is None or not 0 <= delivery.partition < topic.partitions:
            return False
        share = self._shares.of(topic, delivery.partition, queue)
        held_ranges = await share.load_held_ranges(delivery.offset, count=0)
        own_attempts = [held.attempts for held in held_ranges if held.member == delivery.member]
        if or_later_lock:
            return any(attempt >= delivery.attempt for attempt in own_attempts)
        return delivery.attempt in own_attempts

    async def _locate(self, job_id: str, record: bytes, sent: bytes) -> RecordLocation | None:
        """Return the location of the job's record, or None if its state names none that exists."""
        origin = orjson.loads(sent or b"{}")
        topic_name = origin.get("topic", "")
        topic_id = origin.get("topic_id", "")
        partition = origin.get("partition", 0)
        offset = origin.get("offset", -1)
        # A job that was sent with a delay or a unique key is found by its id, even if a failover changes its offset.
        is_found_by_id = topic_name and offset < 0
        if record and not is_found_by_id:
            topic_name, *numbers = record.decode().rsplit(":", 2)
            partition, offset = map(int, numbers)
            topic_id = ""  # the name of a record has none
        topic = await self._find_topic(topic_name) if topic_name else None
        if topic is None or not 0 <= partition < topic.partitions:
            return None
        if topic_id and topic_id != str(topic.id):  # it was created again, so that offset has another record
            return None
        return RecordLocation(topic, partition, job_id, offset, origin.get("unique", ""))
