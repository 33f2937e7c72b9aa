"""What a sender needs to skip a send that an earlier attempt has stored. `handlers/call/send_memory.py` keeps them."""

import asyncio
from typing import Any, Protocol

from redbroker.client.errors import DeliveryError
from redbroker.client.producer.delivery import Delivery
from redbroker.client.types import EncodedHeaders, Sent


class StoredSend:
    """One record or job that the attempts of a handler have in common.

    `outcome` is None unless it is stored or on its way. A record has its `Delivery` there, and then its `Sent`.
    """

    __slots__ = ("outcome",)

    def __init__(self) -> None:
        self.outcome: Any = None

    async def find_position(self) -> Sent | None:
        """Return where an earlier attempt has stored this record, or None. If it is on its way, wait for that."""
        if isinstance(self.outcome, Delivery):  # it is stored also if the task that has sent it was cancelled
            try:
                self.outcome = await self.outcome
            except DeliveryError:
                self.outcome = None
                return None
        sent: Sent | None = self.outcome
        await asyncio.sleep(0)  # otherwise a loop of skipped sends would block the event loop
        return sent


class NotedSends(Protocol):
    """The part of `CallSends` that a sender uses."""

    def claim(
        self,
        options: tuple[Any, ...],
        key: bytes | None,
        value: bytes | None,
        headers: EncodedHeaders,
        *,
        is_late: bool,
    ) -> StoredSend: ...
