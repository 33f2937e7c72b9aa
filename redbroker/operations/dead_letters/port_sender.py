"""Sends dead letters, and stores which were sent: through the Kafka port."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from redbroker.admin.remote.connection import checked
from redbroker.admin.remote.producer import PortProducer
from redbroker.base.backoff import Backoff
from redbroker.base.errors import UsageError

if TYPE_CHECKING:
    from redbroker.admin.remote.through_port import Port
    from redbroker.engine.log.offset_ranges import OffsetRanges
    from redbroker.engine.metadata.topic import Topic


class PortSender:
    """Like `Sender`."""

    def __init__(self, port: Port, topic: Topic, holder: str) -> None:
        self.cluster, self._topic, self._holder = port, topic, holder
        self.producer = PortProducer(port, skips=True)

    async def lease(self, *, release: bool = False) -> int:
        """Take, renew or end the lease. Returns for how many ms another process has it."""
        return await self._ask(release=release)

    async def mark(self, letters: Sequence[tuple[int, int]], resent: Sequence[OffsetRanges]) -> None:
        """Store that letters were sent."""
        places = [{"partition": partition, "offset": offset} for partition, offset in letters]
        if places and await self._ask(letters=places):
            raise UsageError(
                f"This command was away for too long, and another process resends letters of {self._topic.name} now."
                f" It may send {len(places)} of them twice."
            )

    async def record(self, count: int) -> None:
        """The worker has written the audit log in `mark`."""

    async def send_unique(self, letter: object, unique: bytes) -> str:
        """Kafka's requests cannot send a job with a unique text."""
        return "a job with a unique text can only be sent over Redis"

    async def _ask(self, **fields: Any) -> int:
        async def ask() -> Any:
            connection = self.cluster.connection
            return checked(await connection.ask("mark_resent", topic=self._topic.name, holder=self._holder, **fields))

        response = await Backoff(0.1, 1.0).retry(ask, within_s=self.cluster.settings.storage_timeout_ms / 1_000)
        return int(response.wait_ms)
