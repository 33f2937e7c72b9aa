"""Chooses the `QueueStore` for the engine of an app."""

import math
from typing import TYPE_CHECKING, cast

from redbroker.base.late_module import LateModule
from redbroker.engine import Engine
from redbroker.engine.storage_url import is_kafka
from redbroker.features.jobs.storage.changes import STORE_TIMEOUT_S
from redbroker.features.jobs.storage.keys import ResultKeys
from redbroker.features.jobs.storage.redis_store import RedisStore

if TYPE_CHECKING:
    from redbroker.app.sending.sender import Sender
    from redbroker.client.remote.engine import RemoteEngine
    from redbroker.engine.interface import ClientEngine
    from redbroker.engine.storage import Address
    from redbroker.features.jobs.remote import parts as remote_parts
    from redbroker.features.jobs.storage.store import QueueStore
else:
    remote_parts = LateModule("redbroker.features.jobs.remote.parts")


def get_queue_store(sender: Sender, queue: str) -> QueueStore:
    """Return the store of a queue in the running app.

    Call this for each use instead of keeping the result: the store belongs to the app's engine, and the app gets a new
    engine when it is started again.
    """
    return create_queue_store(sender.engine, queue, get_store_timeout_s(sender))


def create_queue_store(engine: ClientEngine, queue: str, timeout_s: float) -> QueueStore:
    """Return the store of a queue in an engine. It repeats a change that fails for `timeout_s`."""
    if isinstance(engine, Engine):
        return RedisStore(engine, queue, timeout_s)
    parts = cast("RemoteEngine", engine).part(remote_parts.RemoteJobParts)
    return parts.create_store(queue, timeout_s)


def preload_queue_stores(storage_url: str) -> None:
    """Import what queues need with a `kafka://` URL. Call it before any timeout runs, which a slow disk could use up.

    What they need on Redis is imported with this module.
    """
    if is_kafka(storage_url):
        remote_parts.preload_share_group_apis()


def uses_workers(sender: Sender) -> bool:
    """Return whether the running app has a `kafka://` URL."""
    return not isinstance(sender.engine, Engine)


def has_only_kafka_apis(sender: Sender, queue: str) -> bool:
    """Return `QueueStore.has_only_kafka_apis`. On Redis, this creates no store, so each send can afford it."""
    return uses_workers(sender) and get_queue_store(sender, queue).has_only_kafka_apis


def find_state_master(sender: Sender, job_id: str) -> Address | None:
    """Return the master that has the state of a job, if the app itself uses several. Otherwise return None."""
    engine = sender.engine
    if isinstance(engine, Engine) and engine.storage.cluster:
        return engine.storage.master_of(ResultKeys(engine.settings.key_prefix, job_id).result)
    return None


def get_store_timeout_s(sender: Sender) -> float:
    """Return for how long a change in the store is repeated if it fails. A handler or job has no limit."""
    if sender.calls.has_no_limit():
        return math.inf
    return min(STORE_TIMEOUT_S, sender.config.delivery_timeout_ms / 1000)
