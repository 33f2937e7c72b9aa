"""The ports of several workers on one machine: those of the settings for the first worker, the next ones for others.

Each worker has its own advertised address, because clients must reach exactly the worker that leads a partition.
"""

from __future__ import annotations

import contextlib
from dataclasses import replace
from typing import TYPE_CHECKING

from redbroker.base.ports import open_port
from redbroker.broker.listeners import listeners_of
from redbroker.cli.serve import port_error
from redbroker.settings.config import SettingsError

if TYPE_CHECKING:
    from redbroker.broker.listeners import Listener
    from redbroker.settings.config import Settings

PORT_MAX = 65_535


def settings_of_each(settings: Settings) -> list[Settings]:
    """Return the settings of each of `settings.workers` workers. Only the first one has the console.

    Raises `SettingsError` if a port is in use. Port 0 becomes a free port, so a worker keeps its address when it is
    restarted.
    """
    with contextlib.ExitStack() as opened:
        ports = _Ports(settings, opened)
        return [_settings_of(settings, number, ports) for number in range(settings.workers)]


def _settings_of(settings: Settings, number: int, ports: _Ports) -> Settings:
    listeners = []
    for each in listeners_of(settings):
        own = replace(each, port=ports.take(each.host, each.port, number, each))
        if each.advertised:
            host, port = each.advertised
            own = replace(own, advertised=(host, _next(port, number)))
        listeners.append(str(own))
    changes: dict[str, object] = {"listeners": tuple(listeners)}
    if settings.http_port is not None:
        changes["http_port"] = ports.take(settings.http_host, settings.http_port, number)
    if number:
        changes["console"] = "off"
    return settings.model_copy(update=changes)


def _next(first: int, number: int) -> int:
    """Return the port of the worker with this number, from 0. Port 0 stays 0."""
    port = first and first + number
    if port > PORT_MAX:
        raise SettingsError(f"worker {number + 1} would need port {port}; fix: use lower ports or fewer workers.")
    return port


class _Ports:
    """Opens each port for a moment, to find one that is in use before any worker starts."""

    def __init__(self, settings: Settings, opened: contextlib.ExitStack) -> None:
        self._settings = settings
        self._opened = opened
        self._taken: set[int] = set()

    def take(self, host: str, first: int, number: int, listener: Listener | None = None) -> int:
        """Return the port of the worker with this number, from 0. Without a listener, it is the HTTP port."""
        port = _next(first, number)
        shared = listener is not None and listener.shares_port(listeners_of(self._settings))
        try:
            server = self._opened.enter_context(open_port(host, port, shared=shared))
        except OSError as error:
            if port in self._taken:
                raise SettingsError(
                    f"two workers would need port {port}; fix: leave {self._settings.workers} ports free from"
                    " each configured port on."
                ) from None
            settings = self._settings if listener else self._settings.model_copy(update={"http_port": port})
            raise port_error(error, settings, listener and replace(listener, port=port)) from None
        port = int(server.getsockname()[1])
        self._taken.add(port)
        return port
