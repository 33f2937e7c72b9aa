"""Offsets that a transaction commits: they are pending until it ends (KIP-98, KIP-447)."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from redbroker.engine.keys import GroupKeys, TransactionKeys

if TYPE_CHECKING:
    from redbroker.base.errors import KafkaError
    from redbroker.engine.groups.groups import Groups
    from redbroker.engine.groups.offsets import Commit, Offsets
    from redbroker.settings.config import Settings


class PendingOffsets:
    """The pending offsets of all groups in one key space."""

    def __init__(self, groups: Groups, offsets: Offsets, settings: Settings) -> None:
        self._groups = groups
        self._offsets = offsets
        self._prefix = settings.key_prefix

    async def commit(
        self,
        group: str,
        commits: Sequence[Commit],
        producer_id: int,
        transactional_id: str,
        number: int,
        *,
        member_id: str = "",
        epoch: int = -1,
        instance_id: str | None = None,
        unchecked: bool = False,
    ) -> list[KafkaError | None]:
        """Store offsets in the transaction with this number. Errors as `Offsets.commit`, but no REBALANCE_IN_PROGRESS.

        INVALID_TXN_STATE: the transaction has ended. CONCURRENT_TRANSACTIONS: an older one has not ended here.
        `unchecked`: the number can be outdated. Then a group that does not know the producer rejects it.
        """
        words = b"%016x %d%s %s" % (producer_id, number, b"?" * unchecked, transactional_id.encode())
        return await self._offsets.commit(
            group, commits, member_id=member_id, epoch=epoch, instance_id=instance_id, transaction=words
        )

    def transactions_key(self, group: str) -> bytes:
        """The key with the transactions of a group."""
        return GroupKeys(self._prefix, group).offset_transactions

    async def end(
        self, group: str, producer_id: int, transactional_id: str, number: int, *, commits: bool, token: str = ""
    ) -> None:
        """Commit the pending offsets of a transaction, or drop them. It may be repeated. `token`: `Markers.write`."""
        keys = GroupKeys(self._prefix, group)
        outcome = (TransactionKeys(self._prefix, transactional_id).transaction,) if token else ()
        names = (keys.offsets, keys.offset_transactions, keys.pending_offsets, *outcome)
        args = (f"{producer_id:016x}", number, transactional_id, int(commits), token)
        await self._groups.write(group, "end_offsets", names, args)
