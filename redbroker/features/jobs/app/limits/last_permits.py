"""Keeps the permits of jobs whose threads run on after a stop, until these threads or the process have ended.

A process cannot report its own end. So the permits get a short lease, which a thread renews. That thread ends with the
process, like those of the jobs. It has its own connection, because the app closes its one.
"""

import asyncio
import contextlib
import logging
import threading
import time
from collections.abc import Awaitable, Callable
from concurrent.futures import Future
from typing import TYPE_CHECKING

from redbroker.app.wiring.connection import Connection
from redbroker.base.errors import KafkaError
from redbroker.engine.startup import resolve_embedded
from redbroker.features.jobs.app.stores import create_queue_store

if TYPE_CHECKING:
    from redbroker.app.calls.threads import Threads
    from redbroker.features.jobs.app.options import QueueOptions
    from redbroker.features.jobs.storage.store import QueueStore
    from redbroker.settings.config import Settings

log = logging.getLogger(__name__)

LEASE_MS = 4_000
RENEW_S = 0.3
CONNECT_S = 2.0
"""How long a stop waits for the short lease. Without it, the permits last for the queue's `lock`."""

RenewPermits = Callable[["QueueStore", int], Awaitable[object]]
"""Stores the permits of this process in a store, with a lease of so many ms."""


async def keep_last_permits(queue: QueueOptions, settings: Settings, threads: Threads, renew: RenewPermits) -> None:
    """Start the thread, and wait for its first renewal. It keeps the permits at most for the queue's `lock`."""
    connection = Connection(resolve_embedded(settings))
    connection.logs_risks = False
    first_renewal = Future[None]()
    end_s = time.monotonic() + queue.lock_ms / 1000

    async def renew_regularly() -> None:
        async with connection:
            store = create_queue_store(connection.engine, queue.name, CONNECT_S)
            while True:
                with contextlib.suppress(KafkaError):
                    await renew(store, min(LEASE_MS, queue.lock_ms))
                if not first_renewal.done():
                    first_renewal.set_result(None)
                await asyncio.sleep(RENEW_S)
                if not threads.is_any_alive or time.monotonic() > end_s:
                    return

    def run() -> None:
        try:
            asyncio.run(renew_regularly())
        except Exception as error:
            log.info("Queue %s: its unfinished jobs count for their limits until the lock ends: %s", queue.name, error)

    with contextlib.suppress(RuntimeError):  # Python starts no thread while it exits
        threading.Thread(target=run, name="redbroker-permits", daemon=True).start()
        await asyncio.wait([asyncio.wrap_future(first_renewal)], timeout=CONNECT_S)
