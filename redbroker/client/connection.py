"""The connection of SDK clients to the storage. Several clients can share one.

    async with Connection("redis://localhost:6379") as connection:
        async with Producer(connection) as producer, Consumer("orders", storage=connection) as consumer: ...

    async with Producer("redis://localhost:6379") as producer: ...          # this client has its own

Constructors do no I/O: clients connect in `async with`.
"""

from __future__ import annotations

import contextlib
import os
import socket
from collections.abc import Mapping
from types import TracebackType
from typing import TYPE_CHECKING, Any, TypeVar, Unpack

from redbroker.base.logs import escape_own_logs
from redbroker.client.clock import Clock
from redbroker.client.config import ClientConfig, configure, warn_once
from redbroker.client.tracing import opentelemetry
from redbroker.engine import Engine
from redbroker.engine.audit.changes import this_user
from redbroker.engine.startup import preload
from redbroker.engine.storage_url import is_kafka, storage_name
from redbroker.settings.config import DEFAULTS, NotGiven, Settings

if TYPE_CHECKING:
    from redbroker.client.keywords import ConnectionSettings
    from redbroker.engine.interface import ClientEngine

__all__ = ["Connection", "configure_client"]

C = TypeVar("C", bound=ClientConfig)


class ConnectionConfig(ClientConfig):
    """A connection has only the settings of every client and of the storage."""


class Connection:
    """A connection to the storage that several clients of a process share.

    `storage` is a URL as in `redbroker.settings.config.Settings`, or a `Settings` object. The default URL is
    `REDBROKER_STORAGE_URL`, or `embedded:` if that is unset. `async with` raises `StorageError` if it cannot use the
    storage. With `kafka://HOST:PORT`, it connects to workers or to Apache Kafka, and raises `KafkaError`.

        >>> connection = Connection("embedded:./data", key_prefix="shop")
        >>> connection.settings.key_prefix
        'shop'
    """

    clock = Clock()
    api = "sdk"
    """How the audit log names this way to change something."""
    logs_risks = True
    """Whether it logs what can be lost with the settings of the Redis servers."""

    def __init__(self, storage: str | Settings | None = None, **settings: Unpack[ConnectionSettings]) -> None:
        escape_own_logs()
        if isinstance(storage, Settings):
            self.settings = storage
        else:
            _, self.settings = configure(ConnectionConfig, storage, None, settings)
        self.client_id = settings.get("client_id", ClientConfig.model_fields["client_id"].default)
        if is_kafka(self.settings.storage_url):
            from redbroker.remote.engine import preload_apis

            preload_apis()
        preload(self.settings)  # a send of an app waits for the connection only for a limited time
        self._context: contextlib.AbstractAsyncContextManager[ClientEngine] | None = None
        self._engine: ClientEngine | None = None

    @property
    def engine(self) -> ClientEngine:
        """The open engine. Raises RuntimeError outside `async with`."""
        if self._engine is None:
            raise RuntimeError("This connection is not open: use it inside `async with`.")
        return self._engine

    async def __aenter__(self) -> Connection:
        if self._engine is not None:
            raise RuntimeError("This connection is open already.")
        opentelemetry()  # a slow import
        if self.api == "sdk" and self.logs_risks and isinstance(self.settings.storage_url, NotGiven):
            warn_once(
                f"No storage address is given, so this process uses {storage_name(self.settings.storage_url)}. Other"
                " machines and containers get none of its records and jobs. Fix: set REDBROKER_STORAGE_URL to"
                " redis://HOST:PORT, or to embedded: if you want this."
            )
        if is_kafka(self.settings.storage_url):
            from redbroker.remote.engine import RemoteEngine

            _warn_of_unused(self.settings)
            remote = RemoteEngine.of_url(self.settings, self.client_id)
            self._engine = await remote.__aenter__()
            self._context = remote
            return self
        context = Engine.open(self.settings)
        self._engine = engine = await context.__aenter__()
        engine.changes.author = this_user()
        engine.changes.api = self.api
        self._context = context
        for risk in engine.risks if self.logs_risks else ():
            warn_once(str(risk))
        if self.api == "sdk":  # as in Kafka, a client can forbid the creation of topics for itself
            process = f"app {socket.gethostname()} (pid {os.getpid()})"
            engine.own_rules.announce(process, f" {id(self):x}", but=("auto_create_topics",))
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        context = self._context
        self._context = None
        self._engine = None
        if context is not None:
            await context.__aexit__(kind, error, trace)


def _warn_of_unused(settings: Settings) -> None:
    """With kafka://, the brokers decide where records are stored, and the defaults of topics."""
    for name in ("key_prefix", "num_partitions", "min_insync_replicas", "message_bytes_max"):
        if getattr(settings, name) != DEFAULTS[name]:
            warn_once(f"{name} has no effect with kafka://, where the brokers decide it. Fix: remove it.")


def configure_client(
    model: type[C], storage: str | Connection | None, mapping: Mapping[str, Any] | None, keywords: Mapping[str, Any]
) -> tuple[C, Connection, bool]:
    """The client's settings, its connection, and whether it shares the connection with other clients."""
    if isinstance(storage, Connection):
        config, _ = configure(model, None, mapping, keywords, shared=True)
        return config, storage, True
    config, settings = configure(model, storage, mapping, keywords)
    return config, Connection(settings, client_id=config.client_id), False
