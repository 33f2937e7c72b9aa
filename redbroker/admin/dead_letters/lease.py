"""Lets only one process at a time resend or dismiss the dead letters of a topic."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import TYPE_CHECKING

from redbroker.base.background import start_own_task
from redbroker.base.errors import KafkaError, UsageError
from redbroker.base.periodic import repeat
from redbroker.engine.log.offset_ranges import LEASE_MS

if TYPE_CHECKING:
    from redbroker.admin.dead_letters.senders import Sender


class BusyError(UsageError):
    """Another process resends or dismisses dead letters of the topic."""


@asynccontextmanager
async def hold_lease(sender: Sender) -> AsyncIterator[None]:
    """Hold the lease to change the dead letters of a topic during the block. Raises `BusyError` if it is taken."""
    renewal_interval_s = LEASE_MS / 3_000  # a third of the lease's duration, in seconds
    if wait_ms := await sender.lease():
        raise BusyError(
            f"Another process resends or dismisses dead letters of {sender.topic.name}; fix: wait until it ends."
            f" If it was killed, repeat this in {wait_ms / 1_000:.0f} s."
        )
    renewal = start_own_task(repeat("The renewal of the lease", sender.lease, renewal_interval_s))
    try:
        yield
    finally:
        renewal.cancel()
        with suppress(KafkaError):  # if the release fails, the lease expires by itself
            await sender.lease(release=True)
