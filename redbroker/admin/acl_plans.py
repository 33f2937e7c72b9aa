"""Plans the addition of ACLs. `redbroker acl add` and the console display this plan."""

from collections.abc import Collection, Iterable, Sequence
from typing import TYPE_CHECKING, NamedTuple

from redbroker.security.acls import AclBinding, AclFilter, Operation, PatternType, PermissionType
from redbroker.security.users import RESERVED

if TYPE_CHECKING:
    from redbroker.admin.acls import Resource


class AclPlan(NamedTuple):
    """Which ACLs are new, and why they may not have the intended effect."""

    new_acls: list[AclBinding]
    """The requested ACLs that are not stored yet."""
    overriding_acls: list[AclBinding]
    """The stored ACLs that deny what a requested one allows."""
    unused_resources: list[Resource]
    """The named resources that get no ACL, such as a group for the role of a producer."""
    lacks_password: bool
    """Whether the user may need a password, and has none. Then the name may be a typing error."""


def plan_acls(
    user_name: str,
    resources: Iterable[Resource],
    requested_acls: Sequence[AclBinding],
    *,
    stored_acls: Collection[AclBinding] = (),
    has_password: bool = True,
) -> AclPlan:
    """Return the plan for the ACLs that `build_acls` has made for a user and these resources.

    Leave out `stored_acls` and `has_password` if they are not known, or if the caller may not know them.
    """
    allowing_acls = [acl for acl in requested_acls if acl.permission is PermissionType.ALLOW]
    denying_acls = [acl for acl in stored_acls if acl.permission is PermissionType.DENY]
    types_with_acls = {acl.resource_type for acl in requested_acls}
    is_certificate_subject = "=" in user_name  # such as CN=app
    return AclPlan(
        new_acls=[acl for acl in requested_acls if acl not in stored_acls],
        overriding_acls=[denying for denying in denying_acls if _overrides_any(denying, allowing_acls)],
        unused_resources=[resource for resource in resources if resource.type not in types_with_acls],
        lacks_password=not has_password and not is_certificate_subject and user_name not in RESERVED,
    )


def _overrides_any(denying: AclBinding, acls: Iterable[AclBinding]) -> bool:
    """Return whether the DENY ACL `denying` applies to the resource, the user and an operation of one of `acls`."""
    return any(
        AclFilter(acl.resource_type, PatternType.MATCH, acl.name).matches(denying)
        and denying.principal in (acl.principal, "User:*")
        and (Operation.ALL in (denying.operation, acl.operation) or denying.operation is acl.operation)
        for acl in acls
    )
