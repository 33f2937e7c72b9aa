"""Offsets that a transaction commits: they are pending until it ends (KIP-98, KIP-447)."""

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
        """Store offsets that are pending until the transaction with this number ends. Return an error or None for each.

        Raises the errors of `Offsets.commit` except REBALANCE_IN_PROGRESS. Also raises INVALID_TXN_STATE if the
        transaction has ended, and CONCURRENT_TRANSACTIONS if an older one has not ended in this group.

        Pass `unchecked` if `number` comes from a cache and can be outdated. The commit is then rejected unless the
        group already knows this producer, because only then can the script check the number.
        """
        unchecked_mark = b"?" if unchecked else b""
        transaction = b"%016x %d%s %s" % (producer_id, number, unchecked_mark, transactional_id.encode())
        return await self._offsets.commit(
            group, commits, member_id=member_id, epoch=epoch, instance_id=instance_id, transaction=transaction
        )

    def transactions_key(self, group: str) -> bytes:
        """Return the key of the hash that has the last transaction of each producer in a group."""
        return GroupKeys(self._prefix, group).offset_transactions

    async def end(
        self, group: str, producer_id: int, transactional_id: str, number: int, *, commits: bool, token: str = ""
    ) -> None:
        """Commit the pending offsets of a transaction if `commits`, or else drop them. The call may be repeated.

        Pass `token` if the outcome was sent to Redis but is not confirmed yet. It is the random id of that call of
        swap_transaction.lua, and nothing is changed unless that call has succeeded.
        """
        keys = GroupKeys(self._prefix, group)
        outcome_keys = (TransactionKeys(self._prefix, transactional_id).transaction,) if token else ()
        script_keys = (keys.offsets, keys.offset_transactions, keys.pending_offsets, *outcome_keys)
        args = (f"{producer_id:016x}", number, transactional_id, int(commits), token)
        await self._groups.write(group, "end_offsets", script_keys, args)
