"""Connects to the storage when an engine opens: starts the embedded server, or waits until Redis is reachable."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import time
from collections.abc import Awaitable, Callable
from importlib import import_module
from typing import TYPE_CHECKING, TypeVar

from redbroker.base import anyio_scopes
from redbroker.base.backoff import Backoff
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.late_module import import_late
from redbroker.engine.storage_url import embedded_directory, is_embedded, is_kafka
from redbroker.settings.config import SettingsError

if TYPE_CHECKING:
    from redbroker.engine.lifetime import Lifetime
    from redbroker.engine.redis.storage import RedisStorage
    from redbroker.settings.config import Settings


log = logging.getLogger(__name__)

RETRY_S = 2.0
REMINDER_S = 30.0
REMINDER_S_MAX = 600.0
T = TypeVar("T")
OnOutage = Callable[[KafkaError | None], None]
"""Is called after each attempt: with its error if the storage is away, and otherwise with None."""


def preload(settings: Settings) -> None:
    """Import the modules that every engine needs, before any connection is opened.

    If they were imported while a timeout runs, a slow disk could use it up, and the error would blame the server.
    """
    import_module("redbroker.engine.assembly")
    import_module("redbroker.engine.redis.storage")
    if is_embedded(settings.storage_url):
        import_module("redbroker.engine.redis.embedded")
    if "+voters://" in settings.storage_url:
        import_module("redbroker.engine.redis.in_sync_copies")
        import_module("redbroker.machines.quorum.report")
    # These two are needed to resolve host names.
    import_module("encodings.idna")
    with contextlib.suppress(RuntimeError):  # the main thread has ended
        import_module("concurrent.futures.thread")


def preload_reading() -> None:
    """Import the other roles, for the same reason as `preload`. A process that reads may have to maintain, too."""
    import_late("redbroker.engine.roles.reading")
    import_late("redbroker.engine.roles.maintaining")


async def connect(settings: Settings, lifetime: Lifetime) -> RedisStorage:
    """Connect to every master. Start the embedded server first if `storage_url` asks for one."""
    if is_kafka(settings.storage_url):
        raise SettingsError("This needs Redis, but storage_url begins with kafka://; fix: use the URL of Redis.")
    preload(settings)
    anyio_scopes.preload_backend()
    if is_embedded(settings.storage_url):
        await _start_embedded(settings, lifetime)
        settings = resolve_embedded(settings)
    from redbroker.engine.redis.storage import RedisStorage

    storage = await RedisStorage.open(settings)
    lifetime.at_end(storage.close)
    return storage


def resolve_embedded(settings: Settings) -> Settings:
    """Return settings with the socket in place of `embedded:`. They neither start the server nor keep it running."""
    if not is_embedded(settings.storage_url):
        return settings
    from redbroker.engine.redis.embedded import EmbeddedServer

    url = EmbeddedServer(embedded_directory(settings.storage_url)).url
    no_login = dict.fromkeys(("storage_username", "storage_password_file", "credential_provider"))
    return settings.model_copy(update={"storage_url": url, **no_login})


async def _start_embedded(settings: Settings, lifetime: Lifetime) -> None:
    """Start or join the embedded server."""
    from redbroker.engine.redis.embedded import EmbeddedServer

    server = EmbeddedServer(embedded_directory(settings.storage_url))
    lifetime.at_end(server.leave)
    await server.start()
    lifetime.run(server.watch())


def is_temporary(error: BaseException) -> bool:
    """Return whether another attempt to connect can succeed after this error."""
    return isinstance(error, KafkaError) and (error.retriable or error.code is ErrorCode.BROKER_NOT_AVAILABLE)


async def wait_for_storage(
    settings: Settings, attempt: Callable[[], Awaitable[T]], on_outage: OnOutage | None = None
) -> T:
    """Call `attempt` and return its result. After a temporary error, retry for up to `storage_start_ms`.

    Redis may not be ready yet, because containers start in any order, or because a failover is under way. With the
    embedded server there is no retry: this process starts that server itself, so waiting would not help.

    With `on_outage`, an outage is waited for without a limit. A topic that another team must create is no outage.
    """
    wait_log = WaitLog()
    deadline_s = None  # set after the first attempt, so that the time for its imports does not count
    while True:
        try:
            result = await attempt()
            break
        except KafkaError as error:
            if is_embedded(settings.storage_url) or not is_temporary(error):
                raise
            is_outage = error.code is not ErrorCode.UNKNOWN_TOPIC_OR_PARTITION
            if on_outage is not None:
                on_outage(error if is_outage else None)
            if on_outage is not None and is_outage:
                deadline_s = None
                left_s = math.inf
            else:
                deadline_s = deadline_s or time.monotonic() + settings.storage_start_ms / 1000
                left_s = deadline_s - time.monotonic()
            if left_s <= 0:
                raise
            wait_log.note_failure(error, left_s)
        await asyncio.sleep(min(RETRY_S, left_s))
    if on_outage is not None:
        on_outage(None)
    wait_log.note_success()
    return result


class WaitLog:
    """Logs a wait for the storage: its first failure, a failure of another kind, ever rarer reminders, and its end."""

    def __init__(self) -> None:
        self._began_s = time.monotonic()
        self._logged_codes: set[ErrorCode] = set()
        self._reminders = Backoff(REMINDER_S, REMINDER_S_MAX, jitter=(1.0, 1.0))
        self._reminder_due_s = 0.0

    def note_failure(self, error: KafkaError, left_s: float) -> None:
        """Log that the wait continues for up to `left_s`, unless that was said lately."""
        now_s = time.monotonic()
        if error.code in self._logged_codes and now_s < self._reminder_due_s:
            return
        self._logged_codes.add(error.code)
        self._reminder_due_s = now_s + self._reminders.next_delay_s()
        if left_s == math.inf:
            log.warning("Waiting for the storage, while events stay in the outbox: %s", error.message)
        else:
            log.warning("Waiting up to %.0f s more (storage_start_ms): %s", left_s, error.message)

    def note_success(self) -> None:
        """Log the end of the wait, if there was one."""
        if self._logged_codes:
            log.info("The wait for the storage has ended after %.0f s.", time.monotonic() - self._began_s)
