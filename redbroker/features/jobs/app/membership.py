"""A worker process's membership in the share group of its queue (KIP-932).

The group lists its members, and assigns partitions to them. Kafka's clients read only those. A worker process reads all
partitions of the queue. So it has work while there are jobs in any of them, and if another process dies, no partition
waits until the group removes that member.
"""

import asyncio
import logging
import socket
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING
from uuid import UUID, uuid4

from redbroker.base.backoff import Backoff
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.progress import DueStep
from redbroker.client.consumer.presence import LONE_CHECK_S, MemberPresence
from redbroker.client.consumer.wakeup import Wakeup
from redbroker.engine.rules.reconciliation import LEAVE
from redbroker.engine.rules.share_group import JOIN, ShareHeartbeat

if TYPE_CHECKING:
    from redbroker.engine.interface import ClientEngine
    from redbroker.engine.metadata.topic import Topic
    from redbroker.engine.rules.member_label import MemberLabel
    from redbroker.features.jobs.storage.store import QueueStore, Wait


log = logging.getLogger(__name__)

RETRY_S = 0.1
RETRY_S_MAX = 5.0
REMOTE_LONE_CHECK_S = 2.0
"""With kafka://, nothing announces a new member, which can lock jobs and die before the next heartbeat of this one."""
MEMBER_REMOVED_CODES = frozenset({ErrorCode.UNKNOWN_MEMBER_ID, ErrorCode.FENCED_MEMBER_EPOCH})
"""The group has removed this member, which may join again."""
PERMISSION_DENIED_CODES = frozenset({ErrorCode.GROUP_AUTHORIZATION_FAILED, ErrorCode.TOPIC_AUTHORIZATION_FAILED})
"""With these errors the worker fails, so that `health` names the missing permission."""


class ShareMembership:
    """Keeps this process a member of a queue's share group, and tracks the partitions of the queue's topics.

    `on_partitions_changed` is called whenever `partitions` has changed.
    """

    def __init__(
        self,
        engine: ClientEngine,
        store: QueueStore,
        group: str,
        topics: Sequence[str],
        *,
        client_id: str,
        label: MemberLabel,
        on_partitions_changed: Callable[[], None],
        on_return: Callable[[], None],
    ) -> None:
        self._engine = engine
        self.group = group
        self._topics = tuple(topics)
        self._client_id = client_id
        self._label = label
        self._store = store
        self._on_partitions_changed = on_partitions_changed
        self.member_id = str(uuid4())
        self.partitions: list[tuple[Topic, int]] = []
        """All partitions of the topics, as soon as the group has accepted this member."""
        self.has_new_epoch = asyncio.Event()
        """Is set when this member has joined, and when a heartbeat shows that others have joined or left."""
        lone_check_s = REMOTE_LONE_CHECK_S if engine.is_remote else LONE_CHECK_S
        self.presence = MemberPresence(engine, group, self.member_id, on_return=on_return, lone_check_s=lone_check_s)
        """The caller runs it for as long as jobs are locked, also after `leave`."""
        self._epoch = JOIN
        self._wakeup = Wakeup()
        self._is_heartbeat_due = False
        self._heartbeat_count = 0  # of those that have succeeded
        self._last_error: KafkaError | None = None

    @property
    def has_joined(self) -> bool:
        """Whether the group has accepted this member."""
        return self._epoch != JOIN

    def list_due_steps(self) -> list[DueStep]:
        """Return the step `join` from the beginning of a heartbeat until one has succeeded.

        Also return the step `read` for each topic that is missing: it has no partitions whose reads could fail.
        """
        due_steps = []
        if self._is_heartbeat_due:
            due_steps.append(DueStep("join", partition=None, marker=self._heartbeat_count, reason=self._last_error))
        if self._heartbeat_count:  # before the first heartbeat, no partitions are known
            existing_names = {topic.name for topic, _ in self.partitions}
            missing_names = [name for name in self._topics if name not in existing_names]
            due_steps += [DueStep("read", f"{name}:0", reason="its topic does not exist") for name in missing_names]
        return due_steps

    async def run(self) -> None:
        """Join the group and send heartbeats, until cancelled. If the group removes this member, join again.

        Raises KafkaError if a permission is missing, or with GROUP_ID_NOT_FOUND if a consumer group has the name.
        """
        backoff = Backoff(RETRY_S, RETRY_S_MAX, jitter=(0.5, 1.5))
        unwatch = self._engine.topics.watch(self._wakeup.wake)
        try:
            while True:
                self._is_heartbeat_due = True
                try:
                    wait_for_next_heartbeat = await self._send_heartbeat()
                    backoff.failures = 0
                except KafkaError as error:
                    self._last_error = error
                    if error.code is ErrorCode.GROUP_ID_NOT_FOUND:
                        raise KafkaError(
                            error.code,
                            f"A consumer group has the name of the queue {self.group!r}. Groups, queues and stream"
                            " applications share one set of names. Fix: use another name for the one that is new.",
                        ) from None
                    if error.code in PERMISSION_DENIED_CODES:
                        raise
                    if error.code in MEMBER_REMOVED_CODES:
                        if self._epoch != JOIN:  # the group responds again, so the long delay of an outage is over
                            backoff.failures = 0
                        self._epoch = JOIN
                    elif not backoff.failures:
                        level = logging.DEBUG if error.retriable else logging.WARNING  # if it lasts, it is a stall
                        log.log(level, "Group %r: a heartbeat failed, and is repeated: %s", self.group, error)
                    await backoff.sleep()
                    continue
                self._is_heartbeat_due = False
                self._heartbeat_count += 1
                self._last_error = None
                await self._wakeup.wait(wait_for_next_heartbeat())
        finally:
            unwatch()

    def send_heartbeat_soon(self) -> None:
        """End the wait for the next heartbeat, which joins again if the group has removed this member."""
        self._wakeup.wake()

    async def leave(self) -> None:
        """Leave the group, if this member has joined. An error is only logged."""
        if self.has_joined:
            try:
                await self._store.heartbeat(ShareHeartbeat(self.member_id, LEAVE))
            except KafkaError as error:
                log.info("Group %r: the request to leave failed: %s", self.group, error)

    async def _send_heartbeat(self) -> Wait:
        """Send one heartbeat, and update `partitions`. Return a function that waits until the next one is due."""
        topics = self._engine.topics
        is_joining = self._epoch == JOIN
        heartbeat = ShareHeartbeat(
            self.member_id,
            self._epoch,
            topics=self._topics if is_joining else None,
            client_id=self._client_id,
            client_host=socket.gethostname(),
            label=self._label if is_joining else None,
        )
        self._epoch, topic_ids, wait = await self._store.heartbeat(heartbeat)
        if any(topics.by_id(UUID(topic_id)) is None for topic_id in topic_ids):
            await topics.reload()  # another process has just created the topic
        self.update_partitions()
        if self._epoch != heartbeat.member_epoch:
            self.has_new_epoch.set()
            self.presence.check_soon()
        return wait

    def update_partitions(self) -> None:
        """Set `partitions` to all partitions of the topics that exist, and report it if they have changed."""
        partitions: list[tuple[Topic, int]] = []
        for name in self._topics:
            topic = self._engine.topics.get(name)
            if topic is not None:
                partitions += [(topic, partition) for partition in range(topic.partitions)]
        if partitions != self.partitions:
            self.partitions = partitions
            self._on_partitions_changed()
