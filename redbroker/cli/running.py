"""Reads the settings of a command, and runs its coroutine."""

import asyncio
import gc
import re
from collections.abc import AsyncIterator, Awaitable, Coroutine
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Any

from redbroker.app.wiring.admin_extensions import ADMIN_EXTENSIONS
from redbroker.base.errors import UsageError
from redbroker.cli import login

if TYPE_CHECKING:
    from redbroker.admin.remote.through_port import ThroughPort
    from redbroker.app.wiring.connection import Connection
    from redbroker.settings.config import Settings


def load_cluster_settings(storage: str | None, **overrides: Any) -> Settings:
    """Load the settings of a command that works over Redis, or through the Kafka port if `bootstrap_server` is set.

    `storage` is the value of --storage, and `login.flag_settings` has --bootstrap-server and the login options. Flags
    override the environment and the settings file, so --storage replaces a `bootstrap_server` from there.

    A storage URL that begins with `kafka://` also selects the Kafka port: its addresses become `bootstrap_server`,
    unless that is set and --storage is not given. Raises `UsageError` for flags that conflict.
    """
    from redbroker.engine.storage_url import is_kafka
    from redbroker.settings.config import Settings

    if storage is not None and login.flag_settings:
        is_login_for_kafka_url = is_kafka(storage) and "bootstrap_server" not in login.flag_settings
        if not is_login_for_kafka_url:
            raise UsageError(
                "--storage is for Redis, and --bootstrap-server and its login for the Kafka port: choose one"
            )
    settings = Settings.load(storage_url=storage, **login.flag_settings, **overrides)
    if is_kafka(settings.storage_url) and (storage is not None or settings.bootstrap_server is None):
        # Removes each `kafka://`, and the prefix `kafka+` of a longer scheme.
        addresses = re.sub(r"\bkafka(\+|://)", "", settings.storage_url).strip().removesuffix("/")
        return settings.model_copy(update={"bootstrap_server": addresses})
    if settings.bootstrap_server is None and login.flag_settings:
        raise UsageError(
            "a login is for the Kafka port; fix: add --bootstrap-server HOST:PORT. For Redis, write the login into"
            " --storage, and name a CA file in REDBROKER_STORAGE_TLS_CA_FILE"
        )
    return settings if storage is None else settings.model_copy(update={"bootstrap_server": None})


def load_settings_preferring_redis(storage: str | None, **overrides: Any) -> Settings:
    """Load the settings of a command that can work through the Kafka port, but uses Redis if one is configured.

    If the environment or the settings file names both a Redis and a `bootstrap_server`, the latter is removed. The
    Kafka port is then used only if --bootstrap-server or a login option is on the command line.
    """
    from redbroker.engine.storage_url import is_kafka
    from redbroker.settings.config import DEFAULTS

    settings = load_cluster_settings(storage, **overrides)
    has_redis = settings.storage_url != DEFAULTS["storage_url"] and not is_kafka(settings.storage_url)
    if has_redis and not login.flag_settings:
        return settings.model_copy(update={"bootstrap_server": None})
    return settings


def load_redis_settings(storage: str | None, **overrides: Any) -> Settings:
    """Load the settings of a command that needs Redis.

    Raises `UsageError` if the settings name only a Kafka port, or if the command line has --bootstrap-server or login
    options. Otherwise the command could use the storage of `redbroker dev`, which is another cluster.
    """
    from redbroker.engine.storage_url import is_kafka

    # With login options, ignore --storage: the user should get the error below, not one about conflicting flags.
    settings = load_settings_preferring_redis(None if login.flag_settings else storage, **overrides)
    if is_kafka(settings.storage_url) and not login.flag_settings:
        raise UsageError(
            "this command needs Redis, but the storage URL begins with kafka://; fix: --storage redis://HOST"
        )
    if settings.bootstrap_server is not None:
        first_step = "remove --bootstrap-server and its login, and " if login.flag_settings else ""
        raise UsageError(
            f"this command works only over Redis, not through the Kafka port; fix: {first_step}add --storage URL, or"
            " ask an operator who has the password of Redis"
        )
    return settings


@asynccontextmanager
async def open_kafka_port(settings: Settings) -> AsyncIterator[ThroughPort]:
    """Log in at the Kafka port, and yield the cluster behind it. This may ask for the password."""
    from redbroker.admin.remote.through_port import ThroughPort

    async with ThroughPort.open(settings, ADMIN_EXTENSIONS, lambda: login.load_password(settings)) as port:
        yield port


def build_connection(settings: Settings) -> Connection:
    """Return a connection to Redis for the SDK's clients. The audit log attributes its changes to a command.

    It logs no warnings about Redis settings that can lose data, because `redbroker doctor` reports these.
    """
    from redbroker.app.wiring.connection import Connection
    from redbroker.engine.startup import preload_reading

    preload_reading()
    connection = Connection(settings)
    connection.logs_risks = False
    connection.api = "command"
    return connection


def run[T](work: Coroutine[Any, Any, T]) -> T:
    """Run one coroutine on uvloop where it is available, else on asyncio's own loop."""
    try:
        return _run_in_new_loop(work)
    finally:
        work.close()  # avoids the warning "never awaited" if Ctrl-C came before the coroutine started


def _run_in_new_loop[T](work: Awaitable[T]) -> T:
    """Turn on garbage collection, which is off during the imports, and run `work` in a new event loop."""

    async def await_work() -> T:
        return await work

    gc.freeze()  # imported objects live until the end: the collector can skip them
    gc.enable()
    try:
        import uvloop
    except ImportError:
        return asyncio.run(await_work())
    return uvloop.run(await_work())
