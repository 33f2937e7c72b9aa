"""Creates the server of a worker with all features, as `redbroker worker` does."""

from contextlib import AbstractAsyncContextManager
from typing import Any

from redbroker.broker import server
from redbroker.engine import Engine
from redbroker.settings.config import Settings


def create_server(engine: Engine, settings: Settings) -> server.Server:
    """Return a server that does not listen yet."""
    return server.Server(engine, settings, _get_extensions())


def serving(engine: Engine, settings: Settings, console: Any = None) -> AbstractAsyncContextManager[server.Server]:
    """Run a server during the `async with` block."""
    return server.serving(engine, settings, _get_extensions(), console)


def _get_extensions() -> Any:
    from redbroker.cli.wiring import BROKER_EXTENSIONS  # fault programs also import this file with 0.12.0's package

    return BROKER_EXTENSIONS
