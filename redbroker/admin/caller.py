"""Who asks or changes something: a command or an app, a visitor of the console, or a client of the Kafka port."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING

from redbroker.base.errors import KafkaError, UsageError

if TYPE_CHECKING:
    from redbroker.engine.audit.changes import Changes
    from redbroker.security.permissions import Permission


class Caller:
    """It has all permissions and no audit log. That is right through the Kafka port, where the worker has both."""

    __slots__ = ()

    has_notes = False
    """Whether the scripts that change topics, users, ACLs and quotas store the audit line, too."""

    def sees_topic(self, name: str) -> bool:
        """Whether the caller may know a topic."""
        return True

    def sees_group(self, name: str) -> bool:
        """Whether the caller may know a group or a stream application."""
        return True

    def require_change(self, permission: Permission, name: str) -> None:
        """Raise unless the caller may make a change that needs this right."""

    async def write_line(self, change: str, details: dict[str, str]) -> None:
        """Write to the audit log."""

    async def changed(self, change: str, *, failure: KafkaError | None = None, **details: str) -> None:
        """Log a change, for example `changed("delete group", group="billing")`. Never pass a record or a password.

        If it may be stored in spite of a `failure`, for example because the connection to Redis was lost, the line has
        the error. After another failure, nothing has changed, and there is no line.
        """
        if failure is None:
            await self.write_line(change, details)
        elif failure.may_be_done:
            await self.write_line(change, details | {"error": failure.message})

    @asynccontextmanager
    async def changing(self, change: str, **subject: str) -> AsyncIterator[dict[str, str]]:
        """Log the change that the block makes. It may add results to the fields, or clear them if nothing has changed.

        After an error, there is only a line if the change may be stored, or has a result already. It has the error.
        """
        fields = dict(subject)
        try:
            yield fields
        except (Exception, asyncio.CancelledError) as error:
            rejected = not error.may_be_done if isinstance(error, KafkaError) else isinstance(error, UsageError)
            if not rejected or fields != subject:
                reason = error.message if isinstance(error, KafkaError) else type(error).__name__
                await self.write_line(change, fields | {"error": reason})
            raise
        if fields:
            await self.write_line(change, fields)

    @asynccontextmanager
    async def trying(self, change: str, **subject: str) -> AsyncIterator[None]:
        """The same only after an error. After a success, call `changed` for each part that has changed."""
        async with self.changing(change, **subject) as fields:
            yield
            fields.clear()


class ThisProcess(Caller):
    """A command or an app with the password of Redis. It leaves notes, which a worker writes to its audit log."""

    has_notes = True

    def __init__(self, changes: Changes) -> None:
        self._changes = changes

    async def write_line(self, change: str, details: dict[str, str]) -> None:
        await self._changes.record(change, **details)
