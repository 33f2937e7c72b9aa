"""Failures of a server that last for a while."""

import asyncio
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from redbroker.base.errors import ErrorCode, KafkaError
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


def reject_batches(code: ErrorCode, message: str = "") -> Callable[..., None]:
    """Return a replacement for `submit_batch` of a log, which ends each batch with this error."""

    def reject(*arguments: Any) -> None:
        *_, done = arguments
        asyncio.get_running_loop().call_soon(done, KafkaError(code, message))

    return reject
