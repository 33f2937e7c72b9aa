"""Connects to the storage when an engine opens: starts the embedded server, or waits until Redis is reachable."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections.abc import Awaitable, Callable
from importlib import import_module
from typing import TYPE_CHECKING, TypeVar

import anyio.lowlevel

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.engine.storage_url import embedded_directory, is_embedded, is_kafka
from redbroker.settings.config import SettingsError

if TYPE_CHECKING:
    from redbroker.engine.lifetime import Lifetime
    from redbroker.engine.redis.storage import RedisStorage
    from redbroker.settings.config import Settings


log = logging.getLogger(__name__)

RETRY_S = 2.0
T = TypeVar("T")


def preload(settings: Settings) -> None:
    """Import the modules that an engine needs, before any connection is opened.

    If they were imported while a timeout runs, a slow disk could use it up, and the error would blame the server.
    """
    import_module("redbroker.engine.assembly")
    import_module("redbroker.engine.redis.storage")
    if is_embedded(settings.storage_url):
        import_module("redbroker.engine.redis.embedded")
    # These two are needed to resolve host names.
    import_module("encodings.idna")
    with contextlib.suppress(RuntimeError):  # the main thread has ended
        import_module("concurrent.futures.thread")


async def connect(settings: Settings, lifetime: Lifetime) -> RedisStorage:
    """Connect to every master. Start the embedded server first if `storage_url` asks for one."""
    if is_kafka(settings.storage_url):
        raise SettingsError("This needs Redis, but storage_url begins with kafka://; fix: use the URL of Redis.")
    preload(settings)
    await anyio.lowlevel.checkpoint()  # makes anyio import its asyncio backend now, before any timeout runs
    if is_embedded(settings.storage_url):
        url = await _start_embedded(settings, lifetime)
        no_login = dict.fromkeys(("storage_username", "storage_password_file", "credential_provider"))
        settings = settings.model_copy(update={"storage_url": url, **no_login})
    from redbroker.engine.redis.storage import RedisStorage

    storage = await RedisStorage.open(settings)
    lifetime.at_end(storage.close)
    return storage


async def _start_embedded(settings: Settings, lifetime: Lifetime) -> str:
    """Start or join the embedded server. Returns its URL."""
    from redbroker.engine.redis.embedded import EmbeddedServer

    server = EmbeddedServer(embedded_directory(settings.storage_url))
    lifetime.at_end(server.leave)
    await server.start()
    lifetime.run(server.watch())
    return server.url


async def wait_for_storage(settings: Settings, attempt: Callable[[], Awaitable[T]]) -> T:
    """Call `attempt` and return its result. After a temporary error, retry for up to `storage_start_ms`.

    Redis may not be ready yet, because containers start in any order, or because a failover is under way. With the
    embedded server there is no retry: this process starts that server itself, so waiting would not help.
    """
    deadline_s = None  # set after the first attempt, so that the time for its imports does not count
    while True:
        try:
            return await attempt()
        except KafkaError as error:
            if deadline_s is None:
                deadline_s = time.monotonic() + settings.storage_start_ms / 1000
            left_s = deadline_s - time.monotonic()
            embedded = is_embedded(settings.storage_url)
            temporary = error.retriable or error.code is ErrorCode.BROKER_NOT_AVAILABLE
            if embedded or not temporary or left_s <= 0:
                raise
            log.warning("Waiting up to %.0f s more (storage_start_ms): %s", left_s, error.message)
            await asyncio.sleep(min(RETRY_S, left_s))
