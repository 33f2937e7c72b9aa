"""The ports of several workers on one machine: those of the settings for the first worker, the next ones for others.

Each worker has its own advertised address, because clients must reach exactly the worker that leads a partition.
"""

import contextlib
from dataclasses import replace
from typing import TYPE_CHECKING

from redbroker.base.ports import open_port
from redbroker.cli.serve import explain_port_error
from redbroker.security.listeners import load_checked_listeners
from redbroker.settings.config import SettingsError

if TYPE_CHECKING:
    from redbroker.security.listeners import Listener
    from redbroker.settings.config import Settings

PORT_MAX = 65_535


def build_worker_settings(settings: Settings) -> list[Settings]:
    """Return the settings of each of `settings.workers` workers. Only the first one has the console.

    Raises `SettingsError` if a port is in use. Port 0 becomes a free port, so a worker keeps its address when it is
    restarted.
    """
    with contextlib.ExitStack() as open_sockets:
        ports = _PortReservations(settings, open_sockets)
        return [_build_settings(settings, worker_index, ports) for worker_index in range(settings.workers)]


def _build_settings(settings: Settings, worker_index: int, ports: _PortReservations) -> Settings:
    """Return the settings of the worker with this index, from 0, and reserve its ports."""
    listeners = []
    for listener in load_checked_listeners(settings):
        port = ports.reserve(listener.host, listener.port, worker_index, listener)
        worker_listener = replace(listener, port=port)
        if listener.advertised:
            advertised_host, first_advertised_port = listener.advertised
            advertised_port = _compute_port(first_advertised_port, worker_index)
            worker_listener = replace(worker_listener, advertised=(advertised_host, advertised_port))
        listeners.append(str(worker_listener))
    changes: dict[str, object] = {"listeners": tuple(listeners)}
    if settings.http_port is not None:
        changes["http_port"] = ports.reserve(settings.http_host, settings.http_port, worker_index)
    if worker_index > 0:
        changes["console"] = "off"
    return settings.model_copy(update=changes)


def _compute_port(first_port: int, worker_index: int) -> int:
    """Return the port of the worker with this index, from 0. Port 0, which means any free port, stays 0."""
    if first_port == 0:
        return 0
    port = first_port + worker_index
    if port > PORT_MAX:
        raise SettingsError(f"worker {worker_index + 1} would need port {port}; fix: use lower ports or fewer workers.")
    return port


class _PortReservations:
    """Opens the ports of all workers for a moment, so that a port in use is reported before any worker starts."""

    def __init__(self, settings: Settings, open_sockets: contextlib.ExitStack) -> None:
        self._settings = settings
        self._open_sockets = open_sockets
        self._reserved_ports: set[int] = set()

    def reserve(self, host: str, first_port: int, worker_index: int, listener: Listener | None = None) -> int:
        """Open the port `first_port + worker_index`, or any free one if `first_port` is 0, and return its number.

        The port stays open until all other ports are checked. `listener` is the Kafka listener that will use it, or
        None for the HTTP port. Raises `SettingsError` if the port cannot be opened.
        """
        port = _compute_port(first_port, worker_index)
        shared = listener is not None and listener.shares_port(load_checked_listeners(self._settings))
        try:
            server = self._open_sockets.enter_context(open_port(host, port, shared=shared))
        except OSError as error:
            if port in self._reserved_ports:
                raise SettingsError(
                    f"two workers would need port {port}; fix: leave {self._settings.workers} ports free from"
                    " each configured port on."
                ) from None
            if listener is None:
                settings = self._settings.model_copy(update={"http_port": port})
                raise explain_port_error(error, settings, listener=None) from None
            raise explain_port_error(error, self._settings, replace(listener, port=port)) from None
        port = int(server.getsockname()[1])
        self._reserved_ports.add(port)
        return port
