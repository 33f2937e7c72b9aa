"""What a job and a request have in common while this process holds them."""

import asyncio

from redbroker.client.types import ConsumerRecord


class Work:
    """A job or a request: what needs a slot. `task` runs it, since `since_s` by the event loop."""

    __slots__ = ("record", "since_s", "task")

    record: ConsumerRecord
    since_s: float
    task: asyncio.Task[None] | None

    async def confirm_lock(self) -> None:
        """Make sure that no other process has it by now. Only a job has a lock that can end."""
