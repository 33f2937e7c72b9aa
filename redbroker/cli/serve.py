"""Runs a worker: open the engine and the Kafka port, print `ready`, serve until a signal, drain."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import gc
import json
import logging
import os
import shlex
import signal
import socket
import time
from importlib import import_module
from typing import TYPE_CHECKING

import anyio

from redbroker.base.logs import configure
from redbroker.broker.listeners import console_mode, listeners_of, needs_no_login
from redbroker.broker.server import Server
from redbroker.cli.running import settings_for
from redbroker.cli.tuning import tune
from redbroker.console.hosting.hosting import behind_http_port, on_own_port
from redbroker.engine import Engine
from redbroker.engine.startup import preload, wait_for_storage
from redbroker.engine.storage_url import is_embedded, storage_name
from redbroker.operations.wording import counted
from redbroker.security.addresses import is_loopback
from redbroker.settings.config import SettingsError

if TYPE_CHECKING:
    from collections.abc import Callable

    from redbroker.broker.listeners import Listener
    from redbroker.settings.config import Settings

log = logging.getLogger("redbroker")

STARTED = time.monotonic()
SAME_S = 0.5
"""systemd sends SIGTERM to all processes of a service, and the parent of several workers passes it on."""
Ready = dict[str, str]
"""The parts of the `ready` line by their names."""


async def serve(settings: Settings, *, dev: bool = False, on_ready: Callable[[Ready], None] | None = None) -> None:
    """Serve until SIGTERM or SIGINT, then drain; a second signal stops at once. `dev` opens the console.

    `on_ready` is called when clients can connect. By default, the `ready` line is printed.
    """
    gc.disable()  # until all is imported
    configure(settings.log_format, settings.log_level)
    listeners_of(settings)  # a wrong setting is reported before the worker waits for the storage
    preload_worker(settings)
    with anyio.CancelScope() as life:
        signals = Signals(life)
        async with contextlib.AsyncExitStack() as stack:
            engine = await wait_for_storage(settings, lambda: stack.enter_async_context(Engine.open(settings)))
            for finding in engine.risks:
                log.warning(str(finding))
            console = None
            proxy = None
            address = ""
            if (mode := console_mode(settings, dev=dev)) != "off" and (dev or settings.http_port is not None):
                if settings.http_port is not None:
                    console, proxy = behind_http_port(settings, may_change=mode == "write")
                elif needs_no_login(settings):
                    console, address = on_own_port(settings, may_change=mode == "write")
            server = Server(engine, settings, proxy)
            signals.server = server
            try:
                async with anyio.create_task_group() as tasks:
                    tasks.start_soon(server.run)
                    await server.ready.wait()
                    if console is not None:
                        tasks.start_soon(console.run)
                    ready = addresses(server, engine, address)
                    on_ready(ready) if on_ready else print_ready(settings, ready, len(engine.workers.live()))
                    tune()
                    gc.enable()
                    await signals.first.wait()
                    await server.drain()
                    tasks.cancel_scope.cancel()  # the console
            except* OSError as group:
                http = server.http is None and settings.http_port is not None
                failed = None if http else (server.listeners[len(server.addresses) :] or server.listeners)[0]
                raise port_error(group.exceptions[0], settings, failed) from None
    log.info("stopped")


def preload_worker(settings: Settings) -> None:
    """Import what the start needs, before a timeout runs."""
    preload(settings)
    if settings.http_port is not None:  # slow imports, which other workers do not need
        for name in ("redbroker.broker.http.server", "redbroker.console.hosting.proxy", "prometheus_client"):
            import_module(name)


class Signals:
    """The first SIGTERM or SIGINT starts the drain, the second stops at once; before `ready`, the first one does.

    A second one within `SAME_S` is the first one again.
    """

    def __init__(self, life: anyio.CancelScope) -> None:
        self.life = life
        self.server: Server | None = None
        self.first = anyio.Event()
        self._first_s = 0.0
        loop = asyncio.get_running_loop()
        for number in (signal.SIGTERM, signal.SIGINT):
            loop.add_signal_handler(number, self._on_signal)

    def _on_signal(self) -> None:
        if self.server is None or not self.server.ready.is_set():
            self.life.cancel()
        elif not self.first.is_set():
            self._first_s = time.monotonic()
        elif time.monotonic() > self._first_s + SAME_S:
            self.life.cancel()
        self.first.set()


def addresses(server: Server, engine: Engine, console: str = "") -> Ready:
    """Return where clients connect, and where the data is.

    A listener has a note if it is not the only one, if it uses TLS or a login, or if other machines need no login.
    """
    kafka = ", ".join(
        f"{host}:{port}{note(listener, len(server.listeners))}"
        for listener, (host, port) in zip(server.listeners, server.addresses.values(), strict=True)
    )
    parts = {"kafka": kafka, "storage": storage_name(engine.settings.storage_url)}
    if not is_embedded(engine.settings.storage_url):
        parts["acks=all"] = f"{engine.durability}{engine.durability.choice()}"
    if engine.tier.bucket:
        parts["bucket"] = engine.tier.bucket.url
    if server.http:
        parts["http"] = f"{server.settings.http_host}:{server.http.port}"
    if console:
        parts["console"] = console
    return parts


def print_ready(settings: Settings, ready: Ready, workers: int) -> None:
    """Print the line that marks the end of the start.

    `ready  kafka HOST:PORT  storage URL  …  (1 worker, 594 ms)`, or the same as one JSON object where logs are JSON.
    """
    took_ms = round(_age_ms())
    if settings.log_format == "json":
        line = json.dumps({"event": "ready", **ready, "workers": workers, "took_ms": took_ms})
    else:
        named = "  ".join(f"{name} {value}" for name, value in ready.items())
        line = f"ready  {named}  ({counted(workers, 'worker')}, {took_ms} ms)"
    print(line, flush=True)
    if hint := storage_hint(settings):
        print(hint, flush=True)


def note(listener: Listener, count: int) -> str:
    """What is special about a listener; empty for the only one without TLS, if it is on loopback.

    Clients on other machines cannot connect to loopback, although the advertised address may look as if they could.
    """
    words = [f"{listener.name}, {listener.protocol}"] if count > 1 or listener.protocol != "plaintext" else []
    if listener.open_to_anyone:
        words.append("no login: allow_anonymous")
    if is_loopback(listener.host) and listener.advertised and not is_loopback(listener.advertised[0]):
        words.append(f"only from this machine: host {listener.host}")
    return f" ({', '.join(words)})" if words else ""


def storage_hint(settings: Settings) -> str:
    """How other commands find an embedded server in another folder than theirs; empty if they find it anyway."""
    name = storage_name(settings.storage_url)
    if (
        not is_embedded(settings.storage_url)
        or settings.log_format == "json"
        or name == storage_name(settings_for(None).storage_url)
    ):
        return ""
    return f"for other commands and apps: export REDBROKER_STORAGE_URL={shlex.quote(name)}"


def _age_ms() -> float:
    """Milliseconds since this process started; without /proc, since this module was imported."""
    try:
        with open("/proc/self/stat") as stat:
            started_ticks = int(stat.read().rpartition(")")[2].split()[19])
        return (time.clock_gettime(time.CLOCK_BOOTTIME) - started_ticks / os.sysconf("SC_CLK_TCK")) * 1_000
    except (OSError, AttributeError):
        return (time.monotonic() - STARTED) * 1_000


def port_error(error: BaseException, settings: Settings, listener: Listener | None) -> BaseException:
    """Why a listener, or else the HTTP port, cannot be opened, with the flag or setting to change."""
    if not isinstance(error, OSError):
        return error
    if listener is None:
        host = settings.http_host
        port = settings.http_port
        name = "REDBROKER_HTTP_HOST"
        flag = "--http-port"
    else:
        host = listener.host
        port = listener.port
        name, flag = ("listeners", "listeners") if settings.listeners else ("--host", "--port")
    if error.errno == errno.EADDRINUSE:
        return SettingsError(f"port {port} on {host} is in use; fix: choose another with {flag}.")
    if error.errno == errno.EACCES:
        return SettingsError(f"port {port} on {host} needs root permissions; fix: choose one above 1023 with {flag}.")
    reason = error.strerror if isinstance(error, socket.gaierror) or not error.errno else os.strerror(error.errno)
    return SettingsError(f"cannot listen on host {host}: {reason or error}; fix: change {name}.")
