"""Checks that Redis still has what a handler's transaction builds on: its records, and the member's earlier commits.

A loss can take a record after it was read. If a transaction has written that record, as with a retry, it is written and
handled again. So the results of the lost one must not be stored.

The check runs while the transaction is open. If Redis goes back to an earlier state after that, it loses the
transaction, too.
"""

import asyncio
import logging
from collections.abc import Collection
from typing import TYPE_CHECKING, NamedTuple

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.client.consumer.commit_reach import CommitReach, measure_reach

if TYPE_CHECKING:
    from redbroker.base.types import TopicPartition
    from redbroker.client.consumer.commits import Commits
    from redbroker.client.consumer.partition_state import PartitionState
    from redbroker.engine.interface import ClientEngine
    from redbroker.engine.metadata.topic import Topic

log = logging.getLogger(__name__)

TRUNCATION_CHECK_S = 1.0
"""How long a transaction waits for the logs of its records. One master that hangs must not stop all results."""


class ReadPosition(NamedTuple):
    """How far a partition was read, and in which leader epoch."""

    state: PartitionState
    topic: Topic
    offset: int
    leader_epoch: int


class TransactionBasis:
    """The positions of the `partitions` of a transaction, and all commits of its member, when it was requested.

    They are copied, because the member forgets them if it loses a partition between two attempts.
    """

    def __init__(self, group: str, commits: Commits, partitions: Collection[TopicPartition]) -> None:
        self._group = group
        self._commits = commits
        self._positions: list[ReadPosition] = []
        self._confirmed: dict[TopicPartition, CommitReach] = {}
        self._truncated: list[PartitionState] = []
        for state in commits.list_assigned():
            if state.confirmed.offset >= 0:
                self._confirmed[state.partition] = state.confirmed
            if state.partition in partitions and state.topic is not None and state.record_epoch >= 0:
                self._positions.append(ReadPosition(state, state.topic, state.position, state.record_epoch))

    async def find_loss(self, engine: ClientEngine, *, checks_commits: bool) -> KafkaError | None:
        """Return why the transaction must not be committed, or None. For a loss, the code is FENCED_MEMBER_EPOCH.

        A failover may have lost the records that it was made from. With `checks_commits`, an earlier commit of the
        member that is no longer stored counts, too. An error that prevents the check is returned as it is.
        """
        try:
            self._truncated = await self._find_truncated(engine)
        except KafkaError as error:
            return error
        if self._truncated:
            message = f"{self._truncated[0].partition} has lost records that the member has read"
            return KafkaError(ErrorCode.FENCED_MEMBER_EPOCH, message)
        if not checks_commits or not self._confirmed:
            return None
        try:
            stored = await engine.offsets.fetch(self._group, list(self._confirmed))
        except KafkaError as error:
            return error
        for partition, commit in stored.items():
            if measure_reach(commit.offset, commit.metadata).is_behind(self._confirmed[partition]):
                return KafkaError(ErrorCode.FENCED_MEMBER_EPOCH, "an earlier commit of the member is not stored")
        return None

    async def repair_truncations(self) -> None:
        """Report the truncations that `find_loss` has found, and let their partitions begin again. Raises KafkaError.

        The fetcher may not notice them for a long time, because it does not read a paused partition. Partitions that
        are in a rebalance, or no longer assigned, begin again anyway.
        """
        check_truncation = self._commits.check_truncation
        for state in self._truncated:
            if check_truncation is not None and not state.rebalancing and state in self._commits.list_assigned():
                await check_truncation(state)

    async def _find_truncated(self, engine: ClientEngine) -> list[PartitionState]:
        """Return the partitions whose log ends before their position. Those that do not respond count as whole.

        Raises FENCED_LEADER_EPOCH if a log has had a restart or failover, and it is not known yet what it has kept.
        """
        if not self._positions:
            return []
        queries = [(read.topic, read.state.partition.partition, read.leader_epoch) for read in self._positions]
        try:
            async with asyncio.timeout(TRUNCATION_CHECK_S):
                ends = await engine.log.epoch_end(queries, fail_fast=True)
        except (KafkaError, TimeoutError) as error:
            log.debug("Group %r: the records of a transaction are not checked: %r", self._group, error)
            return []
        truncated = []
        for position, end in zip(self._positions, ends, strict=True):
            if isinstance(end, KafkaError):
                if end.code is ErrorCode.FENCED_LEADER_EPOCH:
                    raise end
            elif 0 <= end.end_offset < position.offset:  # -1: the log does not know that epoch
                truncated.append(position.state)
        return truncated
