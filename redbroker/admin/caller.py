"""Who asks or changes something: a command or an app, a user of the console, or a client of the Kafka port."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING

from redbroker.base.errors import KafkaError, UsageError

if TYPE_CHECKING:
    from redbroker.engine.audit.changes import Changes
    from redbroker.security.permissions import Permission


class Caller:
    """The user or process that makes a request. Subclasses check its permissions, and write to the audit log.

    This base class permits everything and logs nothing. Commands that use the Kafka port use it, because there the
    worker checks the permissions and writes the audit log.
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

        The block gets the fields of the audit line as a dict, which begins as a copy of `subject`. It may add its
        results to the dict, or clear it if nothing has changed: then no line is written.

        If the block raises, a line with the error is written in two cases: the change may be stored in spite of the
        error, or the block has already changed the dict, which shows that a part of the change was made.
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

        Nothing is written after a success. The code that uses this must then call `audit_change` for what has changed.
        """
        async with self.audit_block(change, **subject) as fields:
            yield
            fields.clear()  # `audit_block` writes no line without fields


class ThisProcess(Caller):
    """The caller for a command or an app that connects to Redis directly, and so has all permissions.

    It stores its audit lines in Redis, from where a worker writes them to the audit log.
    """

    is_audited_by_scripts = True

    def __init__(self, changes: Changes) -> None:
        self._changes = changes

    async def write_audit_line(self, change: str, details: dict[str, str]) -> None:
        await self._changes.record(change, **details)
