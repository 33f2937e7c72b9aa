"""A cluster as a command sees it through the Kafka port."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING

from redbroker.admin.remote.connection import PortConnection, checked
from redbroker.admin.remote.groups import PortGroups
from redbroker.admin.remote.log import PortLog
from redbroker.admin.remote.target import Target
from redbroker.admin.remote.topics import PortTopics

if TYPE_CHECKING:
    from redbroker.settings.config import Settings


class Port:
    """`topics`, `log` and `groups` work like those of the engine, with the rights of the user."""

    def __init__(self, settings: Settings, connection: PortConnection) -> None:
        self.settings, self.connection = settings, connection
        self.bootstrap_server = settings.bootstrap_server
        self.topics = PortTopics(connection)
        self.log = PortLog(connection)
        self.groups = PortGroups(connection, self.topics)

    @classmethod
    @asynccontextmanager
    async def open(cls, settings: Settings, password: Callable[[], str]) -> AsyncIterator[Port]:
        """Connect, log in, and read the topics."""
        connection = PortConnection(Target.of(settings), password, settings.storage_timeout_ms / 1_000)
        try:
            await connection.open()
            port = cls(settings, connection)
            await port.topics.reload()
            yield port
        finally:
            connection.close()

    async def abort(self, transactional_id: str, number: int) -> bool:
        """Abort the transaction with this number. False if it is no longer open."""
        response = await self.connection.ask_once(
            "abort_transaction", transactional_id=transactional_id, transaction=number
        )
        return bool(checked(response).aborted)
