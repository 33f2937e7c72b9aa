"""Connects to the storage when an engine opens: starts the embedded server, or waits until Redis is reachable."""

import asyncio
import contextlib
import logging
import math
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING

from redbroker.base import anyio_scopes
from redbroker.base.backoff import Backoff
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.late_module import import_late
from redbroker.engine.health.outage import Outage
from redbroker.engine.storage import StorageError
from redbroker.engine.storage_url import embedded_directory, is_embedded, is_kafka
from redbroker.settings.config import NotGiven, SettingsError

if TYPE_CHECKING:
    from redbroker.engine.lifetime import Lifetime
    from redbroker.engine.redis.extensions import StorageExtensions
    from redbroker.engine.redis.storage import RedisStorage
    from redbroker.settings.config import Settings


log = logging.getLogger(__name__)

RETRY_S = 2.0
NO_ADDRESS = (
    "No storage address is given; fix: set REDBROKER_STORAGE_URL to redis://HOST:PORT, or to embedded: for a server"
    " that only this machine can use, with its data in {folder}."
)


class LossyStorageError(StorageError):
    """Redis is known to lose data, so a process that writes does not start."""


def preload(settings: Settings, extensions: StorageExtensions) -> None:
    """Import the modules that every engine needs, before any connection is opened.

    If they were imported while a timeout runs, a slow disk could use it up, and the error would blame the server.
    """
    import_late("redbroker.engine.assembly")
    import redbroker.engine.redis.storage

    if is_embedded(settings.storage_url):
        import redbroker.engine.redis.embedded  # noqa: F401
    if "+voters://" in settings.storage_url:
        extensions.load_voters()
    # These two are needed to resolve host names.
    import encodings.idna  # noqa: F401

    with contextlib.suppress(RuntimeError):  # the main thread has ended
        import concurrent.futures.thread  # noqa: F401


def preload_reading() -> None:
    """Import the other roles, for the same reason as `preload`. A process that reads may have to maintain, too."""
    import_late("redbroker.engine.roles.reading")
    import_late("redbroker.engine.roles.maintaining")


async def connect(settings: Settings, extensions: StorageExtensions, lifetime: Lifetime) -> RedisStorage:
    """Connect to every master. Start the embedded server first if `storage_url` asks for one."""
    if is_kafka(settings.storage_url):
        raise SettingsError("This needs Redis, but storage_url begins with kafka://; fix: use the URL of Redis.")
    preload(settings, extensions)
    anyio_scopes.preload_backend()
    if is_embedded(settings.storage_url):
        await _start_embedded(settings, lifetime)
        settings = resolve_embedded(settings)
    from redbroker.engine.redis.storage import RedisStorage

    storage = await RedisStorage.open(settings, extensions)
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
    """Start or join the embedded server. Raises `SettingsError` if the user has given no address, and none runs.

    Such a process only joins a server in the default folder, as that of `redbroker dev`. If it started one, no
    other machine would get what it sends.
    """
    from redbroker.engine.redis.embedded import EmbeddedServer

    server = EmbeddedServer(embedded_directory(settings.storage_url))
    if isinstance(settings.storage_url, NotGiven):
        if not await server.join():
            raise SettingsError(NO_ADDRESS.format(folder=server.directory))
        lifetime.at_end(server.leave)
    else:
        lifetime.at_end(server.leave)
        await server.start()
    lifetime.run(server.watch())


def is_temporary(error: BaseException) -> bool:
    """Return whether another attempt to connect can succeed after this error."""
    return isinstance(error, KafkaError) and (error.retriable or error.code is ErrorCode.BROKER_NOT_AVAILABLE)


def is_outage(error: BaseException) -> bool:
    """Return whether an error says that the storage cannot serve now. A missing topic does not."""
    is_topic_missing = isinstance(error, KafkaError) and error.code is ErrorCode.UNKNOWN_TOPIC_OR_PARTITION
    return is_temporary(error) and not is_topic_missing


async def wait_for_storage[T](
    settings: Settings, attempt: Callable[[], Awaitable[T]], outage: Outage | None = None
) -> T:
    """Call `attempt` and return its result. After a temporary error, retry for up to `storage_start_ms`.

    Redis may not be ready yet, because containers start in any order, or because a failover is under way. With the
    embedded server there is no retry: this process starts that server itself, so waiting would not help.

    A caller that passes `outage` waits without a limit while the storage cannot serve, and finds the error in that
    object meanwhile. The limit still applies to a missing topic, which another team may have to create.
    """
    limited_wait = Outage()
    backoff = Backoff(RETRY_S)
    while True:
        try:
            result = await attempt()
            break
        except KafkaError as error:
            if is_embedded(settings.storage_url) or not is_temporary(error):
                raise
            if outage is not None and is_outage(error):
                limited_wait.end()
                left_s = math.inf
                if outage.note_failure(error):
                    log.warning("Waiting for the storage, while the program goes on: %s", error.message)
            else:
                _end_wait(outage)
                left_s = settings.storage_start_ms / 1000 - limited_wait.seconds
                if left_s <= 0:
                    raise
                has_new_reason = limited_wait.error is not None and is_outage(limited_wait.error) != is_outage(error)
                if limited_wait.note_failure(error) or has_new_reason:
                    log.warning("Waiting up to %.0f s more (storage_start_ms): %s", left_s, error.message)
        await asyncio.sleep(min(backoff.next_delay_s(), left_s))
    _end_wait(outage)
    _end_wait(limited_wait)
    return result


def _end_wait(outage: Outage | None) -> None:
    """Log the end of a wait, if there was one."""
    if outage is not None and outage.was_reported:
        log.info("The wait for the storage has ended after %.0f s.", outage.seconds)
        outage.end()
