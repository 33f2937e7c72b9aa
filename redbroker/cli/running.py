"""Reads the settings of a command, and runs its coroutine."""

from __future__ import annotations

import asyncio
import gc
import re
from collections.abc import AsyncIterator, Awaitable, Coroutine
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Any, TypeVar

from redbroker.base.errors import UsageError
from redbroker.cli import login

if TYPE_CHECKING:
    from redbroker.admin.remote.through_port import ThroughPort
    from redbroker.client.connection import Connection
    from redbroker.settings.config import Settings

T = TypeVar("T")


def cluster_settings(storage: str | None, **given: Any) -> Settings:
    """The settings of a command that also works through the Kafka port. It does so if they have a `bootstrap_server`.

    Flags override the environment, which overrides the file. So `--storage` overrides the setting `bootstrap_server`.
    Without that setting, a storage URL with `kafka://` has the addresses.
    """
    from redbroker.engine.storage_url import is_kafka
    from redbroker.settings.config import Settings

    if storage is not None and login.given and ("bootstrap_server" in login.given or not is_kafka(storage)):
        raise UsageError("--storage is for Redis, and --bootstrap-server and its login for the Kafka port: choose one")
    settings = Settings.load(storage_url=storage, **login.given, **given)
    if is_kafka(settings.storage_url) and (storage is not None or settings.bootstrap_server is None):
        addresses = re.sub(r"\bkafka(\+|://)", "", settings.storage_url).strip().removesuffix("/")
        return settings.model_copy(update={"bootstrap_server": addresses})
    if settings.bootstrap_server is None and login.given:
        raise UsageError("a login is for the Kafka port; fix: add --bootstrap-server HOST:PORT")
    return settings if storage is None else settings.model_copy(update={"bootstrap_server": None})


def redis_first(storage: str | None, **given: Any) -> Settings:
    """The same, but if the settings have both a Kafka port and a Redis, only a flag selects the port."""
    from redbroker.engine.storage_url import is_kafka
    from redbroker.settings.config import DEFAULTS

    settings = cluster_settings(storage, **given)
    has_redis = (
        not login.given and settings.storage_url != DEFAULTS["storage_url"] and not is_kafka(settings.storage_url)
    )
    return settings.model_copy(update={"bootstrap_server": None}) if has_redis else settings


def settings_for(storage: str | None, **given: Any) -> Settings:
    """The settings of a command that needs Redis. It does not use the embedded storage instead of a Kafka port."""
    from redbroker.engine.storage_url import is_kafka

    settings = redis_first(None if login.given else storage, **given)
    if is_kafka(settings.storage_url) and not login.given:
        raise UsageError(
            "this command needs Redis, but the storage URL begins with kafka://; fix: --storage redis://HOST"
        )
    if settings.bootstrap_server is not None:
        without = "remove --bootstrap-server and its login, and " * bool(login.given)
        raise UsageError(
            f"this command works only over Redis, not through the Kafka port; fix: {without}add --storage URL, or ask"
            " an operator who has the password of Redis"
        )
    return settings


@asynccontextmanager
async def port_for(settings: Settings) -> AsyncIterator[ThroughPort]:
    """Log in at the Kafka port."""
    from redbroker.admin.remote.through_port import ThroughPort

    async with ThroughPort.open(settings, lambda: login.password_of(settings)) as port:
        yield port


def connection_for(settings: Settings) -> Connection:
    """A connection for the SDK's clients. It does not log the risks of the servers: `redbroker doctor` reports them."""
    from redbroker.client.connection import Connection

    connection = Connection(settings)
    connection.logs_risks = False
    connection.api = "command"
    return connection


def run(work: Coroutine[Any, Any, T]) -> T:
    """Run one coroutine on uvloop where it is available, else on asyncio's own loop."""
    try:
        return _run(work)
    finally:
        work.close()  # Ctrl-C may come before it starts


def _run(work: Awaitable[T]) -> T:

    async def whole() -> T:
        return await work

    gc.freeze()  # imported objects live until the end: the collector can skip them
    gc.enable()
    try:
        import uvloop
    except ImportError:
        return asyncio.run(whole())
    return uvloop.run(whole())
