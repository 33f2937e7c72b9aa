"""Notices that a log has lost records that this process has written, although they were acknowledged.

For each partition, it remembers where the process's records end in each leader epoch. If that epoch ends earlier in
the log, a failover or a restart has truncated it (KIP-320).

This is for the sender, who can send the records again: losses go to its log and its metrics. So it asks regularly, and
needs only Kafka's protocol. loss_watch.py reports to operators instead, about anyone's records.

Kafka's response to Produce has no leader epoch. There, records get the epoch that the partition has at the next check.
Until then, a loss shows if the log is too short. With any storage, it shows at once if a later batch gets the offset of
an earlier one.

A partition that is no longer written is checked only if its leader epoch may have changed. With `kafka://`, the
metadata shows that. On Redis, all partitions of a master get a new epoch together, so one is asked for all of them.
An idle process asks none, because a restart or a failover wakes it (engine/idleness.py).

Delayed jobs and events have no offsets yet. They are looked up if the partition has a new epoch (`DelayedWrites`).
"""

import asyncio
import logging
import math
from collections import Counter
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from typing import TYPE_CHECKING, NamedTuple, Protocol

from redbroker.base.errors import KafkaError
from redbroker.base.periodic import repeat
from redbroker.engine.idleness import Idleness
from redbroker.engine.log.reading import Read, ReadResult
from redbroker.engine.log.written_partition import UNKNOWN_EPOCH, Check, WrittenPartition

if TYPE_CHECKING:
    from uuid import UUID

    from redbroker.engine.log.committed_transactions import CommittedTransaction
    from redbroker.engine.log.log import EpochEnd
    from redbroker.engine.metadata.topic import Topic

log = logging.getLogger(__name__)

CHECK_S = 10.0
PARTITIONS_PER_S = 100
"""A process that keeps writing to very many partitions checks them less often."""
READ_BYTES = 1
"""A read returns its first batch even if that is larger."""


class KnownTopics(Protocol):
    """The part of `ClientTopics` that this module uses."""

    def by_id(self, topic_id: UUID, /) -> Topic | None: ...
    async def refresh(self) -> object: ...


class EpochLog(Protocol):
    """The part of `ClientLog` that this module uses."""

    async def epoch_end(
        self, queries: Sequence[tuple[Topic, int, int]], /, *, fail_fast: bool
    ) -> list[EpochEnd | KafkaError]: ...
    async def read(self, reads: Sequence[Read], *, max_bytes: int) -> list[ReadResult | KafkaError]: ...


class Failures(Protocol):
    """The part of `MasterFailures` that this module uses."""

    async def watch(self) -> None: ...
    async def find_last_s(self) -> float: ...


class Target(NamedTuple):
    """A partition to check, and its leader now."""

    topic: Topic
    partition: int
    written: WrittenPartition
    leader: object


class LostWrites:
    """Watches the partitions that this process has written to: `engine.lost_writes`.

    get_leader    returns, without a request, a partition's Redis master, or with `kafka://` its leader epoch
    asks_masters  whether the leaders are masters, which can restart without a change of `get_leader`
    failures      shows whether a new leader epoch comes from a move of slots; None with `kafka://`
    counts        by topic: how often a partition has lost such records
    """

    def __init__(
        self,
        topics: KnownTopics,
        epoch_log: EpochLog,
        get_leader: Callable[[Topic, int], object],
        *,
        asks_masters: bool,
        idleness: Idleness | None = None,
    ) -> None:
        self._topics = topics
        self._log = epoch_log
        self._get_leader = get_leader
        self._asks_masters = asks_masters
        self._partitions: dict[tuple[UUID, int], WrittenPartition] = {}
        self._changed_leaders: set[object] = set()  # one of their partitions had a new epoch, and the others wait
        self._check_lock = asyncio.Lock()
        self._polled_count = 0  # the partitions of the last round
        self._polled_s = 0.0  # when the last successful round began
        self.idleness = idleness or Idleness()
        self.failures: Failures | None = None
        self.counts = Counter[str]()

    def get(self, topic_id: UUID, partition: int) -> WrittenPartition | None:
        """Return what this process has written to a partition, or None."""
        return self._partitions.get((topic_id, partition))

    def list_topic_ids(self) -> list[UUID]:
        """Return the topics that this process has written to."""
        return list(dict.fromkeys(topic_id for topic_id, _ in self._partitions))

    def is_own_loss(self, topic_id: UUID, partition: int, epoch: int, offset: int) -> bool:
        """Return whether this object reports, or has reported, that `epoch` of a partition ends at `offset`."""
        written = self.get(topic_id, partition)
        return written is not None and written.is_affected(epoch, offset)

    def watch(self, topic: Topic, partition: int) -> WrittenPartition:
        """Check a partition from now on, and return the object in which its writers note their batches."""
        written = self._partitions.get((topic.id, partition))
        if written is None:
            written = WrittenPartition()
            self._partitions[topic.id, partition] = written
        return written

    async def watch_epoch(self, topic: Topic, partition: int) -> WrittenPartition:
        """Check a partition from now on, and return the object in which its writers note their delayed records.

        Storing those returns no leader epoch, so this first tries to read it. Otherwise a failover before the first
        check would not show. `failures` begins to note restarts and failovers of the masters, too.
        """
        written = self.watch(topic, partition)
        if self.failures is not None:
            await self.failures.watch()
        if written.leader_epoch == UNKNOWN_EPOCH:
            [result] = await self._log.epoch_end([(topic, partition, UNKNOWN_EPOCH)], fail_fast=True)
            if not isinstance(result, KafkaError) and written.leader_epoch == UNKNOWN_EPOCH:
                written.leader_epoch = result.leader_epoch
        return written

    def watch_transaction(self, topic: Topic, partition: int, transaction: CommittedTransaction) -> None:
        """Check from now on that a transaction stays committed in a partition.

        Without `_asks_masters` (through `kafka://`), `_get_leader` returns the leader epoch in the metadata.
        """
        written = self.watch(topic, partition)
        written.transactions.latest.append(transaction)
        leader = self._get_leader(topic, partition)
        if not self._asks_masters and written.leader_epoch == UNKNOWN_EPOCH and isinstance(leader, int):
            written.leader_epoch = leader  # so that the first check already notices a new epoch

    def note_vanished(self, topic: Topic) -> None:
        """Log and count the records of a topic that is gone, because Redis has gone back to before its creation.

        Losses that a check has found earlier are reported first. Then all other offsets up to the end of this process's
        records count as lost.
        """
        for partition in range(topic.partitions):
            written = self._partitions.pop((topic.id, partition), None)
            if written is None:
                continue
            self._report_losses(topic, partition, written)
            if written.end_offset:
                self._report(topic, partition, range(written.end_offset))

    async def run(self) -> None:
        """Every `CHECK_S`, check the partitions that may have lost records, until cancelled."""
        await repeat(
            "The check for lost records", self._poll, lambda: max(CHECK_S, self._polled_count / PARTITIONS_PER_S)
        )

    async def _poll(self) -> None:
        """Run one regular check. If it finds a new leader epoch, also check the other partitions of that master."""
        async with self._check_lock:
            began_s = asyncio.get_running_loop().time()
            targets = self._choose_targets()
            self._polled_count = len(targets)
            if await self._check(targets):
                self._polled_s = began_s
            if self._changed_leaders:  # so that their other partitions need not wait for the next round
                await self._check(self._choose_targets())

    async def check(self, partitions: Collection[tuple[UUID, int]] | None = None) -> bool:
        """Log and count the losses of these partitions, or of all. Return False if some must be asked again."""
        async with self._check_lock:
            return await self._check(self._list_targets(self._partitions if partitions is None else partitions))

    def _list_targets(self, partitions: Collection[tuple[UUID, int]]) -> list[Target]:
        """Return those of these partitions that are watched, and forget those of deleted topics."""
        targets = []
        for topic_id, partition in list(partitions):
            topic = self._topics.by_id(topic_id)
            written = self.get(topic_id, partition)
            if topic is None:
                self._partitions.pop((topic_id, partition), None)
            elif written is not None:
                targets.append(Target(topic, partition, written, self._get_leader(topic, partition)))
        return targets

    def _choose_targets(self) -> list[Target]:
        """Return the partitions that need a check, and of each master the one whose check is the oldest.

        If that one still has its epoch, the master has not restarted since any of the other checks.

        A `leader` is the partition's Redis master, or through `kafka://` (no `_asks_masters`) its leader epoch.
        `_changed_leaders` are masters on which the last check found a new epoch, so all their partitions are checked.
        An idle process that was checked since its last use adds no oldest one: a restart or failover wakes it.
        """
        now_s = asyncio.get_running_loop().time()
        targets = self._list_targets(self._partitions)
        targets.sort(key=lambda target: target.written.last_check.began_s)
        is_quiet = self.idleness.is_idle and self._polled_s > self.idleness.last_use_s
        chosen = []
        asked_masters = set()
        for target in targets:
            if target.leader in self._changed_leaders:
                target.written.last_check = target.written.last_check._replace(leader=None)  # until a check succeeds
            if target.written.needs_check(target.leader, now_s):
                chosen.append(target)
            elif self._asks_masters and not is_quiet and target.leader not in asked_masters:
                asked_masters.add(target.leader)
                chosen.append(target)
        self._changed_leaders.clear()
        return chosen

    async def _check(self, targets: list[Target]) -> bool:
        """Report the losses of these partitions, and return whether all have responded.

        It looks for three kinds: records after the end of their leader epoch, delayed records that are missing, and
        committed transactions that are aborted now.
        """
        try:
            have_responded = await self._compare(targets)
            for target in targets:
                await self._look_up_doubtful_jobs(target)
                have_responded &= await self._read_doubtful_transactions(target)
            if any(target.written.lost_ranges for target in targets):
                await self._topics.refresh()  # the offsets also begin again if a topic was deleted and created again
        except KafkaError as error:
            log.debug("The records that were sent will be checked later: %s", error)
            return False
        for target in targets:
            if self._topics.by_id(target.topic.id) is not None:
                self._report_losses(target.topic, target.partition, target.written)
        return have_responded

    async def _compare(self, targets: list[Target]) -> bool:
        """Note the records after the end of each remembered epoch as lost, and return whether all have responded.

        Raises KafkaError.

        `end_by_epoch` has where this process's records end in each leader epoch. An end of 0 compares nothing, and only
        asks whether the epoch is over. If it is, the partition's last transactions and its delayed records may be
        marked for the look-ups that follow in `_check`. `rewind_count` grows if an append proves a loss meanwhile.
        """
        began_s = asyncio.get_running_loop().time()
        queries: list[tuple[Topic, int, int]] = []
        expectations: list[tuple[Target, Check, dict[int, int], int]] = []
        for target in targets:
            ends = dict(target.written.end_by_epoch) or {target.written.leader_epoch: 0}  # it has only delayed jobs
            if target.written.transactions.latest and target.written.leader_epoch != UNKNOWN_EPOCH:
                ends.setdefault(target.written.leader_epoch, 0)  # with `kafka://`, new records have no epoch yet
            queries += [(target.topic, target.partition, epoch) for epoch in ends]
            check = Check(began_s, target.written.write_count, target.leader)
            expectations.append((target, check, ends, target.written.rewind_count))
        epoch_ends = await self._find_ends(queries)
        failed_s = await self._find_last_failure_s(queries, epoch_ends)
        results = iter(epoch_ends)
        have_responded = True
        for target, check, ends, rewind_count in expectations:
            is_outdated = target.written.rewind_count != rewind_count  # other records may have these offsets now
            must_repeat = is_outdated
            for epoch, end in ends.items():
                result = next(results)
                if isinstance(result, KafkaError):
                    must_repeat |= result.retriable
                    continue
                if end and not is_outdated:
                    target.written.compare(epoch, end, result)
                if epoch not in (UNKNOWN_EPOCH, result.leader_epoch):
                    target.written.transactions.note_epoch_end(result.end_offset)
                self._note_epoch(target, result.leader_epoch, began_s, failed_s)
            if must_repeat:
                have_responded = False
            else:
                target.written.last_check = check
                target.written.transactions.forget_earlier()
        return have_responded

    async def _read_doubtful_transactions(self, target: Target) -> bool:
        """Note each transaction as lost that is aborted now, and return whether all are decided. Raises KafkaError.

        One that cannot be read, as without the permission, counts as committed.

        `doubtful` has committed transactions whose marker a failover may have lost. A skipped one stays there for the
        next check.
        """
        doubtful = target.written.transactions.doubtful
        for transaction in list(doubtful):
            read = Read(target.topic, target.partition, transaction.offsets.start, READ_BYTES, committed=True)
            [result] = await self._log.read([read], max_bytes=READ_BYTES)
            if isinstance(result, KafkaError):
                if result.retriable:
                    continue
            elif not result.batches:
                if result.last_stable_offset <= read.offset < result.high_watermark:  # an open transaction hides it
                    continue
            elif transaction.is_aborted(result):
                target.written.note_aborted(transaction)
            doubtful.remove(transaction)
        return not doubtful

    async def _find_last_failure_s(
        self, queries: list[tuple[Topic, int, int]], epoch_ends: list[EpochEnd | KafkaError]
    ) -> float:
        """Return when a master may last have failed, if a partition with delayed jobs has a new epoch; else inf."""
        if self.failures is None:
            return math.inf
        for (topic, partition, _), end in zip(queries, epoch_ends, strict=True):
            written = self.get(topic.id, partition)
            if written is None or written.delayed_jobs is None or isinstance(end, KafkaError):
                continue
            if end.leader_epoch != written.leader_epoch:
                return await self.failures.find_last_s()
        return math.inf

    def _note_epoch(self, target: Target, epoch: int, began_s: float, failed_s: float) -> None:
        """Remember a partition's current leader epoch, which a check that began at `began_s` has read.

        A new epoch lets the next check ask all partitions of that master. It also marks the delayed records as
        `are_doubtful`, so that they are looked up. That is needless if the last failure of a master, at `failed_s`, was
        before the last check: then only their slot has moved.
        """
        written = target.written
        has_changed = written.leader_epoch not in (epoch, UNKNOWN_EPOCH)
        if self._asks_masters and has_changed:
            self._changed_leaders.add(target.leader)
        written.leader_epoch = epoch
        jobs = written.delayed_jobs
        if jobs is None:
            return
        if has_changed and failed_s > written.last_check.began_s:
            jobs.are_doubtful = True
        if not jobs.are_doubtful:
            jobs.forget_needless(began_s)
        if jobs.is_empty:
            written.delayed_jobs = None

    async def _look_up_doubtful_jobs(self, target: Target) -> None:
        """If Redis may have lost delayed jobs of a partition, ask for them. Warn unless it has them all."""
        jobs = target.written.delayed_jobs
        if jobs is None or not jobs.are_doubtful:
            return
        with suppress(KafkaError):  # as from a worker that does not know the call
            if await jobs.are_stored():
                jobs.are_doubtful = False
                return
        target.written.delayed_jobs = None
        log.warning(
            "%s:%d: Redis has restarted or failed over. If it has gone back to older data, delayed %s that this"
            " process has sent since %s may be lost. `redbroker doctor` shows how to prevent such losses.%s",
            target.topic.name,
            target.partition,
            jobs.noun,
            datetime.fromtimestamp(jobs.sent_ms / 1000, UTC).isoformat(timespec="seconds"),
            "" if self._asks_masters else " Through workers, a harmless move of hash slots can look the same.",
        )

    async def _find_ends(self, queries: list[tuple[Topic, int, int]]) -> list[EpochEnd | KafkaError]:
        """Return where each (topic, partition, epoch) ends. An unknown epoch stands for the current one."""
        if not queries:
            return []
        results = await self._log.epoch_end(queries, fail_fast=True)
        current_queries = {}
        for index, ((topic, partition, epoch), result) in enumerate(zip(queries, results, strict=True)):
            if epoch == UNKNOWN_EPOCH and not isinstance(result, KafkaError):
                current_queries[index] = (topic, partition, result.leader_epoch)
        if current_queries:
            current_results = await self._log.epoch_end(list(current_queries.values()), fail_fast=True)
            for index, result in zip(current_queries, current_results, strict=True):
                results[index] = result
        return results

    def _report_losses(self, topic: Topic, partition: int, written: WrittenPartition) -> None:
        """Log and count each loss of a partition that waits for its report."""
        for offsets in written.lost_ranges:
            written.losses.append(offsets.start)
            self._report(topic, partition, offsets)
        written.lost_ranges.clear()

    def _report(self, topic: Topic, partition: int, offsets: range) -> None:
        """Log and count that a partition has lost these offsets."""
        self.counts[topic.name] += 1
        log.error(
            "%s:%d has lost records that this process has sent, although they were acknowledged: a failover or a"
            " restart removed the offsets %d to %d. They may be gone for good, even if they are results of a handler"
            " or stream. Fix: check which records the topic lacks, and send them again or let their source records be"
            " handled again. `redbroker doctor` shows how to prevent such losses.",
            topic.name,
            partition,
            offsets.start,
            offsets.stop - 1,
        )
