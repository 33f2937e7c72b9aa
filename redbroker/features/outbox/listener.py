"""A connection to PostgreSQL that receives notifications, with each driver. It belongs to no pool."""

import asyncio
import contextlib
import inspect
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Callable
from typing import Any

from redbroker.app.calls.threads import Threads
from redbroker.app.calls.untraced import untraced
from redbroker.features.outbox.connector import CLOSE_S
from redbroker.features.outbox.database import STATEMENT_S, Database


class Listener(ABC):
    """Runs statements that commit themselves, and calls `on_notified` for each notification.

    It also calls that if the connection ends. The next statement then raises the error of the driver.
    """

    def __init__(self, connection: Any, on_notified: Callable[[], None]) -> None:
        self._connection = connection
        self._on_notified = on_notified

    @abstractmethod
    async def listen(self, channel: str) -> None:
        """Receive the notifications of a channel from now on."""

    @abstractmethod
    async def selects_row(self, sql: str) -> bool:
        """Run a SELECT that has at most one row, and return whether it has one."""

    @abstractmethod
    async def close(self) -> None:
        """Close the connection, which releases its locks."""


class AsyncpgListener(Listener):
    """For asyncpg, which reads its socket all the time."""

    async def listen(self, channel: str) -> None:
        self._connection.add_termination_listener(lambda _: self._on_notified())
        async with asyncio.timeout(STATEMENT_S):
            await self._connection.add_listener(channel, lambda *_: self._on_notified())

    async def selects_row(self, sql: str) -> bool:
        async with asyncio.timeout(STATEMENT_S):
            status: str = await self._connection.execute(sql)  # `fetch` would prepare it, also in a pooler
        return status == "SELECT 1"

    async def close(self) -> None:
        self._connection.terminate()


class LibpqListener(Listener):
    """For psycopg and psycopg2. Between statements, the event loop watches their socket."""

    def __init__(self, connection: Any, on_notified: Callable[[], None], threads: Threads) -> None:
        super().__init__(connection, on_notified)
        self._threads = threads
        self._loop = asyncio.get_running_loop()
        self._watched_socket: int | None = None
        self._is_async = inspect.iscoroutinefunction(connection.close)
        self._is_psycopg2 = not hasattr(connection, "pgconn")
        self._received: list[Any] = []  # the notifications that the driver has read
        if self._is_psycopg2:
            self._received = connection.notifies
        else:
            connection.add_notify_handler(self._received.append)

    async def listen(self, channel: str) -> None:
        await self._run(f"LISTEN {channel}")

    async def selects_row(self, sql: str) -> bool:
        return await self._run(sql) == 1

    async def close(self) -> None:
        self._stop_watching()
        with contextlib.suppress(Exception):
            async with asyncio.timeout(CLOSE_S):
                if self._is_async:
                    await self._connection.close()
                elif not self._threads.late_call_count:  # otherwise the garbage collector closes it after that call
                    await self._threads.run(self._connection.close)

    async def _run(self, sql: str) -> int:
        """Run a statement, and return the number of its rows."""
        self._stop_watching()
        async with asyncio.timeout(STATEMENT_S):
            if self._is_async:
                await self._connection.set_autocommit(True)
                cursor = await self._connection.execute(sql)
                row_count = int(cursor.rowcount)
            else:
                row_count = await self._threads.run(self._run_in_thread, sql)
        socket = self._connection.fileno()
        self._loop.add_reader(socket, self._receive)
        self._watched_socket = socket
        self._receive()
        return row_count

    def _run_in_thread(self, sql: str) -> int:
        self._connection.autocommit = True
        with self._connection.cursor() as cursor:
            cursor.execute(sql)
            return int(cursor.rowcount)

    def _receive(self) -> None:
        """Read what has arrived, without waiting."""
        try:
            if self._is_psycopg2:
                self._connection.poll()
            else:
                self._connection.pgconn.consume_input()
                self._received.extend(iter(self._connection.pgconn.notifies, None))
        except Exception:
            self._stop_watching()
            self._on_notified()
        if self._received:
            self._received.clear()
            self._on_notified()

    def _stop_watching(self) -> None:
        if self._watched_socket is not None:
            self._loop.remove_reader(self._watched_socket)
            self._watched_socket = None


@contextlib.asynccontextmanager
async def open_listener(database: Database, on_notified: Callable[[], None]) -> AsyncIterator[Listener]:
    """Connect as the application does, and close the connection after the block. Raises the errors of the driver."""
    listener: Listener
    with untraced(), contextlib.closing(Threads()) as threads:
        async with asyncio.timeout(STATEMENT_S):
            connection = await database.connect_driver(threads)
        if hasattr(connection, "add_listener"):
            listener = AsyncpgListener(connection, on_notified)
        else:
            listener = LibpqListener(connection, on_notified, threads)
        try:
            yield listener
        finally:
            await listener.close()
