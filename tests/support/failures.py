"""Failures of a server that last for one block."""

from collections.abc import Iterator
from contextlib import contextmanager

from tests.support.servers import Server


@contextmanager
def paused(server: Server) -> Iterator[None]:
    """The server keeps its connections, but does not reply."""
    server.stop()
    try:
        yield
    finally:
        server.cont()


@contextmanager
def configured(server: Server, name: str, value: str) -> Iterator[None]:
    """The server has another value of a config, such as a `maxmemory` that makes it full."""
    [_, before] = server.command("CONFIG", "GET", name)
    server.command("CONFIG", "SET", name, value)
    try:
        yield
    finally:
        server.command("CONFIG", "SET", name, before)
