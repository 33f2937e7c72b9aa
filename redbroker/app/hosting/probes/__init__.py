"""The HTTP port of `app.run(http=…)`, with the paths of a worker's: /livez, /readyz, /healthz and /metrics.

    routes.py   the responses
    state.py    what the app does, as another thread can read it
    server.py   HTTP in a thread of its own, so that it also responds if a handler blocks the event loop

Only an app with such a port imports them.
"""

from collections.abc import Awaitable, Callable

from redbroker.app.hosting.host import Host
from redbroker.settings.config import SettingsError, parse_host_and_port

__all__ = ["with_probes"]


async def with_probes(app: Host, http: str | None, run: Callable[[], Awaitable[None]]) -> None:
    """Await `run()` while an HTTP port serves probes and metrics: from before the app's start until after its stop.

    `http` is the address. None means the setting `app_http`; if that or `http` is empty, no port is opened. Raises
    `SettingsError` if the address is invalid or cannot be opened.
    """
    address = app.connection.settings.app_http if http is None else http
    if address is None or address == "":
        return await run()
    try:
        host, port = parse_host_and_port(address)
    except ValueError as reason:
        raise SettingsError(f"http = {http!r} is wrong: {reason}.") from None

    from redbroker.app.hosting.probes.routes import Routes
    from redbroker.app.hosting.probes.server import HttpThread
    from redbroker.app.hosting.probes.state import Watch

    watch = Watch(app)
    with HttpThread(host, port, Routes(app, watch).respond), watch:
        return await run()
