"""Confirms the new leader epoch of a partition as soon as replicas have it (lua/lib/leader_epoch.lua).

Until then, the scripts of the partition reject requests with UNSETTLED.
"""

import asyncio
import contextlib

from redbroker.base.background import start_own_task
from redbroker.base.errors import KafkaError
from redbroker.engine.scripts import script
from redbroker.engine.storage import Storage

CONFIRM_TIMEOUT_MS = 1_000


class EpochConfirmer:
    """Runs at most one confirmation for each partition."""

    def __init__(self, storage: Storage) -> None:
        self.tasks: dict[bytes, asyncio.Task[None]] = {}
        """The running confirmations, by the key `state` of their partition."""
        self._storage = storage

    def confirm_soon(self, error_message: str) -> None:
        """Start to confirm the epoch of the partition that the error `UNSETTLED <replicas> <key>` names."""
        _, replicas, key, *_ = error_message.encode().split()
        if key not in self.tasks:
            task = start_own_task(self._confirm(key, int(replicas)))
            self.tasks[key] = task
            task.add_done_callback(lambda _: self.tasks.pop(key, None))

    async def _confirm(self, key: bytes, replicas: int) -> None:
        """Wait until so many replicas have the partition's epoch, and then store that it is confirmed."""
        storage = self._storage
        confirm = script("confirm_epoch")
        if storage.keeps_in_sync:
            # With voters, `run_acked` waits for all in-sync copies, and their number does not matter here.
            awaited_replicas = 1
            required_replicas = 0
        else:
            awaited_replicas = replicas
            required_replicas = replicas
        with contextlib.suppress(KafkaError):  # the partition accepts requests again after a while in any case
            # The first call, with an empty argument, only writes something for WAIT to cover. It returns when the epoch
            # began. The second call passes this time back, which confirms the epoch unless a newer one has begun.
            epoch_began, acked = await storage.run_acked(
                confirm, (key,), (b"",), replicas=awaited_replicas, timeout_ms=CONFIRM_TIMEOUT_MS
            )
            if acked >= required_replicas:
                await storage.run(confirm, (key,), (epoch_began,))
