"""Offsets that a transaction commits: they are pending until it ends (KIP-98, KIP-447)."""

from __future__ import annotations

from collections.abc import Awaitable, Sequence
from typing import TYPE_CHECKING

from redbroker.engine.keys import GroupKeys, TransactionKeys

if TYPE_CHECKING:
    from redbroker.config import Settings
    from redbroker.engine.groups.groups import Groups
    from redbroker.engine.groups.offsets import Commit, Offsets
    from redbroker.errors import KafkaError


class PendingOffsets:
    """The pending offsets of all groups in one key space."""

    def __init__(self, groups: Groups, offsets: Offsets, settings: Settings) -> None:
        self._groups, self._offsets, self._prefix = groups, offsets, settings.key_prefix

    async def commit(
        self, group: str, commits: Sequence[Commit], producer_id: int, transactional_id: str, number: int, *,
        member_id: str = "", epoch: int = -1, instance_id: str | None = None,
    ) -> list[KafkaError | None]:  # fmt: skip
        """Store offsets in the transaction with this number. Errors as `Offsets.commit`, but no REBALANCE_IN_PROGRESS.

        INVALID_TXN_STATE: the transaction has ended. CONCURRENT_TRANSACTIONS: an older one has not ended here.
        """
        words = b"%016x %d %s" % (producer_id, number, transactional_id.encode())
        return await self._offsets.commit(
            group, commits, member_id=member_id, epoch=epoch, instance_id=instance_id, transaction=words
        )

    def transactions_key(self, group: str) -> bytes:
        """The key with the transactions of a group."""
        return GroupKeys(self._prefix, group).offset_transactions

    async def end(self, group: str, producer_id: int, transactional_id: str, number: int, *, commits: bool) -> None:
        """Commit the pending offsets of a transaction, or drop them. It may be repeated."""
        args = (f"{producer_id:016x}", number, transactional_id, int(commits), "")
        await self._groups.write(group, "end_offsets", self._keys(group), args)

    def send_end(
        self, group: str, producer_id: int, transactional_id: str, number: int, *, commits: bool, token: str
    ) -> Awaitable[object]:
        """The same behind the outcome of the transaction (see `Markers.send`). It is submitted before this returns."""
        keys = (*self._keys(group), TransactionKeys(self._prefix, transactional_id).transaction)
        args = (f"{producer_id:016x}", number, transactional_id, int(commits), token)
        return self._groups.run(group, "end_offsets", keys, args)

    def _keys(self, group: str) -> tuple[bytes, ...]:
        keys = GroupKeys(self._prefix, group)
        return keys.offsets, keys.offset_transactions, keys.pending_offsets
