"""Gives a group the offsets and the waiting retries of another name, in one topic.

The retries are moved as `redbroker group rename` does it. This module loads those of administration, so it is imported
only for a group that has another name.
"""

import asyncio
import logging
import socket
from collections.abc import Mapping
from typing import TYPE_CHECKING
from uuid import uuid4

from redbroker.admin.client import make_cluster
from redbroker.admin.cluster import DELIVERY_TIMEOUT_MS
from redbroker.admin.group_positions import store_note
from redbroker.admin.group_retries import list_retry_topics
from redbroker.admin.groups import load_offsets
from redbroker.admin.letter_closers import LetterCloser, PortLetterCloser, RedisLetterCloser
from redbroker.admin.lookups import find_topic
from redbroker.admin.over_redis import OverRedis
from redbroker.admin.renaming.retry_mover import MoveLaterError, RetryMover, ensure_target
from redbroker.admin.renaming.retry_plan import plan_moves, require_access
from redbroker.admin.renaming.succession import Succession
from redbroker.app.handlers.start.reservation import RELEASE_S, Reservation
from redbroker.app.wiring.admin_extensions import ADMIN_EXTENSIONS
from redbroker.base.background import await_shielded, cancel_and_wait, start_own_task
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.units import format_count
from redbroker.client.producer.producer import Producer
from redbroker.engine.groups.offsets import Commit
from redbroker.engine.metadata.configs import METADATA_MIN

if TYPE_CHECKING:
    from redbroker.base.types import TopicPartition
    from redbroker.client.connection import Connection
    from redbroker.engine.metadata.topic import Topic
    from redbroker.engine.rules.group_position import GroupPosition

log = logging.getLogger(__name__)

POLL_S = 0.5
"""The time between two attempts."""
LEAVE_S = 90.0
"""After so long, the killed members of a group have expired."""
PASSING_ERRORS = frozenset({ErrorCode.STALE_MEMBER_EPOCH, ErrorCode.UNKNOWN_MEMBER_ID})
"""Errors that other members of the old group cause. They are not marked as retriable, but a later attempt succeeds."""


class Takeover:
    """Lets the group `new` continue the work of the group `old` in a topic."""

    def __init__(self, connection: Connection, *, old: str, new: str, topic: str, service: str) -> None:
        self._connection = connection
        self._cluster = make_cluster(connection, ADMIN_EXTENSIONS)
        self._succession = Succession(
            old, new, topic, process_id=uuid4().hex, host=socket.gethostname(), service=service
        )
        self.old_name = old
        self.name = f"Group {new!r} of {topic}"
        """Begins the log lines."""
        self.reservation = Reservation(connection, self._cluster, self._succession)
        self.last_error: KafkaError | None = None
        """The last error of an attempt. That the old name still reads is no error, and sets this back to None."""

    async def attempt(self, *, always_logs: bool) -> str | None:
        """Keep the group's old name from reading the topic, and take over its offsets and waiting retries.

        Return None if that is done, or else why it is not possible yet. Raises an error that another attempt would
        have, too. A success is logged if retries were moved, or with `always_logs`. In each case, the caller must
        release `reservation` later.
        """
        try:
            if not await self.reservation.take():  # the old name has no work to take over
                return None
            moved_count = await self._move_retries()
        except MoveLaterError:
            return "another process moves its waiting retries, or a transaction with some of them is still open"
        except KafkaError as error:
            if error.code is ErrorCode.NON_EMPTY_GROUP:
                self.last_error = None  # this wait is normal in a deploy, so the health check shows no error
                return (
                    f"its former name {self.old_name!r} still reads the topic. It begins when all processes with"
                    " that name have stopped. If they belong to another service, remove formerly"
                )
            self.last_error = error
            if not error.retriable and error.code not in PASSING_ERRORS:
                raise
            return f"it cannot take over the work of {self.old_name!r} yet: {error}"
        if moved_count:
            retries = format_count(moved_count, "waiting retry record")
            log.info("%s continues the work of %r, with %s.", self.name, self.old_name, retries)
        elif always_logs:
            log.info("%s continues the work of %r.", self.name, self.old_name)
        return None

    async def run_once(self) -> bool:
        """Take over the offsets and retries of the group's old name, and then let that name read the topic again.

        Return False if it does not stop reading. Members that were killed look as if they read, so this waits for up to
        `LEAVE_S`. A wait for another reason, such as a retriable error, has no limit. Raises a KafkaError if the work
        is another service's, or if a permission is missing.
        """
        waited_s = 0.0
        try:
            while waited_s < LEAVE_S:
                obstacle = await self._attempt_shielded()
                if obstacle is None:
                    return True
                await asyncio.sleep(POLL_S)
                is_old_name_reading = self.last_error is None and not self.reservation.is_held
                if is_old_name_reading:
                    waited_s += POLL_S
            return False
        finally:
            await self.reservation.release()

    async def is_rename_stored(self) -> bool:
        """Return whether an earlier process is known to have carried out this rename."""
        succession = self._succession
        try:
            renames = await self._connection.engine.load_renames()
        except KafkaError:  # only a log line depends on it
            return False
        return any(rename["old"] == succession.old and rename["topic"] == succession.topic for rename in renames)

    async def _attempt_shielded(self) -> str | None:
        """Run `attempt`. If the caller is cancelled, let it go on for a while, so that no retry is left half moved."""
        attempt = start_own_task(self.attempt(always_logs=False))
        try:
            return await await_shielded(attempt)
        except asyncio.CancelledError:
            await asyncio.wait([attempt], timeout=RELEASE_S)
            await cancel_and_wait(attempt)
            raise

    async def _move_retries(self) -> int:
        """Move the unread records of the old group's retry topics to those of the new group. Return their number."""
        cluster = self._cluster
        old = self._succession.old
        new = self._succession.new
        source = self._succession.topic
        await cluster.reload_topics()
        await require_access(cluster, old, [source])
        retry_topics = [topic for topic in list_retry_topics(cluster, old) if topic.source == source]
        offsets = await load_offsets(cluster, old)
        moved_count = 0
        for move in await plan_moves(cluster, old, new, retry_topics, offsets, gets_offsets=True):
            topic = await find_topic(cluster, move.name)
            target = await ensure_target(cluster, topic, move)
            producer = Producer(self._connection, delivery_timeout_ms=DELIVERY_TIMEOUT_MS)
            mover = RetryMover(
                self._make_closer(topic), producer, target, old=old, new=new, commit=self._commit_for_old_group
            )
            moved_count += await mover.run()
        return moved_count

    def _make_closer(self, topic: Topic) -> LetterCloser:
        """Return what marks the moved records of a retry topic as done: on Redis itself, or through a worker."""
        if isinstance(self._cluster, OverRedis):
            return RedisLetterCloser(self._cluster, topic)
        return PortLetterCloser(self._cluster, topic)

    async def _commit_for_old_group(self, positions: Mapping[TopicPartition, GroupPosition]) -> None:
        """Commit offsets of the old group, in the name of the placeholder member that keeps that group from reading.

        Only a member can commit while a group has members.
        """
        commits = []
        for key, position in positions.items():
            # The note says which records beyond the offset are done. A long one is stored apart, and only named here.
            note = await store_note(self._cluster.done_journals, self._succession.old, key, position, room=METADATA_MIN)
            commits.append(Commit(*key, position.offset, metadata=note))
        epoch = await self.reservation.renew()  # the placeholder's current member epoch
        member_id = self._succession.member_id
        await self._connection.engine.offsets.commit(self._succession.old, commits, member_id=member_id, epoch=epoch)
