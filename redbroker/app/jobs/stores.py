"""Chooses the `QueueStore` for the engine of an app."""

from __future__ import annotations

from typing import TYPE_CHECKING, cast

from redbroker.engine import Engine
from redbroker.jobs.changes import STORE_TIMEOUT_S
from redbroker.jobs.redis_store import RedisStore

if TYPE_CHECKING:
    from redbroker.app.sending.sender import Sender
    from redbroker.jobs.store import QueueStore
    from redbroker.remote.engine import RemoteEngine


def get_queue_store(sender: Sender, queue: str) -> QueueStore:
    """Return the store of a queue in the running app.

    Call this for each use instead of keeping the result: the store belongs to the app's engine, and the app gets a new
    engine when it is started again.
    """
    engine = sender.engine
    timeout_s = get_store_timeout_s(sender)
    if isinstance(engine, Engine):
        return RedisStore(engine, queue, timeout_s)
    return cast("RemoteEngine", engine).queue_store(queue, timeout_s)


def get_store_timeout_s(sender: Sender) -> float:
    """Return for how long a change in the store is repeated if it fails."""
    return min(STORE_TIMEOUT_S, sender.config.delivery_timeout_ms / 1000)
