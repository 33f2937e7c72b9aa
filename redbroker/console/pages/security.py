"""What the pages of users, ACLs and quotas share: reading these with a permission, and changing them."""

from collections.abc import Collection
from typing import TYPE_CHECKING

from redbroker.console.context import get_console, get_user
from redbroker.security.acls import CLUSTER_NAME, AclBinding, unpack_acls

if TYPE_CHECKING:
    from starlette.requests import Request

    from redbroker.console.access import Permission
    from redbroker.engine.metadata.security import Security


ROWS_MAX = 100
"""Users, ACLs or quotas on one page."""


def format_field_label(name: str) -> str:
    """Return how an error message names a field of a form: `client-id` becomes `“Client id”`."""
    label = "Address" if name == "ip" else name.replace("-", " ").capitalize()
    return f"“{label}”"


async def load_security(request: Request, permission: Permission, *, change: bool = False) -> Security:
    """Load and return the users, ACLs and quotas. Raise if the user lacks the permission on the cluster.

    With `change`, also raise if the user cannot change them in this console.
    """
    user = get_user(request)
    security = get_console(request).engine.security
    if change:
        user.require_managing(permission)
    else:
        user.require(permission, CLUSTER_NAME)
    await security.load()
    return security


def get_stored_acls(request: Request) -> Collection[AclBinding]:
    """Return the ACLs that `load_security` has loaded. If they are off, there are none, as at the Kafka port."""
    console = get_console(request)
    # If this console checks ACLs itself, its authorizer has them parsed already.
    rules = get_user(request).authorizer.rules
    if rules is not None:
        return rules.acls
    if console.access.acls_off:
        return ()
    unpacked_acls = unpack_acls(console.engine.security.acls).values()
    return [acl for acl in unpacked_acls if acl is not None]  # None: not parsable, perhaps from a newer version
