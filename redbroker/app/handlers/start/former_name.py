"""The option `formerly=` of a subscription: waits for the old name, takes over its work, and keeps it reserved.

`admin/renaming/succession.py` has the steps that need Redis. The waiting retries are moved as `redbroker group rename`
does it.
"""

import asyncio
import contextlib
import logging
import socket
from collections.abc import AsyncIterator, Mapping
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
from redbroker.admin.renaming.succession import NOT_RESERVED, Succession, release_group, take_over_group
from redbroker.app.wiring.admin_extensions import ADMIN_EXTENSIONS
from redbroker.base.background import await_shielded, cancel_and_wait
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.units import format_count
from redbroker.client.producer.producer import Producer
from redbroker.client.remote.brokers import raise_if_error
from redbroker.engine.groups.offsets import Commit
from redbroker.engine.metadata.configs import METADATA_MIN

if TYPE_CHECKING:
    from redbroker.base.types import TopicPartition
    from redbroker.client.connection import Connection
    from redbroker.engine.metadata.topic import Topic
    from redbroker.engine.rules.group_position import GroupPosition

log = logging.getLogger(__name__)

POLL_S = 0.5
RENEW_S = 5.0
RELEASE_S = 5.0
"""The longest that the end of the reservation delays a stop. After that, the reservation expires by itself."""
LONG_WAIT_S = 900.0
"""No deploy takes so long, so a longer wait is logged as a warning."""
LEAVE_S = 90.0
"""After so long, the killed members of a group have expired."""
REPEATED = frozenset({ErrorCode.NON_EMPTY_GROUP, ErrorCode.STALE_MEMBER_EPOCH, ErrorCode.UNKNOWN_MEMBER_ID})
"""Errors that other members of the old group cause, and that pass."""


class FormerName:
    """Lets one run of a subscription continue the work of the group `old`.

    `waits_for` says why the subscription has not begun, or is None. `error` is what its last attempt has failed with.
    """

    def __init__(self, connection: Connection, *, old: str, new: str, topic: str, service: str) -> None:
        self._connection = connection
        self._cluster = make_cluster(connection, ADMIN_EXTENSIONS)
        self._succession = Succession(
            old, new, topic, process_id=uuid4().hex, host=socket.gethostname(), service=service
        )
        self._name = f"Group {new!r} of {topic}"
        self._renewal: asyncio.Task[None] | None = None
        self._is_news = False  # whether the rename was not stored yet, or this process has had to wait
        self.error: KafkaError | None = None
        self.waits_for: str | None = f"it takes over the work of its former name {old!r}"

    @property
    def is_reserved(self) -> bool:
        """Whether the old name is kept from reading the topic, and may continue after a rollback."""
        return self._renewal is not None and not self._renewal.done()

    @contextlib.asynccontextmanager
    async def hold(self) -> AsyncIterator[None]:
        """Wait until the work of the old name is taken over. During the block, that name gets no records."""
        try:
            await self._wait_and_take_over()
            self.waits_for = None
            self.error = None
            yield
        finally:
            await self._release()

    async def take_over_once(self) -> bool:
        """Take over the work of the old name, without keeping it reserved. Return False if it goes on reading.

        Raises a KafkaError if that work is another service's, or if a permission is missing.
        """
        waited_s = 0.0
        try:
            while waited_s < LEAVE_S:
                attempt = asyncio.create_task(self._try_to_take_over())
                try:
                    if await await_shielded(attempt) is None:
                        return True
                except asyncio.CancelledError:
                    await asyncio.wait([attempt], timeout=RELEASE_S)  # both names would have a half-moved retry
                    await cancel_and_wait(attempt)
                    raise
                await asyncio.sleep(POLL_S)
                if self.error is None and not self.is_reserved:
                    waited_s += POLL_S
            return False
        finally:
            await self._release()

    async def watch(self) -> None:
        """Wait until cancelled. Raises if the reservation is lost, because both names would then handle each record."""
        if self._renewal is not None:
            await await_shielded(self._renewal)
        await asyncio.Event().wait()

    async def _wait_and_take_over(self) -> None:
        now_s = asyncio.get_running_loop().time
        warning_due_s = now_s() + LONG_WAIT_S
        has_logged = False
        self._is_news = not await self._is_stored()
        while (obstacle := await self._try_to_take_over()) is not None:
            self.waits_for = obstacle
            self._is_news = True
            if not has_logged:
                log.info("%s waits: %s", self._name, obstacle)
                has_logged = True
            if now_s() > warning_due_s:
                log.warning("%s has waited for %g minutes: %s", self._name, LONG_WAIT_S / 60, obstacle)
                warning_due_s = float("inf")
            await asyncio.sleep(POLL_S)

    async def _try_to_take_over(self) -> str | None:
        """Take over the offsets and the waiting retries. Return None, or why that is not possible yet."""
        try:
            if await self._reserve() == NOT_RESERVED:
                return None
            if not self.is_reserved:
                await self._stop_renewal()
                self._renewal = asyncio.create_task(self._renew_regularly())
            moved_count = await self._move_retries()
        except MoveLaterError:
            return "another process moves its waiting retries, or a transaction with some of them is still open"
        except KafkaError as error:
            self.error = None if error.code is ErrorCode.NON_EMPTY_GROUP else error
            if self.error is None:
                return (
                    f"its former name {self._succession.old!r} still reads the topic. It begins when all processes with"
                    " that name have stopped. If they belong to another service, remove formerly"
                )
            if not error.retriable and error.code not in REPEATED:
                raise
            return f"it cannot take over the work of {self._succession.old!r} yet: {error}"
        if moved_count:
            retries = format_count(moved_count, "waiting retry record")
            log.info("%s continues the work of %r, with %s.", self._name, self._succession.old, retries)
        elif self._is_news:
            log.info("%s continues the work of %r.", self._name, self._succession.old)
        return None

    async def _is_stored(self) -> bool:
        """Return whether an earlier process is known to have carried out this rename."""
        succession = self._succession
        try:
            renames = await self._connection.engine.load_renames()
        except KafkaError:  # only a log line depends on it
            return False
        return any(rename["old"] == succession.old and rename["topic"] == succession.topic for rename in renames)

    async def _reserve(self) -> int:
        """Take over the offsets, and reserve the old name. Return the epoch of the placeholder, or `NOT_RESERVED`."""
        old = self._succession.old
        try:
            return await self._request(release=False)
        except KafkaError as error:
            if error.code is ErrorCode.GROUP_AUTHORIZATION_FAILED:
                raise KafkaError(error.code, f"formerly={old!r} lacks a permission. {error.message}") from None
            if error.code is not ErrorCode.UNSUPPORTED_VERSION or not self._connection.engine.is_remote:
                raise
        commits = await self._connection.engine.offsets.fetch(old)
        if any(partition.topic == self._succession.topic for partition in commits):
            raise KafkaError(
                ErrorCode.UNSUPPORTED_VERSION,
                f"formerly={old!r} does not work on Apache Kafka. Fix: stop the old group, copy its offsets with the"
                " tools of Kafka, and remove the option.",
            )
        return NOT_RESERVED

    async def _request(self, *, release: bool) -> int:
        """Run `take_over_group` or `release_group`: in this process on Redis, and otherwise in a worker."""
        succession = self._succession
        if not isinstance(self._cluster, OverRedis):
            response = await self._cluster.connection.ask(
                "continue_group",
                group_id=succession.new,
                former_group_id=succession.old,
                topic=succession.topic,
                process_id=succession.process_id,
                host=succession.host,
                service=succession.service,
                release=release,
            )
            return int(raise_if_error(response).member_epoch)
        if release:
            await release_group(self._cluster.engine, succession)
            return NOT_RESERVED
        return await take_over_group(self._cluster.engine, succession)

    async def _renew_regularly(self) -> None:
        """Renew the reservation until it is no longer needed. Raises if it is lost."""
        while True:
            await asyncio.sleep(RENEW_S)
            try:
                if await self._reserve() == NOT_RESERVED:
                    return
            except KafkaError as error:
                if error.code is ErrorCode.NON_EMPTY_GROUP:
                    raise RuntimeError(
                        f"This process was away for too long, and the former name {self._succession.old!r} reads the"
                        " topic again. After a restart, it waits until that name has stopped."
                    ) from None
                if not error.retriable:
                    raise

    async def _stop_renewal(self) -> None:
        renewal = self._renewal
        self._renewal = None
        if renewal is not None and renewal.done() and not renewal.cancelled():
            renewal.exception()  # `watch` or the next attempt reports it
        else:
            await cancel_and_wait(renewal)

    async def _release(self) -> None:
        may_have_placeholder = self._renewal is not None or self.waits_for is not None
        await self._stop_renewal()
        if may_have_placeholder:
            with contextlib.suppress(KafkaError, TimeoutError):
                async with asyncio.timeout(RELEASE_S):
                    await self._request(release=True)

    async def _move_retries(self) -> int:
        """Move the waiting retries of the old name in this topic, and return their number."""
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
            mover = RetryMover(self._make_closer(topic), producer, target, old=old, new=new, commit=self._commit)
            moved_count += await mover.run()
        return moved_count

    def _make_closer(self, topic: Topic) -> LetterCloser:
        if isinstance(self._cluster, OverRedis):
            return RedisLetterCloser(self._cluster, topic)
        return PortLetterCloser(self._cluster, topic)

    async def _commit(self, positions: Mapping[TopicPartition, GroupPosition]) -> None:
        """Commit offsets of the old group as its placeholder: only a member can do that while it has members."""
        commits = []
        for key, position in positions.items():
            note = await store_note(self._cluster, self._succession.old, key, position, room=METADATA_MIN)
            commits.append(Commit(*key, position.offset, metadata=note))
        epoch = await self._reserve()
        member_id = self._succession.member_id
        await self._connection.engine.offsets.commit(self._succession.old, commits, member_id=member_id, epoch=epoch)
