"""A consumer's membership in its group, with the protocol of KIP-848.

    heartbeat ──► response with the target assignment ──► reconcile: revoke, report it, then assign
        ▲                                                      │
        └── the group or its topics change, or the interval ends

Heartbeats have their own task, so a slow listener or a busy caller does not end the session. They use the same state
machine as members that connect to the Kafka port, but on Redis it runs in this process. There, changes of the group
arrive as notifications, so a rebalance takes milliseconds and not heartbeat intervals.
"""

import asyncio
import logging
import socket
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable
from typing import TYPE_CHECKING
from uuid import UUID, uuid4

from redbroker.base.background import cancel_and_wait, start_own_task
from redbroker.base.backoff import Backoff
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.progress import DueStep, RerunCause
from redbroker.base.types import TopicPartition
from redbroker.client.config import warn_once
from redbroker.client.consumer.presence import MemberPresence
from redbroker.client.consumer.shared_jitter import wait_for_jitter
from redbroker.client.consumer.wakeup import Wakeup
from redbroker.engine.rules.assigned_group import HeartbeatResponse
from redbroker.engine.rules.assignors import NO_PARTITIONS, Partitions
from redbroker.engine.rules.consumer_group import ConsumerHeartbeat
from redbroker.engine.rules.member_label import is_generated
from redbroker.engine.rules.reconciliation import LEAVE, LEAVE_STATIC

if TYPE_CHECKING:
    from redbroker.client.consumer.config import ConsumerConfig
    from redbroker.engine.interface import ClientEngine
    from redbroker.engine.rules.member_label import MemberLabel


log = logging.getLogger(__name__)

SESSION_CHECK_S = 0.001
"""A valid session is not checked again for so long. Handlers ask twice for each record."""
SPREAD_S = 0.005
"""After a change, processes send their heartbeats within this time, and not all at once."""
RETRY_S = 0.1
MENTION_AFTER_S = 3.0
"""A member that waits longer for partitions of other members says so, at the level INFO."""
EXPLAIN_AFTER_S = 30.0
"""A member that waits longer for partitions of other members warns. Their handlers may take `drain_s` to finish."""
REMOVED = frozenset({ErrorCode.UNKNOWN_MEMBER_ID, ErrorCode.FENCED_MEMBER_EPOCH})
"""The group has removed this member, which may join again."""

UNCHANGED_TIMEOUT = -1
"""Kafka's value for a rebalance timeout that is the same as in the last heartbeat."""

Change = Callable[[frozenset[TopicPartition]], Awaitable[None]]


class Membership:
    """One member of one group. It awaits `assign`, `revoke` and `lose` with the partitions that change.

    It asks for `default_assignor` if `group_remote_assignor` is not set. Unlike that setting, this is only a wish: if
    the brokers lack that assignor, the member joins without it.

    `ids_to_remove` is shared with the earlier and later members of the same consumer. It has the id of the last one,
    unless that has left the group. The next one removes it before it joins, so that it need not wait for its session.
    """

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
        reruns: Counter[RerunCause],
        ids_to_remove: set[str],
        default_assignor: str | None = None,
        label: MemberLabel | None = None,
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
        self._reruns = reruns
        self._ids_to_remove = ids_to_remove
        self._assignor = config.group_remote_assignor or default_assignor
        self._label = label
        # Only handlers and streams have a label. No process comes back for the records of a generated name.
        self._owes_topics = label is not None and not is_generated(self.group, pid=label.pid)
        self.member_id = str(uuid4())
        self.epoch = 0  # 0: not a member yet, so the next heartbeat joins
        self.owned: Partitions = NO_PARTITIONS  # what this member reads now
        self.target: Partitions = NO_PARTITIONS  # what the group wants it to read
        self.reconciled = False  # whether the group has assigned all partitions of the target
        self.fatal: KafkaError | None = None
        """The error that ended the membership."""
        self.last_error: KafkaError | None = None
        self.transaction_lock = asyncio.Lock()
        """Held while a transaction with the id and epoch of this member is stored."""
        self.epoch_changed = asyncio.Event()
        """Set at each new epoch: the group then knows which partitions this member has given up."""
        self._wakeup = Wakeup()
        self._presence = MemberPresence(
            engine,
            self.group,
            self.member_id,
            on_return=self._wakeup.wake,
            on_group_change=self._wakeup.wake if engine.is_remote else None,  # on Redis, a notification comes first
        )
        self._owned_reported = True  # whether the group knows `owned`
        self._reconciling: asyncio.Task[None] | None = None
        self._to_reassign: set[TopicPartition] = set()
        self._topic_names: dict[str, str] = {}  # topic names by ID, also of deleted topics
        self._confirmed_s = 0.0  # send time of the last heartbeat with a response
        self._next_session_check_s = 0.0
        self._warned_s = -1.0  # `_confirmed_s` at the last warning about the session
        self._waits_since_s: float | None = None  # None unless it waits for other members
        self._wait_level = logging.NOTSET  # of the last log line about this wait
        self._responded = asyncio.Event()
        self._is_heartbeat_due = True
        self._heartbeat_count = 0  # of those that have succeeded
        self._ended = False
        self._is_joining = False  # the group may have accepted this member, but its response has not arrived
        self._backoff = Backoff(RETRY_S, jitter=(0.5, 1.5))
        self._instance_id_backoff = Backoff(RETRY_S)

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
        if not self.reconciled:  # it still waits for partitions, so it asks more often
            interval_ms = min(interval_ms, settings.group_consumer_settle_interval_ms)
        return min(interval_ms / 1000, self._session_s / 3)

    @property
    def rebalancing(self) -> bool:
        """Whether this member joins, or partitions are still to be assigned or revoked."""
        return self.epoch <= 0 or not self.reconciled or self.owned != self.target

    @property
    def is_session_overdue(self) -> bool:
        """Whether the session may have ended: by its timeout, or because others took this process for dead."""
        if not self._confirmed_s:  # no heartbeat has succeeded yet
            return False
        now_s = asyncio.get_running_loop().time()
        if now_s < self._next_session_check_s:
            return False
        silent_s = now_s - self._confirmed_s
        if silent_s > self._session_s or self._presence.may_have_lost(silent_s):
            return True
        self._next_session_check_s = now_s + SESSION_CHECK_S
        return False

    @property
    def _has_timed_out(self) -> bool:
        """Whether the group has responded to no heartbeat for the session timeout."""
        return self._confirmed_s > 0 and asyncio.get_running_loop().time() - self._confirmed_s > self._session_s

    @property
    def _waits_for_others(self) -> bool:
        """Whether other members still own partitions of this one, which has none left to give up itself."""
        return not self.reconciled and self.owned <= self.target

    def list_due_steps(self) -> list[DueStep]:
        """Return the step `join` until a due heartbeat has succeeded, or while others own partitions of this member.

        The check for stalls reports a step whose `marker` stays the same for too long.
        """
        if self._is_heartbeat_due or self._has_timed_out:
            return [DueStep("join", partition=None, marker=self._heartbeat_count, reason=self.last_error)]
        if self._waits_for_others:
            reason = "other members still own partitions of this one"
            return [DueStep("join", partition=None, reason=reason, is_logged=False)]  # see `_log_wait_for_others`
        return []

    async def run(self) -> None:
        """Send heartbeats until cancelled, or until an error ends the membership and is stored in `fatal`.

        A heartbeat follows after the interval, or earlier if the group or a topic changes.
        """
        unwatch = self._engine.topics.watch(self._wakeup.wake)
        # Until then, it waits for the session of an earlier process with the same `group_instance_id` to expire.
        instance_id_deadline_s = asyncio.get_running_loop().time() + 2 * self._session_s
        # Presence lets members take over from a dead process early. A static member's partitions wait for its restart.
        is_static = self._config.group_instance_id is not None
        presence_task = None if is_static else start_own_task(self._presence.run())
        try:
            while self.fatal is None:
                version = self._engine.groups.version(self.group)
                self._is_heartbeat_due = True
                try:
                    await self._remove_earlier_member()
                    await self._send_heartbeat()
                except KafkaError as error:
                    await self._handle_error(error, instance_id_deadline_s)
                    continue
                self._is_heartbeat_due = False
                self._heartbeat_count += 1
                await self._wakeup.wait(self._engine.groups.wait_for_change(self.group, version, self._interval_s))
                await wait_for_jitter(self._engine, self.group, SPREAD_S)
        finally:
            unwatch()
            self._ended = True
            self._responded.set()  # no other response will arrive
            await cancel_and_wait(self._reconciling, presence_task)

    async def confirm_session(self) -> None:
        """Return at once unless the session is overdue; otherwise wait for a new heartbeat.

        Without such a heartbeat, the group may have given the partitions to other members, so their records must not be
        polled. If the membership has ended, no heartbeat will come: then this raises `fatal`, or RuntimeError.
        """
        while self.is_session_overdue:
            if self._ended:
                raise self.fatal or RuntimeError("This consumer was closed, or has left its group.")
            await self.wait_for_heartbeat()

    async def wait_for_heartbeat(self) -> None:
        """Send a heartbeat now, and wait for the response. It may contain a new member epoch."""
        self._responded.clear()
        self._wakeup.wake()
        await self._responded.wait()

    def reassign(self, partition: TopicPartition) -> None:
        """Take a partition from the consumer and assign it again, in the background, to restart at its commit.

        This happens only in this process: for the group, the member owns the partition all the time.
        """
        self._to_reassign.add(partition)
        self._start_reconciling()

    async def leave(self) -> None:
        """Leave the group; a failure is only logged. A static member keeps its partitions until its session expires."""
        if self.epoch <= 0 and not self._is_joining:  # not a member, and no request to join is unanswered
            return
        try:
            await self._send_leave(self.member_id)
        except KafkaError as error:
            if self.epoch <= 0:  # it may never have joined, so a warning would mislead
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
        self.owned = NO_PARTITIONS
        self.target = NO_PARTITIONS

    async def _send_leave(self, member_id: str) -> None:
        """Send the heartbeat with which a member leaves. Raises KafkaError."""
        instance_id = self._config.group_instance_id
        epoch = LEAVE if instance_id is None else LEAVE_STATIC
        await self._engine.groups.consumer_heartbeat(self.group, ConsumerHeartbeat(member_id, epoch, instance_id))
        self._ids_to_remove.discard(member_id)

    async def _remove_earlier_member(self) -> None:
        """Send the request to leave for an earlier member of this consumer that could not. Raises retriable errors.

        Otherwise its partitions would be blocked until its session expires. This member's id is noted for a successor.
        To join with the earlier id would not do: the group would then accept commits that are still on their way.
        """
        for member_id in self._ids_to_remove - {self.member_id}:
            try:
                await self._send_leave(member_id)
            except KafkaError as error:
                if error.retriable:
                    raise
                self._ids_to_remove.discard(member_id)  # it is gone already, or the join will report the same error
        self._ids_to_remove.add(self.member_id)

    # --- heartbeats ----------------------------------------------------------------------------------------------

    async def _send_heartbeat(self) -> None:
        """Send one heartbeat, and store the member epoch and the target assignment from its response.

        If the target differs from the partitions that this member owns, start the task that revokes and assigns them.
        """
        had_expired = self._warn_if_session_overdue()
        was_reported = self._owned_reported
        sent_owned = self.owned
        sent_s = asyncio.get_running_loop().time()
        self._is_joining = self.epoch == 0
        response: HeartbeatResponse = await self._engine.groups.consumer_heartbeat(self.group, self._build_heartbeat())
        self._is_joining = False
        # Check again, because the event loop may have been blocked during the request.
        if had_expired or self._warn_if_session_overdue():
            self._warned_s = sent_s  # equal to the new `_confirmed_s`, which prevents a second warning for this gap
        self._confirmed_s = sent_s  # not the current time: the response may have waited for a blocked event loop
        if not was_reported and self.owned == sent_owned:  # the group now knows the current `owned`
            self._owned_reported = True
        if self.epoch == 0:  # this heartbeat has joined the group
            self._waits_since_s = None
            log.info("Group %r: joined as member %s.", self.group, self.member_id)
        if response.member_epoch != self.epoch:
            self._presence.check_soon()  # members may have joined, whose processes it must watch
            self.epoch_changed.set()
        self.epoch = response.member_epoch
        self.reconciled = response.reconciled
        self.last_error = None
        if response.assigned is not None:
            await self._load_assigned_topics(response.assigned)
            self.target = response.assigned
        self._log_wait_for_others()
        self._responded.set()
        if self.target != self.owned:
            self._start_reconciling()

    def _start_reconciling(self) -> None:
        """Start the task that changes `owned` to `target`, unless it runs already or the membership has ended."""
        if not self._ended and (self._reconciling is None or self._reconciling.done()):
            self._reconciling = start_own_task(self._reconcile())

    async def _load_assigned_topics(self, assigned: Partitions) -> None:
        """Reload the topics if an assigned one is unknown. With kafka://, raise a retriable error if it still is.

        Partitions that the member owns already cause no error: their topic was known, and so is deleted.
        """
        if not self._knows_topics(assigned):
            await self._engine.topics.reload()  # another process has just created the topic
        if self._engine.is_remote and not self._knows_topics(assigned - self.owned):
            raise KafkaError(ErrorCode.UNKNOWN_TOPIC_ID, "Not all brokers know an assigned topic yet.")

    def _knows_topics(self, partitions: Partitions) -> bool:
        topic_ids = {topic_id for topic_id, _ in partitions}
        return all(self._engine.topics.by_id(UUID(topic_id)) is not None for topic_id in topic_ids)

    def _build_heartbeat(self) -> ConsumerHeartbeat:
        """Return the next heartbeat. The first one has all fields; later ones leave out what has not changed."""
        config = self._config
        is_joining = self.epoch == 0
        # A broker repeats the assignment of a lost response only if the next heartbeat has all fields.
        may_have_lost_response = self._engine.is_remote and self.last_error is not None
        # A restored Redis can know this member, with the same epoch, as the owner of an earlier topic of that name.
        # The group then sees no change, and would not send that assignment, also if the member owns nothing by now.
        may_miss_assignment = not self.owned or not self._knows_topics(self.owned)
        sends_all_fields = is_joining or may_have_lost_response or may_miss_assignment
        owned: Partitions | None
        if is_joining:
            owned = NO_PARTITIONS
        elif sends_all_fields or not self._owned_reported:
            owned = self.owned
        else:
            owned = None  # unchanged
        return ConsumerHeartbeat(
            self.member_id,
            self.epoch,
            config.group_instance_id,
            rack_id=config.client_rack if is_joining else None,
            rebalance_timeout_ms=config.rebalance_timeout_ms if sends_all_fields else UNCHANGED_TIMEOUT,
            # It is sent only when joining. 0 means that the session timeout of the group applies.
            session_timeout_ms=(config.session_timeout_ms or 0) if is_joining else 0,
            topics=self._topics if sends_all_fields else None,
            pattern=self._pattern if sends_all_fields else None,
            assignor=self._assignor if is_joining else None,
            owned=owned,
            client_id=config.client_id,
            client_host=socket.gethostname(),
            label=self._label if is_joining else None,
            owes_topics=self._owes_topics and sends_all_fields,
        )

    def _warn_if_session_overdue(self) -> bool:
        """Return whether the session may have expired, and log that once for each such gap between heartbeats."""
        if self.epoch <= 0 or not self._has_timed_out:
            return False
        if self._warned_s == self._confirmed_s:  # it has warned already since the last successful heartbeat
            return True
        self._warned_s = self._confirmed_s
        silent_s = asyncio.get_running_loop().time() - self._confirmed_s
        # Warn only of a blocked event loop. An outage has the connection's warning, and a removal has its own.
        level = logging.WARNING if self._engine.pauses.was_mostly_blocked(silent_s) else logging.INFO
        log.log(
            level,
            "Group %r: no heartbeat for %.1f s. The session timeout is %.1f s, so other members may own the partitions"
            " now. Reason: %s.",
            self.group,
            silent_s,
            self._session_s,
            self._explain_silence(),
        )
        return True

    def _explain_silence(self) -> str:
        """Return why no heartbeat has succeeded since the last one."""
        silent_s = asyncio.get_running_loop().time() - self._confirmed_s
        return self._engine.pauses.explain_silence(silent_s, "run blocking code in a thread")

    def _log_wait_for_others(self) -> None:
        """Log a wait for partitions of other members: once after `MENTION_AFTER_S`, and once more as a warning."""
        if not self._waits_for_others:
            self._waits_since_s = None
            return
        if self._waits_since_s is None:
            self._waits_since_s = self._confirmed_s
            self._wait_level = logging.NOTSET
        waited_s = self._confirmed_s - self._waits_since_s
        level = logging.WARNING if waited_s > EXPLAIN_AFTER_S else logging.INFO
        if waited_s > MENTION_AFTER_S and level > self._wait_level:
            self._wait_level = level
            log.log(
                level,
                "Group %r: waiting for partitions that other members own, for %.0f s now. A running member hands"
                " them over when its work is done. One that was killed or is cut off keeps them for up to %.0f s in all"
                " (session_timeout_ms).",
                self.group,
                waited_s,
                self._session_s,
            )

    async def _handle_error(self, error: KafkaError, instance_id_deadline_s: float) -> None:
        """React to the error of a heartbeat: prepare to join again, wait before a retry, or end the membership.

        If another member has the same `group_instance_id`, the heartbeat is retried until `instance_id_deadline_s`.
        That member may be a killed earlier process of this consumer, whose session will expire soon.
        """
        previous_error = self.last_error
        self.last_error = error
        if error.code in REMOVED:
            reason = str(error)
            if self._warn_if_session_overdue():
                reason = f"{self._explain_silence()}. {error}"
            log.warning(
                "Group %r: member %s was removed and lost its partitions, so it joins again. Reason: %s",
                self.group,
                self.member_id,
                reason,
            )
            await self._lose_partitions()
            # Do not join again while a transaction is being stored. After a failover, the group can give this member
            # the same epoch again. It would then accept the old transaction, whose records the member reads again.
            await self._wait_for_transaction_end()
        elif error.retriable:
            await self._backoff.sleep()
        elif (
            error.code is ErrorCode.UNRELEASED_INSTANCE_ID
            and asyncio.get_running_loop().time() < instance_id_deadline_s
        ):
            if previous_error is None or previous_error.code is not error.code:
                log.warning(
                    "Group %r: waiting, because another member has the group_instance_id %r. If its process was killed,"
                    " its session expires within %.0f s (session_timeout_ms). If it runs, give this one another ID.",
                    self.group,
                    self._config.group_instance_id,
                    self._session_s,
                )
            await self._instance_id_backoff.sleep()
        elif error.code is ErrorCode.UNSUPPORTED_ASSIGNOR and self._assignor != self._config.group_remote_assignor:
            log.warning(
                "Group %r: the brokers lack the assignor %s, so some members may get only partitions of retry topics."
                " Fix: add it to their config group.consumer.assignors.",
                self.group,
                self._assignor,
            )
            self._assignor = None  # it was only a default and not the user's setting, so join without it
        else:
            await self._lose_partitions()
            self.fatal = error

    async def _wait_for_transaction_end(self) -> None:
        """Wait until the transaction that is being stored with this member's id and epoch has ended, if any."""
        async with self.transaction_lock:  # the transaction holds the lock, so acquiring it is the wait
            pass

    # --- assignment ----------------------------------------------------------------------------------------------

    async def _reconcile(self) -> None:
        """Revoke and assign partitions until this member owns exactly its target assignment.

        Partitions that were passed to `reassign` come first: the consumer loses them, and gets them again. Then
        partitions that are not in the target are revoked, and a heartbeat is triggered to report that. New ones are
        assigned last.
        """
        while self._to_reassign or self.owned != self.target:
            if self._to_reassign:
                partitions = self._resolve_names(self.owned) & self._to_reassign
                self._to_reassign.clear()
                await self._apply_change(self._lose, partitions)
                # A transaction may still commit offsets, and reading must start behind them.
                await self._wait_for_transaction_end()
                await self._apply_change(self._assign, partitions)
                continue
            revoked = self.owned - self.target
            if revoked:
                await self._apply_change(self._revoke, self._resolve_names(revoked))
                self.owned -= revoked
                self._owned_reported = False
                self._wakeup.wake()
                continue
            assigned = self.target - self.owned
            self.owned |= assigned
            await self._apply_change(self._assign, self._resolve_names(assigned))
        log.info(
            "Group %r: partitions assigned: %s.",
            self.group,
            format_partitions(self._resolve_names(self.owned)) or "none",
        )

    async def _lose_partitions(self) -> None:
        """Give up all partitions without a commit, because other members may own them.

        The next heartbeat joins again.
        """
        await cancel_and_wait(self._reconciling)
        lost = self.owned
        self.epoch = 0
        self.reconciled = False
        self.owned = NO_PARTITIONS
        self.target = NO_PARTITIONS
        self._to_reassign.clear()
        self._owned_reported = True
        if lost:
            self._reruns["lost_partition"] += len(lost)
            await self._apply_change(self._lose, self._resolve_names(lost))

    async def _apply_change(self, change: Change, partitions: frozenset[TopicPartition]) -> None:
        """Await `change(partitions)`.

        An exception of the caller's listener is logged, and does not end the membership.
        """
        try:
            await change(partitions)
        except Exception:
            log.exception("Group %r: the rebalance listener failed. The rebalance continues.", self.group)

    def _resolve_names(self, partitions: Partitions) -> frozenset[TopicPartition]:
        """Return the partitions with topic names instead of ids.

        A deleted topic has its last name; an unknown one is left out.
        """
        for topic_id, _ in partitions:
            if topic := self._engine.topics.by_id(UUID(topic_id)):
                self._topic_names[topic_id] = topic.name
        return frozenset(
            TopicPartition(self._topic_names[topic_id], index)
            for topic_id, index in partitions
            if topic_id in self._topic_names
        )


def format_partitions(partitions: Iterable[TopicPartition]) -> str:
    """Format partitions by topic: `invoices 0, orders 0-3 5`."""
    ranges_by_topic: dict[str, list[list[int]]] = {}  # each range is [first, last]
    for topic, index in sorted(partitions):
        ranges = ranges_by_topic.setdefault(topic, [])
        if ranges and ranges[-1][1] == index - 1:
            ranges[-1][1] = index
        else:
            ranges.append([index, index])
    descriptions = []
    for topic, ranges in ranges_by_topic.items():
        words = [str(first) if first == last else f"{first}-{last}" for first, last in ranges]
        descriptions.append(" ".join([topic, *words]))
    return ", ".join(descriptions)
