"""Who asks or changes something: a command or an app, a user of the console, or a client of the Kafka port."""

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
    """The one who asks or changes something. Subclasses check its permissions, and write its audit log.

    This base class has all permissions and no audit log. That suits calls through the Kafka port, where the worker
    does both.
    """

    __slots__ = ()

    is_audited_by_scripts = False
    """Whether the Lua scripts that change topics, users, ACLs and quotas store the audit line of this caller, too."""

    def sees_topic(self, name: str) -> bool:
        """Return whether the caller may know of a topic."""
        return True

    def sees_group(self, name: str) -> bool:
        """Return whether the caller may know of a group or a stream application."""
        return True

    def require_change(self, permission: Permission, name: str) -> None:
        """Raise unless the caller may make a change that needs this permission on the resource `name`."""

    async def write_audit_line(self, change: str, details: dict[str, str]) -> None:
        """Write a line about a change to the audit log."""

    async def audit_change(self, change: str, *, failure: KafkaError | None = None, **details: str) -> None:
        """Write a change to the audit log, such as `"delete group", group="billing"`. Never pass a record or password.

        If the change may be stored in spite of a `failure`, for example because the connection to Redis was lost, the
        line has the error. After another failure, nothing has changed, and no line is written.
        """
        if failure is None:
            await self.write_audit_line(change, details)
        elif failure.may_be_done:
            await self.write_audit_line(change, details | {"error": failure.message})

    @asynccontextmanager
    async def audit_block(self, change: str, **subject: str) -> AsyncIterator[dict[str, str]]:
        """Write the change that the block makes to the audit log, when the block ends.

        The block gets the fields of the line. It may add its results, or clear them if nothing has changed: then no
        line is written. After an error, a line is only written if the change may be stored in spite of it, or if the
        block has changed the fields already. That line has the error.
        """
        fields = dict(subject)
        try:
            yield fields
        except (Exception, asyncio.CancelledError) as error:
            if isinstance(error, KafkaError):
                may_be_stored = error.may_be_done
                reason = error.message
            else:
                may_be_stored = not isinstance(error, UsageError)
                reason = type(error).__name__
            if may_be_stored or fields != subject:
                await self.write_audit_line(change, fields | {"error": reason})
            raise
        if fields:
            await self.write_audit_line(change, fields)

    @asynccontextmanager
    async def audit_failure(self, change: str, **subject: str) -> AsyncIterator[None]:
        """Write to the audit log only if the block fails, and its change may be stored in spite of that.

        After a success, the caller must log each part that has changed.
        """
        async with self.audit_block(change, **subject) as fields:
            yield
            fields.clear()


class ThisProcess(Caller):
    """A command or an app with the password of Redis. It stores audit lines in Redis, and a worker logs them."""

    is_audited_by_scripts = True

    def __init__(self, changes: Changes) -> None:
        self._changes = changes

    async def write_audit_line(self, change: str, details: dict[str, str]) -> None:
        await self._changes.record(change, **details)
