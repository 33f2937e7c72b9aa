"""The connection of SDK clients to the storage. Several clients can share one.

    async with Connection("redis://localhost:6379") as connection:
        async with Producer(connection) as producer, Consumer("orders", storage=connection) as consumer: ...

    async with Producer("redis://localhost:6379") as producer: ...          # this client has its own

Constructors do no I/O: clients connect in `async with`.
"""

import contextlib
import os
import socket
from collections.abc import Awaitable, Callable, Mapping
from types import TracebackType
from typing import TYPE_CHECKING, Any, ClassVar, Self, Unpack

from redbroker.base.background import Bookkeeping
from redbroker.base.errors import KafkaError
from redbroker.base.logs import escape_own_logs
from redbroker.base.secret import hide_locals
from redbroker.base.short_errors import omit_traceback
from redbroker.base.troubles import Troubles
from redbroker.client.clock import Clock
from redbroker.client.config import ClientConfig, build_configs, warn_once
from redbroker.client.keywords import ConnectionSettings
from redbroker.client.tracing import load_for_sending, load_opentelemetry
from redbroker.engine import Engine
from redbroker.engine.audit.changes import describe_current_user
from redbroker.engine.startup import preload, preload_reading
from redbroker.engine.storage_url import is_kafka
from redbroker.settings.config import DEFAULTS, Settings, SettingsError

if TYPE_CHECKING:
    from redbroker.engine.extensions import Extensions
    from redbroker.engine.interface import ClientEngine

__all__ = ["Connection", "configure_client"]


class ConnectionConfig(ClientConfig):
    """A connection has only the settings of every client and of the storage."""


class Connection:
    """A connection to the storage. Users get its subclass `redbroker.Connection`, whose docstring explains it."""

    _extensions: ClassVar[Extensions]
    """What the engine needs of features. The subclass sets it."""

    clock = Clock()
    api = "sdk"
    """How the audit log names this way to change something."""
    _is_on_map = True
    """Whether the producers of the SDK that use it report for the map of services."""
    _service_name: str | None = None
    """The name of the app that uses it."""
    logs_risks = True
    """Whether it logs what can be lost with the settings of the Redis servers."""
    refuses_lossy_storage = True
    """Whether its producers refuse a Redis that is known to lose data."""

    @hide_locals
    def __init__(self, storage: str | Settings | None = None, **settings: Unpack[ConnectionSettings]) -> None:
        """Read the settings, and import the modules that connecting needs. Only `async with` connects."""
        escape_own_logs()  # from now on, control characters in RedBroker's log messages are escaped
        if isinstance(storage, Settings):
            self.settings = storage
        else:
            _, self.settings = build_configs(ConnectionConfig, storage, mapping=None, keywords=settings)
        self.client_id = settings.get("client_id", ClientConfig.model_fields["client_id"].default)
        # Import now: later, slow imports would count against the time that a send waits for the connection.
        _preload_storage(self.settings, self._extensions)
        self._context: contextlib.AbstractAsyncContextManager[ClientEngine] | None = None
        self._engine: ClientEngine | None = None
        self._wait_for_owner: Callable[[], Awaitable[None]] | None = None  # set by an app that is still connecting
        self._bookkeeping = Bookkeeping()
        self._troubles = Troubles(lambda: self.clock.now_s())  # a test replaces the clock later

    async def _wait_until_shareable(self) -> None:
        """Wait if this is the connection of an app that has started without Redis. Raises KafkaError."""
        if self._wait_for_owner is not None:
            await self._wait_for_owner()

    async def _refuse_lossy_storage(self) -> None:
        """Raise `LossyStorageError` if Redis is known to lose data. With kafka://, the workers have checked that."""
        engine = self.engine
        if not (isinstance(engine, Engine) and self.refuses_lossy_storage):
            return
        try:
            remaining_risks = await engine.refuse_lossy_storage()
        except KafkaError as error:
            omit_traceback(error)
            raise
        if self.logs_risks:
            for risk in remaining_risks:
                warn_once(str(risk))

    @property
    def engine(self) -> ClientEngine:
        """The open engine. Raises RuntimeError outside `async with`."""
        if self._engine is None:
            raise RuntimeError("This connection is not open: use it inside `async with`.")
        return self._engine

    async def __aenter__(self) -> Self:
        if self._engine is not None:
            raise RuntimeError("This connection is open already.")
        load_for_sending()  # before any timeout runs
        try:
            if is_kafka(self.settings.storage_url):
                await self._connect_to_brokers()
            else:
                await self._connect_to_redis()
        except (KafkaError, SettingsError) as error:
            omit_traceback(error)
            raise
        return self

    async def _connect_to_brokers(self) -> None:
        """Open the engine that uses Kafka's protocol."""
        from redbroker.client.remote.engine import RemoteEngine

        _warn_of_unused(self.settings)
        context = RemoteEngine.of_url(self.settings, self.client_id)
        self._engine = await context.__aenter__()
        self._context = context

    async def _connect_to_redis(self) -> None:
        """Open the engine on Redis, and log the risks of its servers.

        An SDK process also publishes those of its settings that should be equal in the whole cluster and differ from
        their defaults, so that commands can show them.
        """
        context = Engine.open(self.settings, self._extensions, reads=False)
        engine = await context.__aenter__()
        self._engine = engine
        engine.changes.author = describe_current_user()
        engine.changes.api = self.api
        engine.troubles = self._troubles
        self._context = context
        if self.logs_risks:
            for risk in engine.start_warnings:
                warn_once(str(risk))
        if self.api == "sdk":
            process = f"app {socket.gethostname()} (pid {os.getpid()})"
            # Left out: as in Kafka, a client may turn `auto_create_topics` off for itself, so it is no cluster rule.
            engine.own_rules.publish(process, instance=f" {id(self):x}", excluded=("auto_create_topics",))

    async def __aexit__(
        self, error_type: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        context = self._context
        self._context = None
        self._engine = None
        if context is not None:
            try:
                await self._bookkeeping.stop()
            finally:
                await context.__aexit__(error_type, error, traceback)


def _preload_storage(settings: Settings, extensions: Extensions) -> None:
    """Import what a connection needs. A feature imports its own parts when it is declared."""
    if is_kafka(settings.storage_url):
        from redbroker.client.remote.engine import preload_apis

        preload_apis()
    preload(settings, extensions)


def preload_for_reading() -> None:
    """Import what only clients that read need. Call it before any timeout runs."""
    load_opentelemetry()
    preload_reading()


def _warn_of_unused(settings: Settings) -> None:
    """Warn of settings that have no effect with kafka://, where the brokers decide storage and topic defaults."""
    for name in ("key_prefix", "num_partitions", "min_insync_replicas", "message_bytes_max"):
        if getattr(settings, name) != DEFAULTS[name]:
            warn_once(f"{name} has no effect with kafka://, where the brokers decide it. Fix: remove it.")


def configure_client[C: ClientConfig, T: Connection](
    model: type[C],
    connection_class: type[T] | None,
    storage: str | T | None,
    mapping: Mapping[str, Any] | None,
    keywords: Mapping[str, Any],
) -> tuple[C, T, bool]:
    """Return a client's config, its connection, and whether that is shared. Raises SettingsError.

    If `storage` is not a `Connection`, this creates one of `connection_class`, which the client must open and close.
    """
    if isinstance(storage, Connection):
        config, _ = build_configs(model, storage_url=None, mapping=mapping, keywords=keywords, shared=True)
        return config, storage, True
    if connection_class is None:
        raise TypeError("This class can only share a Connection. Fix: import it from `redbroker`.")
    config, settings = build_configs(model, storage, mapping, keywords)
    return config, connection_class(settings, client_id=config.client_id), False
