"""Keeps the old name of a group from reading a topic while the new name reads it.

A placeholder member joins the old group, and is renewed regularly. Each renewal also brings the offsets of both names
up to date. `admin/renaming/succession.py` has the steps that need Redis.
"""

import asyncio
import contextlib
from typing import TYPE_CHECKING

from redbroker.admin.over_redis import OverRedis
from redbroker.admin.renaming.succession import NOT_RESERVED, Succession, release_group, take_over_group
from redbroker.base.background import await_shielded, cancel_and_wait, start_own_task
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.client.remote.brokers import raise_if_error

if TYPE_CHECKING:
    from redbroker.admin.remote.through_engine import ThroughEngine
    from redbroker.client.connection import Connection

RENEW_S = 5.0
RELEASE_S = 5.0
"""The longest that the end of the reservation delays a stop. After that, the reservation expires by itself."""


class Reservation:
    """The reservation of one old name in one topic by this process. Call `release` in the end."""

    def __init__(self, connection: Connection, cluster: OverRedis | ThroughEngine, succession: Succession) -> None:
        self._connection = connection
        self._cluster = cluster
        self._succession = succession
        self._renewal: asyncio.Task[None] | None = None
        """The task that renews the reservation, from `take` until `release`. It ends early if that is not needed."""

    @property
    def was_taken(self) -> bool:
        """Whether `take` has reserved the name, and `release` was not called since."""
        return self._renewal is not None

    @property
    def is_held(self) -> bool:
        """Whether the old name is kept from reading the topic, and may continue after a rollback."""
        return self._renewal is not None and not self._renewal.done()

    async def take(self) -> bool:
        """Take over the offsets of the group's old name, and keep that name from reading the topic from now on.

        Return False if it has no work to take over. Raises NON_EMPTY_GROUP while it still reads the topic.
        """
        if await self.renew() == NOT_RESERVED:
            return False
        if not self.is_held:  # no task renews the reservation yet, or that task has ended
            await self._stop_renewal()
            self._renewal = start_own_task(self._renew_regularly())
        return True

    async def renew(self) -> int:
        """Take over the offsets of the group's old name, and keep that name from reading the topic for a while.

        A placeholder member in the old group does that. Return its epoch, or `NOT_RESERVED` if there is nothing to take
        over. Apache Kafka cannot reserve a name, so there this raises if the old name has offsets in the topic.
        """
        old = self._succession.old
        try:
            return await self._request(release=False)
        except KafkaError as error:
            if error.code is ErrorCode.GROUP_AUTHORIZATION_FAILED:
                raise KafkaError(error.code, f"formerly={old!r} lacks a permission. {error.message}") from None
            if error.code is not ErrorCode.UNSUPPORTED_VERSION or not self._connection.engine.is_remote:
                raise
        # The server does not know the request, so it is Apache Kafka.
        commits = await self._connection.engine.offsets.fetch(old)
        if any(partition.topic == self._succession.topic for partition in commits):
            raise KafkaError(
                ErrorCode.UNSUPPORTED_VERSION,
                f"formerly={old!r} does not work on Apache Kafka. Fix: stop the old group, copy its offsets with the"
                " tools of Kafka, and remove the option.",
            )
        return NOT_RESERVED

    async def watch(self) -> None:
        """Wait until cancelled. Raises if the reservation is lost, because both names would then handle each record."""
        if self._renewal is not None:
            await await_shielded(self._renewal)
        await asyncio.Event().wait()

    async def release(self) -> None:
        """Stop renewing, and let the old name read the topic again. If that fails, the reservation expires later."""
        await self._stop_renewal()
        with contextlib.suppress(KafkaError, TimeoutError):
            async with asyncio.timeout(RELEASE_S):
                await self._request(release=True)

    async def _request(self, *, release: bool) -> int:
        """Take over the offsets of the group's old name and keep it from reading, or with `release` let it read again.

        Return the epoch of the placeholder member that blocks the old group, or `NOT_RESERVED` if there is none.
        A process that is connected to Redis does this itself. Any other one asks a worker, over Kafka's protocol.
        """
        succession = self._succession
        if not isinstance(self._cluster, OverRedis):
            response = await self._cluster.connection.ask(
                "continue_group",
                group_id=succession.new,
                former_group_id=succession.old,
                topic=succession.topic,
                process_id=succession.process_id,
                host=succession.host,
                service=succession.service,
                release=release,
            )
            return int(raise_if_error(response).member_epoch)
        if release:
            await release_group(self._cluster.engine, succession)
            return NOT_RESERVED
        return await take_over_group(self._cluster.engine, succession)

    async def _renew_regularly(self) -> None:
        """Keep the group's old name from reading the topic, until that is no longer needed.

        Raises if the reservation has expired and that name reads again, or after an error that is not retriable.
        """
        while True:
            await asyncio.sleep(RENEW_S)
            try:
                if await self.renew() == NOT_RESERVED:
                    return
            except KafkaError as error:
                if error.code is ErrorCode.NON_EMPTY_GROUP:
                    raise RuntimeError(
                        f"This process was away for too long, and the former name {self._succession.old!r} reads the"
                        " topic again. After a restart, it waits until that name has stopped."
                    ) from None
                if not error.retriable:
                    raise

    async def _stop_renewal(self) -> None:
        """Cancel the task that renews the reservation. If it has failed already, drop its error."""
        renewal = self._renewal
        self._renewal = None
        if renewal is not None and renewal.done() and not renewal.cancelled():
            renewal.exception()  # `watch` or the next attempt reports it
        else:
            await cancel_and_wait(renewal)
