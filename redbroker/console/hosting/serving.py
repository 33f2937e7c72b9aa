"""Serves the console on an open socket, until it is cancelled or has had no user for some time."""

import asyncio
import contextlib
import logging
import math
from collections.abc import AsyncIterator
from typing import TYPE_CHECKING

import anyio
from starlette.responses import PlainTextResponse

from redbroker.app.wiring.admin_extensions import preload_admin_features
from redbroker.app.wiring.connection import Connection
from redbroker.base.background import start_own_task
from redbroker.base.errors import KafkaError
from redbroker.broker.audit import Audit
from redbroker.broker.http.server import Uvicorn
from redbroker.console.access import Access
from redbroker.console.app import build_application
from redbroker.console.checkup import Checkup
from redbroker.console.context import Console
from redbroker.console.history import History
from redbroker.engine.interface import require_redis
from redbroker.engine.startup import preload_reading
from redbroker.features.schemas.admin.schema_values import SchemaValues

if TYPE_CHECKING:
    import socket

    from starlette.types import ASGIApp, Receive, Scope, Send

    from redbroker.settings.config import Settings


OPEN_S = 10.0
"""How long a request waits until the storage is open."""
RETRY_S = 2.0

log = logging.getLogger(__name__)

STORAGE_NOT_OPEN = (
    "The console cannot use the storage yet. This page tries again. If this lasts, the log of the worker has the"
    " reason.\n"
)


class WaitingApplication:
    """Lets requests wait until the storage is open, and then passes them to `app`.

    If it is not open within `OPEN_S`, the response is a 503. That page does not name the Redis server, because the ACLs
    are not loaded yet, so it is unknown whether the user may know it.
    """

    def __init__(self) -> None:
        self.app: ASGIApp | None = None
        self.opened = anyio.Event()

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Handle one request."""
        with anyio.move_on_after(OPEN_S):
            await self.opened.wait()
        app = self.app or PlainTextResponse(STORAGE_NOT_OPEN, 503, {"Refresh": "3", "Cache-Control": "no-store"})
        await app(scope, receive, send)


async def serve(
    listener: socket.socket,
    settings: Settings,
    *,
    may_change: bool,
    secret: str = "",
    idle_s: float = math.inf,
    of_worker: bool = False,
) -> None:
    """Serve the console until it is cancelled, or has had no request for `idle_s`.

    With a `secret`, the console runs behind a worker, which sends the secret with each request. It then accepts
    requests at once, and retries until it can open the storage. Without a secret, it opens the storage first, and
    raises `StorageError` if that fails. `of_worker` is True if a worker has started this process.
    """
    # The first checkup needs these slow imports. Done then, they would block the event loop while pages wait for Redis.
    if settings.tls_cert_file:
        import cryptography.x509  # noqa: F401
    if settings.tier_url:
        with contextlib.suppress(ImportError):
            import obstore  # noqa: F401
    if not secret:
        async with open_application(settings, may_change=may_change, of_worker=of_worker) as app:
            await _serve_until_idle(listener, app, idle_s)
        return
    waiting_application = WaitingApplication()
    logged_error = ""
    server_task = start_own_task(_serve_until_idle(listener, waiting_application, idle_s))
    try:
        while not server_task.done():
            try:
                async with open_application(settings, may_change=may_change, secret=secret) as app:
                    waiting_application.app = app
                    waiting_application.opened.set()
                    await asyncio.wait((server_task,))
            except KafkaError as error:
                if logged_error != error.message:
                    logged_error = error.message
                    log.error("The console cannot use the storage: %s", logged_error)
                await asyncio.wait((server_task,), timeout=RETRY_S)
    finally:
        server_task.cancel()
        await asyncio.wait((server_task,))


async def _serve_until_idle(listener: socket.socket, app: ASGIApp, idle_s: float) -> None:
    """Handle requests until no one has come for `idle_s`."""
    await Uvicorn(app, idle_s=idle_s).serve([listener])


@contextlib.asynccontextmanager
async def open_application(
    settings: Settings, *, may_change: bool, secret: str = "", of_worker: bool = False
) -> AsyncIterator[ASGIApp]:
    """Open the storage, and yield the application. Meanwhile, background tasks keep current what the pages use."""
    preload_reading()
    preload_admin_features()
    connection = Connection(settings)
    connection.api = "console"
    async with connection:
        engine = require_redis(connection.engine)
        # Without an author, the engine does not audit changes. The console does that itself, with the name of the user.
        engine.changes.author = ""
        audit = Audit(engine.stored_audit)
        access = Access(engine, may_change=may_change, secret=secret, audit=audit, of_worker=of_worker)
        history = History(engine)
        checkup = Checkup(settings)
        if secret:
            await engine.security.load()
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(audit.store)
            tasks.start_soon(history.run)
            tasks.start_soon(checkup.run)
            if secret:
                tasks.start_soon(engine.security.run)
            yield build_application(Console(connection, access, history, checkup, SchemaValues(settings)))
            tasks.cancel_scope.cancel()
