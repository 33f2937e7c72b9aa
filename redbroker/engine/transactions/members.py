"""The transactions of group members that use the SDK.

The transactional id is made from group and member. So when the session of a member ends, its open transaction is
aborted at once. Otherwise consumers would wait for it until its time-out.
"""

import asyncio
import contextlib
import logging
from collections.abc import Collection
from typing import TYPE_CHECKING

from redbroker.base.errors import KafkaError
from redbroker.engine.rules.transaction import ONGOING

if TYPE_CHECKING:
    from redbroker.engine.transactions.transactions import Transactions


log = logging.getLogger(__name__)


def transactional_id_of(group: str, member: str) -> str:
    """Return the transactional id of a member. `member` is its member id, or the instance id of a static member."""
    return f"{group}/{member}"


async def abort_member_transactions(transactions: Transactions, group: str, members: Collection[str]) -> None:
    """Abort the open transactions of members that the group has removed, or that a snapshot has brought back.

    If a member has died after it decided the outcome, the missing markers are written.
    """

    async def abort(name: str) -> None:
        transaction = await transactions.get(name)
        if transaction is not None and transaction.is_ending:
            with contextlib.suppress(KafkaError):  # this process goes on writing them
                await transactions.finish(name)
            return
        # An unrelated producer may have an id of the same form. So abort only a transaction that includes this group.
        if transaction is None or transaction.state != ONGOING or group not in transaction.groups:
            return
        if await transactions.abort(name, transaction.number):
            log.info("A transaction of %r is aborted, because its member cannot end it.", name)

    await asyncio.gather(*(abort(transactional_id_of(group, member)) for member in members))
