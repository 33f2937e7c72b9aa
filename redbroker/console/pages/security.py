"""What the pages of users, ACLs and quotas share: reading these with a right, and changing them."""

from __future__ import annotations

from collections.abc import Collection
from typing import TYPE_CHECKING

from redbroker.console.context import console_of, visitor_of
from redbroker.security.acls import CLUSTER_NAME, AclBinding, unpack_acls

if TYPE_CHECKING:
    from starlette.requests import Request

    from redbroker.console.access import Permission
    from redbroker.engine.metadata.security import Security


ROWS_MAX = 100
"""Users, ACLs or quotas on one page."""


def as_field(name: str) -> str:
    """The `Label` of forms: `client-id` -> `“Client id”`."""
    return f"“{'Address' if name == 'ip' else name.replace('-', ' ').capitalize()}”"


async def security_of(request: Request, permission: Permission, *, change: bool = False) -> Security:
    """Return the current users, ACLs and quotas. Raises if the visitor does not have the right on the cluster.

    `change`: the visitor must also be able to change them here.
    """
    visitor = visitor_of(request)
    security = console_of(request).engine.security
    if change:
        visitor.require_managing(permission)
    else:
        visitor.require(permission, CLUSTER_NAME)
    await security.load()
    return security


def stored_acls(request: Request) -> Collection[AclBinding]:
    """Return all ACLs, after `security_of`. If they are off, there are none, as at the Kafka port."""
    console = console_of(request)
    rules = visitor_of(request).authorizer.rules
    if rules is not None:
        return rules.acls
    return () if console.access.acls_off else [*filter(None, unpack_acls(console.engine.security.acls).values())]
