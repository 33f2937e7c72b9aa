"""Runs a worker: open the engine and the Kafka port, print `ready`, serve until a signal, drain."""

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
from typing import TYPE_CHECKING

import anyio

from redbroker.app.wiring.engine import EXTENSIONS, open_engine
from redbroker.base.logs import configure_logging
from redbroker.base.units import format_count
from redbroker.broker.server import Server
from redbroker.cli.running import load_redis_settings
from redbroker.cli.tuning import tune
from redbroker.cli.wiring import BROKER_EXTENSIONS, OpenedTier
from redbroker.console.hosting.hosting import host_behind_http_port, host_on_own_port
from redbroker.engine import Engine
from redbroker.engine.startup import preload, preload_reading, wait_for_storage
from redbroker.engine.storage_url import format_storage_name, is_embedded
from redbroker.security.addresses import is_loopback
from redbroker.security.listeners import choose_console_mode, load_checked_listeners, needs_no_login
from redbroker.settings.config import SettingsError

if TYPE_CHECKING:
    from collections.abc import Callable

    from redbroker.security.listeners import Listener
    from redbroker.settings.config import Settings

log = logging.getLogger(__name__)

IMPORTED_S = time.monotonic()
DUPLICATE_SIGNAL_S = 0.5
"""A second signal within this time is ignored. A worker can get one SIGTERM twice: from systemd and from its parent."""
Ready = dict[str, str]
"""The parts of the `ready` line by their names."""


async def serve(settings: Settings, *, dev: bool = False, on_ready: Callable[[Ready], None] | None = None) -> None:
    """Run a worker until SIGTERM or SIGINT, then let it finish its requests (drain). A second signal stops it at once.

    With `dev`, the web console can also run without an HTTP port, on a port of its own. When clients can connect,
    `on_ready` is called with the worker's addresses. Without it, they are printed as the `ready` line.
    """
    gc.disable()  # until all is imported
    configure_logging(settings.log_format, settings.log_level)
    load_checked_listeners(settings)  # a wrong setting is reported before the worker waits for the storage
    preload_worker(settings)
    with anyio.CancelScope() as cancel_scope:
        signals = Signals(cancel_scope)
        async with contextlib.AsyncExitStack() as stack:
            engine = await wait_for_storage(settings, lambda: stack.enter_async_context(open_engine(settings)))
            remaining_risks = await wait_for_storage(settings, engine.refuse_lossy_storage)
            for risk in remaining_risks + engine.start_warnings:
                log.warning(str(risk))
            console = None
            proxy = None  # passes requests from the worker's HTTP port to the console
            console_address = ""
            mode = choose_console_mode(settings, dev=dev)
            if mode != "off":
                may_change = mode == "write"
                if settings.http_port is not None:
                    console, proxy = host_behind_http_port(settings, may_change=may_change)
                elif dev and needs_no_login(settings):
                    console, console_address = host_on_own_port(settings, may_change=may_change)
            server = Server(engine, settings, BROKER_EXTENSIONS, proxy)
            signals.server = server
            try:
                async with anyio.create_task_group() as tasks:
                    tasks.start_soon(server.run)
                    await server.ready.wait()
                    if console is not None:
                        tasks.start_soon(console.run)
                    ready = collect_addresses(server, engine, console_address)
                    if on_ready:
                        on_ready(ready)
                    else:
                        print_ready(settings, ready, workers=len(engine.workers.live()))
                    tune()
                    gc.enable()
                    await signals.first.wait()  # serves until the first SIGTERM or SIGINT
                    await server.drain()
                    tasks.cancel_scope.cancel()  # stops the console
            except* OSError as group:
                failed_listener = _find_failed_listener(server, settings)
                raise explain_port_error(group.exceptions[0], settings, failed_listener) from None
    log.info("stopped")


def _find_failed_listener(server: Server, settings: Settings) -> Listener | None:
    """Return the listener whose port the server could not open, or None if it was the HTTP port.

    The server opens the HTTP port first, and then its listeners in order. It adds each open one to `server.addresses`.
    """
    if server.http is None and settings.http_port is not None:
        return None
    unopened_listeners = server.listeners[len(server.addresses) :]
    return unopened_listeners[0] if unopened_listeners else server.listeners[0]


def preload_worker(settings: Settings) -> None:
    """Import the modules that a worker needs to start, so that slow imports do not count against a timeout later."""
    preload(settings, EXTENSIONS)
    preload_reading()
    if settings.http_port is not None:  # slow imports, which other workers do not need
        import prometheus_client  # noqa: F401

        from redbroker.broker.http import server  # noqa: F401
        from redbroker.console.hosting import proxy  # noqa: F401


class Signals:
    """Handles SIGTERM and SIGINT for a worker.

    The first signal sets the event `first`, on which the worker finishes its requests and stops. A second one cancels
    `cancel_scope`, which stops the worker at once, unless it comes within `DUPLICATE_SIGNAL_S`. While the server is not
    ready yet, the first signal cancels the scope, too.
    """

    def __init__(self, cancel_scope: anyio.CancelScope) -> None:
        self.cancel_scope = cancel_scope
        self.server: Server | None = None
        self.first = anyio.Event()
        self._first_signal_s = 0.0
        loop = asyncio.get_running_loop()
        for signal_number in (signal.SIGTERM, signal.SIGINT):
            loop.add_signal_handler(signal_number, self._on_signal)

    def _on_signal(self) -> None:
        """Handle SIGTERM or SIGINT: set the event `first`, on which the worker finishes its requests and stops.

        The worker is cancelled at once if it is not ready yet, or if this is a second signal. A second signal that
        closely follows the first is ignored: systemd and the parent process may both have sent the same SIGTERM.
        """
        if self.server is None or not self.server.ready.is_set():
            self.cancel_scope.cancel()
        elif not self.first.is_set():
            self._first_signal_s = time.monotonic()
        elif time.monotonic() > self._first_signal_s + DUPLICATE_SIGNAL_S:
            self.cancel_scope.cancel()
        self.first.set()


def collect_addresses(server: Server, engine: Engine, console: str = "") -> Ready:
    """Return the parts of the `ready` line by name: where clients connect, and where and how safely data is stored.

    A listener has a note if it is not the only one, if it uses TLS or a login, or if other machines need no login.
    """
    kafka_addresses = []
    for listener, (host, port) in zip(server.listeners, server.addresses.values(), strict=True):
        kafka_addresses.append(f"{host}:{port}{describe_listener(listener, len(server.listeners))}")
    parts = {"kafka": ", ".join(kafka_addresses), "storage": format_storage_name(engine.settings.storage_url)}
    if not is_embedded(engine.settings.storage_url):
        parts["acks=all"] = f"{engine.durability}{engine.durability.format_copies_advice()}"
    tier = engine.part(OpenedTier).tier
    if tier and tier.bucket:
        parts["bucket"] = tier.bucket.url
    if server.http:
        parts["http"] = f"{server.settings.http_host}:{server.http.port}"
    if console:
        parts["console"] = console
    return parts


def print_ready(settings: Settings, ready: Ready, workers: int) -> None:
    """Print the line that marks the end of the start.

    `ready  kafka HOST:PORT  storage URL  …  (1 worker, 594 ms)`, or the same as one JSON object where logs are JSON.
    """
    took_ms = round(_measure_process_age_ms())
    if settings.log_format == "json":
        line = json.dumps({"event": "ready", **ready, "workers": workers, "took_ms": took_ms})
    else:
        parts = "  ".join(f"{name} {value}" for name, value in ready.items())
        line = f"ready  {parts}  ({format_count(workers, 'worker')}, {took_ms} ms)"
    print(line, flush=True)
    if hint := format_storage_hint(settings):
        print(hint, flush=True)


def describe_listener(listener: Listener, listener_count: int) -> str:
    """Return remarks on a listener for the `ready` line, in brackets, or an empty string if there are none.

    They name its protocol, unless it is the only listener and uses plaintext. They also say if other machines can
    connect without a login, or if they cannot connect at all although the advertised address suggests it.
    """
    remarks = []
    if listener_count > 1 or listener.protocol != "plaintext":
        remarks.append(f"{listener.name}, {listener.protocol}")
    if listener.open_to_anyone:
        remarks.append("no login: allow_anonymous")
    if is_loopback(listener.host) and listener.advertised and not is_loopback(listener.advertised[0]):
        remarks.append(f"only from this machine: host {listener.host}")
    return f" ({', '.join(remarks)})" if remarks else ""


def format_storage_hint(settings: Settings) -> str:
    """Return a hint on how other commands can reach this worker's embedded storage, if they would use another one.

    Return an empty string if the storage is not embedded, if the output is JSON, or if they use this one by default.
    """
    name = format_storage_name(settings.storage_url)
    if (
        not is_embedded(settings.storage_url)
        or settings.log_format == "json"
        or name == format_storage_name(load_redis_settings(storage=None).storage_url)
    ):
        return ""
    return f"for other commands and apps: export REDBROKER_STORAGE_URL={shlex.quote(name)}"


def _measure_process_age_ms() -> float:
    """Return the milliseconds since this process started; without /proc, since this module was imported."""
    try:
        with open("/proc/self/stat") as stat:
            _, _, fields_after_name = stat.read().rpartition(")")
        started_ticks = int(fields_after_name.split()[19])  # `starttime` in proc(5)
        started_s = started_ticks / os.sysconf("SC_CLK_TCK")
        return (time.clock_gettime(time.CLOCK_BOOTTIME) - started_s) * 1_000
    except OSError, AttributeError:
        return (time.monotonic() - IMPORTED_S) * 1_000


def explain_port_error(error: BaseException, settings: Settings, listener: Listener | None) -> BaseException:
    """Return a `SettingsError` that says why a port cannot be opened, and which flag or setting to change.

    Without a listener, it is the HTTP port. An error that is no `OSError` is returned as it is.
    """
    if not isinstance(error, OSError):
        return error
    if listener is None:
        host = settings.http_host
        port = settings.http_port
        host_option = "REDBROKER_HTTP_HOST"
        port_option = "--http-port"
    else:
        host = listener.host
        port = listener.port
        host_option = "listeners" if settings.listeners else "--host"
        port_option = "listeners" if settings.listeners else "--port"
    if error.errno == errno.EADDRINUSE:
        return SettingsError(f"port {port} on {host} is in use; fix: choose another with {port_option}.")
    if error.errno == errno.EACCES:
        return SettingsError(
            f"port {port} on {host} needs root permissions; fix: choose one above 1023 with {port_option}."
        )
    reason = error.strerror if isinstance(error, socket.gaierror) or not error.errno else os.strerror(error.errno)
    return SettingsError(f"cannot listen on host {host}: {reason or error}; fix: change {host_option}.")
