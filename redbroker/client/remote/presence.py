"""Keeps the members of this process present through a worker, which notices when their connection closes.

All members share one connection, which is only for this. Any worker will do.
"""

import asyncio
import contextlib
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any

from redbroker.base.background import TaskSet
from redbroker.base.errors import KafkaError
from redbroker.client.remote.brokers import RESPONSE_S, is_lost, raise_if_error
from redbroker.client.remote.connection import BrokerConnection
from redbroker.engine.groups.presence import LAST_CALLS_S
from redbroker.engine.rules.presence import Sighting

if TYPE_CHECKING:
    from redbroker.client.remote.brokers import Brokers
    from redbroker.client.remote.target import Address


class RemotePresenceLink:
    """Implements `PresenceLink` with the API CheckPresence. With Apache Kafka, no one is present."""

    def __init__(self, brokers: Brokers) -> None:
        self._brokers = brokers
        self._connections: dict[Address, BrokerConnection] = {}
        self._connection: BrokerConnection | None = None  # the one in use
        self._failure_count = 0  # selects the worker
        self._callbacks: dict[tuple[str, str], Callable[[bool], None]] = {}  # by group and member
        self._tasks = TaskSet()

    async def hold(self, group: str, member_id: str, on_change: Callable[[bool], None]) -> None:
        """Call `on_change(False)` whenever the connection to the worker is lost, until this is cancelled.

        That connection shows the group that the member lives. The next `check` connects again. At the end, the worker
        is asked to delete the member's entry.
        """
        self._callbacks[group, member_id] = on_change
        try:
            await asyncio.Event().wait()
        finally:
            del self._callbacks[group, member_id]
            if self._connection is not None:
                self._tasks.start(self._forget(group, member_id))

    async def check(self, group: str, member_id: str, suspect_ids: Sequence[str]) -> Sighting:
        """Report to a worker that this member has this connection, and return which of `suspect_ids` have none.

        So a group notices a dead member before its session ends. With Apache Kafka, the result is empty.
        """
        if self._connection is None and not self._brokers.has_api("check_presence"):
            return Sighting()
        response = await self._ask(group_id=group, member_id=member_id, suspect_ids=suspect_ids, gone_ids=[])
        return Sighting(
            is_present=response.is_present,
            has_peers=response.has_peers,
            group_epoch=response.group_epoch,
            era=response.era,
            absent_ids=tuple(response.absent_ids),
        )

    async def remove_gone(self, group: str, member_id: str, era: str, gone_ids: Sequence[str]) -> None:
        """Let a worker free the work of members that are gone."""
        await self._ask(group_id=group, member_id=member_id, suspect_ids=[], era=era, gone_ids=gone_ids)

    async def _forget(self, group: str, member_id: str) -> None:
        with contextlib.suppress(KafkaError):
            await self._ask(group_id=group, member_id=member_id, suspect_ids=[], gone_ids=[], leaves=True)

    async def _ask(self, **fields: Any) -> Any:
        """Send CheckPresence to the worker in use, and return its response. Raises its error.

        If a new connection to that worker gets no response, the next request goes to another one. If an open connection
        breaks, the same worker is tried again first: it has marked the members as absent, so they must return quickly,
        and another worker may be out of reach.
        """
        if self._connection is None:
            self._connection = self._choose_connection()
        connection = self._connection
        was_open = connection.channel is not None and connection.channel.failure is None
        try:
            response = await connection.ask("check_presence", RESPONSE_S, fields)
        except KafkaError as error:
            is_gone = is_lost(error) and not was_open
            if is_gone and connection is self._connection:
                self._failure_count += 1
                self._connection = None
            raise
        if connection.channel is not None:
            connection.channel.on_closed = self._report_loss
        return raise_if_error(response)

    def _choose_connection(self) -> BrokerConnection:
        """Return the connection to the next worker. Each is kept, because it delays the login after a rejected one."""
        addresses = self._brokers.list_addresses()
        for former_address in self._connections.keys() - addresses:
            self._connections.pop(former_address).close()
        address = addresses[self._failure_count % len(addresses)]
        if address not in self._connections:
            self._connections[address] = BrokerConnection(self._brokers.target, address, has_logged_in=lambda: True)
        return self._connections[address]

    def _report_loss(self) -> None:
        for on_change in self._callbacks.values():
            on_change(False)

    async def close(self) -> None:
        """Wait briefly until the entries of the members are deleted, and close the connection."""
        await self._tasks.wait(LAST_CALLS_S)
        await self._tasks.stop()
        for connection in self._connections.values():
            connection.close()
