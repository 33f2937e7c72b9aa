"""A consumer's membership in its group, with the protocol of KIP-848.

    heartbeat ──► response with the target assignment ──► reconcile: revoke, report it, then assign
        ▲                                                      │
        └── the group or its topics change, or the interval ends

Heartbeats have their own task, so a slow listener or a busy caller does not end the session. They use the same state
machine as members that connect to the Kafka port, but on Redis it runs in this process. There, changes of the group
arrive as notifications, so a rebalance takes milliseconds and not heartbeat intervals.
"""

from __future__ import annotations

import asyncio
import logging
import math
import random
import socket
from collections.abc import Awaitable, Callable, Iterable
from typing import TYPE_CHECKING
from uuid import UUID, uuid4

from redbroker.base.background import stop
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.types import TopicPartition
from redbroker.client.config import warn_once
from redbroker.client.consumer.wakeup import Wakeup
from redbroker.machines.assigned_group import HeartbeatResponse
from redbroker.machines.assignors import NONE, Partitions
from redbroker.machines.consumer_group import ConsumerHeartbeat
from redbroker.machines.reconciliation import LEAVE, LEAVE_STATIC

if TYPE_CHECKING:
    from redbroker.client.consumer.config import ConsumerConfig
    from redbroker.engine.interface import ClientEngine


log = logging.getLogger(__name__)

SPREAD_S = 0.005
"""After a change, members send their heartbeats within this time, and not all at once."""
RETRY_S = 0.1
EXPLAIN_AFTER_S = 5.0
"""A member that waits longer for partitions of other members logs the reason."""
REMOVED = frozenset({ErrorCode.UNKNOWN_MEMBER_ID, ErrorCode.FENCED_MEMBER_EPOCH})
"""The group has removed this member, which may join again."""

Change = Callable[[frozenset[TopicPartition]], Awaitable[None]]


class Membership:
    """One member of one group. It awaits `assign`, `revoke` and `lose` with the partitions that change."""

    def __init__(
        self,
        engine: ClientEngine,
        config: ConsumerConfig,
        topics: tuple[str, ...],
        pattern: str | None,
        *,
        assign: Change,
        revoke: Change,
        lose: Change,
    ) -> None:
        assert config.group_id is not None
        self.group = config.group_id
        if engine.is_remote and config.session_timeout_ms:
            warn_once(
                "session_timeout_ms has no effect with kafka://, where the brokers decide it. Fix: remove it, and set"
                " the config consumer.session.timeout.ms of the group."
            )
            config = config.model_copy(update={"session_timeout_ms": None})
        self._engine = engine
        self._config = config
        self._topics = topics
        self._pattern = pattern
        self._assign = assign
        self._revoke = revoke
        self._lose = lose
        self.member_id = str(uuid4())
        self.epoch = 0
        self.owned: Partitions = NONE
        self.target: Partitions = NONE
        self.reconciled = False  # whether the group has assigned all partitions of the target
        self.fatal: KafkaError | None = None
        """The error that ended the membership."""
        self.last_error: KafkaError | None = None
        self.in_transaction = asyncio.Lock()
        """Held while a transaction with the id and epoch of this member is stored."""
        self._wakeup = Wakeup()
        self._owned_reported = True  # whether the group knows `owned`
        self._reconciling: asyncio.Task[None] | None = None
        self._to_reassign: set[TopicPartition] = set()
        self._names: dict[str, str] = {}  # topic names by ID, also of deleted topics
        self._confirmed_s = 0.0  # send time of the last heartbeat with a response
        self._warned_s = -1.0  # `_confirmed_s` at the last warning about the session
        self._reconciled_s = 0.0  # when `reconciled` was true last
        self._responded = asyncio.Event()
        self._ended = False
        self._is_joining = False  # the group may have accepted this member, but its response has not arrived

    @property
    def _session_s(self) -> float:
        """The session timeout. The configs of the group and of the cluster can change at any time."""
        settings = self._engine.groups.settings_of(self.group)
        return (self._config.session_timeout_ms or settings.group_consumer_session_timeout_ms) / 1000

    @property
    def _interval_s(self) -> float:
        """The time until the next heartbeat."""
        settings = self._engine.groups.settings_of(self.group)
        interval_ms = self._config.heartbeat_interval_ms or settings.group_consumer_heartbeat_interval_ms
        if not self.reconciled:
            interval_ms = min(interval_ms, settings.group_consumer_settle_interval_ms)
        return min(interval_ms / 1000, self._session_s / 3)

    @property
    def rebalancing(self) -> bool:
        """Whether this member joins, or partitions are still to be assigned or revoked."""
        return self.epoch <= 0 or not self.reconciled or self.owned != self.target

    @property
    def overdue(self) -> bool:
        """Whether the session may have expired: the group has responded to no heartbeat for that long."""
        return self._confirmed_s > 0 and asyncio.get_running_loop().time() - self._confirmed_s > self._session_s

    async def run(self) -> None:
        """Send heartbeats until cancelled, or until `fatal`."""
        unwatch = self._engine.topics.watch(self._wakeup.wake)
        unreleased_until_s = asyncio.get_running_loop().time() + 2 * self._session_s
        try:
            while self.fatal is None:
                version = self._engine.groups.version(self.group)
                try:
                    await self._send_heartbeat()
                except KafkaError as error:
                    await self._handle_error(error, unreleased_until_s)
                    continue
                await self._wakeup.wait(self._engine.groups.wait_for_change(self.group, version, self._interval_s))
                await asyncio.sleep(random.uniform(0, SPREAD_S))
        finally:
            unwatch()
            self._ended = True
            self._responded.set()  # no other response will arrive
            await stop(self._reconciling)

    async def confirm_session(self) -> None:
        """Return when the session has not expired. Until then, other members may own the partitions."""
        while self.overdue:
            if self._ended:
                raise self.fatal or RuntimeError("This consumer was closed, or has left its group.")
            await self.next_response()

    async def next_response(self) -> None:
        """Send a heartbeat now, and wait for the response. It may contain a new member epoch."""
        self._responded.clear()
        self._wakeup.wake()
        await self._responded.wait()

    def reassign(self, partition: TopicPartition) -> None:
        """Let this member lose a partition and get it again, in the background. The group does not take part."""
        self._to_reassign.add(partition)
        self._start_reconciling()

    async def leave(self) -> None:
        """Leave the group. A static member keeps its partitions until its session expires."""
        if self.epoch <= 0 and not self._is_joining:
            return
        epoch = LEAVE if self._config.group_instance_id is None else LEAVE_STATIC
        try:
            await self._engine.groups.consumer_heartbeat(
                self.group, ConsumerHeartbeat(self.member_id, epoch, self._config.group_instance_id)
            )
        except KafkaError as error:
            if self.epoch <= 0:  # the group has not accepted it
                return
            log.warning(
                "Group %r: member %s could not send its request to leave. Other members get its partitions when its"
                " session expires, within %.0f s: %s",
                self.group,
                self.member_id,
                self._session_s,
                error,
            )
        self.epoch = 0
        self.owned = NONE
        self.target = NONE

    # --- heartbeats ----------------------------------------------------------------------------------------------

    async def _send_heartbeat(self) -> None:
        """Send one heartbeat, and start to reconcile with the assignment in its response."""
        expired = self._check_session()
        reported = self._owned_reported
        owned = self.owned
        sent_s = asyncio.get_running_loop().time()
        self._is_joining = self.epoch == 0
        response: HeartbeatResponse = await self._engine.groups.consumer_heartbeat(self.group, self._heartbeat())
        self._is_joining = False
        if expired or self._check_session():  # the event loop may also be blocked during the request
            self._warned_s = sent_s
        self._confirmed_s = sent_s  # not the current time: the response may have waited for a blocked event loop
        if not reported and self.owned == owned:
            self._owned_reported = True
        if self.epoch == 0:
            self._reconciled_s = self._confirmed_s
            log.info("Group %r: joined as member %s.", self.group, self.member_id)
        self.epoch = response.member_epoch
        self.reconciled = response.reconciled
        self.last_error = None
        if response.assigned is not None:
            if not all(self._knows(topic) for topic, _ in response.assigned):
                await self._engine.topics.reload()  # another process has just created the topic
            if self._engine.is_remote and not all(self._knows(topic) for topic, _ in response.assigned - self.owned):
                raise KafkaError(ErrorCode.UNKNOWN_TOPIC_ID, "Not all brokers know an assigned topic yet.")
            self.target = response.assigned
        self._explain_wait()
        self._responded.set()
        if self.target != self.owned:
            self._start_reconciling()

    def _start_reconciling(self) -> None:
        if not self._ended and (self._reconciling is None or self._reconciling.done()):
            self._reconciling = asyncio.create_task(self._reconcile())

    def _knows(self, topic_id: str) -> bool:
        return self._engine.topics.by_id(UUID(topic_id)) is not None

    def _heartbeat(self) -> ConsumerHeartbeat:
        config = self._config
        joins = self.epoch == 0
        # A broker repeats the assignment of a lost response only if the next heartbeat has all fields.
        full = joins or (self._engine.is_remote and self.last_error is not None)
        return ConsumerHeartbeat(
            self.member_id,
            self.epoch,
            config.group_instance_id,
            rack_id=config.client_rack if joins else None,
            rebalance_timeout_ms=config.rebalance_timeout_ms if full else -1,
            session_timeout_ms=(config.session_timeout_ms or 0) if joins else 0,
            topics=self._topics if full else None,
            pattern=self._pattern if full else None,
            assignor=config.group_remote_assignor if joins else None,
            owned=NONE if joins else None if self._owned_reported and not full else self.owned,
            client_id=config.client_id,
            client_host=socket.gethostname(),
        )

    def _check_session(self) -> bool:
        """Return whether the session may have expired. Logs it once."""
        if self.epoch <= 0 or not self.overdue:
            return False
        if self._warned_s == self._confirmed_s:
            return True
        self._warned_s = self._confirmed_s
        silent_s = asyncio.get_running_loop().time() - self._confirmed_s
        log.warning(
            "Group %r: no heartbeat for %.1f s. The session timeout is %.1f s, so other members may own the partitions"
            " now. Reason: %s.",
            self.group,
            silent_s,
            self._session_s,
            self._engine.groups.pauses.reason(silent_s, "run blocking code in a thread"),
        )
        return True

    def _explain_wait(self) -> None:
        """If partitions of other members do not arrive, log the reason once."""
        if self.reconciled:
            self._reconciled_s = self._confirmed_s
        elif self._confirmed_s - self._reconciled_s > EXPLAIN_AFTER_S:
            self._reconciled_s = math.inf
            log.warning(
                "Group %r: waiting for partitions that other members own. If the process of a member was killed, its"
                " session expires within %.0f s (session_timeout_ms).",
                self.group,
                self._session_s,
            )

    async def _handle_error(self, error: KafkaError, unreleased_until_s: float) -> None:
        """Join again, retry, or end the membership."""
        before = self.last_error
        self.last_error = error
        if error.code in REMOVED:
            self._check_session()  # logs why the session expired, if it did
            log.warning(
                "Group %r: member %s was removed and lost its partitions, so it joins again. Reason: %s",
                self.group,
                self.member_id,
                error,
            )
            await self._lose_partitions()
            # After a failover, the group can give it the same epoch again. It would then accept the old transaction,
            # whose records the member reads a second time.
            async with self.in_transaction:
                pass
        elif error.retriable:
            await asyncio.sleep(RETRY_S * random.uniform(0.5, 1.5))
        elif error.code is ErrorCode.UNRELEASED_INSTANCE_ID and asyncio.get_running_loop().time() < unreleased_until_s:
            if before is None or before.code is not error.code:
                log.warning(
                    "Group %r: waiting, because another member has the group_instance_id %r. If its process was killed,"
                    " its session expires within %.0f s (session_timeout_ms). If it runs, give this one another ID.",
                    self.group,
                    self._config.group_instance_id,
                    self._session_s,
                )
            await asyncio.sleep(RETRY_S)
        else:
            await self._lose_partitions()
            self.fatal = error

    # --- assignment ----------------------------------------------------------------------------------------------

    async def _reconcile(self) -> None:
        """Change `owned` to `target`. Revoked partitions are reported to the group before others are assigned."""
        while self._to_reassign or self.owned != self.target:
            if self._to_reassign:
                partitions = self._with_names(self.owned) & self._to_reassign
                self._to_reassign.clear()
                await self._call(self._lose, partitions)
                async with self.in_transaction:  # it may still commit offsets, and reading must start behind them
                    pass
                await self._call(self._assign, partitions)
                continue
            revoked = self.owned - self.target
            if revoked:
                await self._call(self._revoke, self._with_names(revoked))
                self.owned -= revoked
                self._owned_reported = False
                self._wakeup.wake()
                continue
            assigned = self.target - self.owned
            self.owned |= assigned
            await self._call(self._assign, self._with_names(assigned))
        log.info("Group %r: partitions assigned: %s.", self.group, listed(self._with_names(self.owned)) or "none")

    async def _lose_partitions(self) -> None:
        """Remove all partitions, because other members may own them."""
        await stop(self._reconciling)
        lost = self.owned
        self.epoch = 0
        self.reconciled = False
        self.owned = NONE
        self.target = NONE
        self._to_reassign.clear()
        self._owned_reported = True
        if lost:
            await self._call(self._lose, self._with_names(lost))

    async def _call(self, change: Change, partitions: frozenset[TopicPartition]) -> None:
        """Await a change. An exception of the caller's listener does not end the membership."""
        try:
            await change(partitions)
        except Exception:
            log.exception("Group %r: the rebalance listener failed. The rebalance continues.", self.group)

    def _with_names(self, partitions: Partitions) -> frozenset[TopicPartition]:
        """Convert topic IDs to names. Deleted topics have their last name."""
        for topic_id, _ in partitions:
            if (topic := self._engine.topics.by_id(UUID(topic_id))) is not None:
                self._names[topic_id] = topic.name
        return frozenset(
            TopicPartition(self._names[topic_id], number) for topic_id, number in partitions if topic_id in self._names
        )


def listed(partitions: Iterable[TopicPartition]) -> str:
    """Format partitions by topic: `invoices 0, orders 0-3 5`."""
    ranges: dict[str, list[list[int]]] = {}
    for topic, number in sorted(partitions):
        of_topic = ranges.setdefault(topic, [])
        if of_topic and of_topic[-1][1] == number - 1:
            of_topic[-1][1] = number
        else:
            of_topic.append([number, number])
    return ", ".join(
        " ".join([topic, *(str(first) if first == last else f"{first}-{last}" for first, last in of_topic)])
        for topic, of_topic in ranges.items()
    )
