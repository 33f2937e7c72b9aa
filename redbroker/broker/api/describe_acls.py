"""DescribeAcls: Returns the ACLs that a filter selects.

* With the pattern type MATCH, the filter has the name of a resource and selects all ACLs that apply to it. With ANY, it
  selects those that have this name.
* If the filter contains a number that Kafka does not know, it selects nothing.
* If the setting `acls` is off, the error is SECURITY_DISABLED. Tools then report that every client has all permissions.
"""

import contextlib
from typing import Any

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.broker.api import api
from redbroker.broker.request_context import RequestContext
from redbroker.security.acls import AclFilter, AclRules, Operation, PatternType, PermissionType, ResourceType
from redbroker.security.permissions import Permission

API = api(
    key=29,
    name="DescribeAcls",
    versions="1-3",
    flexible="2+",
    request_permission=Permission.DESCRIBE_CLUSTER,
    request="""
        resource_type_filter i8
        resource_name_filter str 0+ ?0+
        pattern_type_filter i8 0+ =3
        principal_filter str   0+  ?0+
        host_filter      str   0+  ?0+
        operation        i8
        permission_type  i8
    """,
    response="""
        throttle_time_ms i32
        error_code       i16
        error_message    str   0+  ?0+
        resources        []
            resource_type i8
            resource_name str
            pattern_type i8    0+  =3
            acls         []
                principal str
                host     str
                operation i8
                permission_type i8
    """,
)
Response = API.Response
ResourceResult = API.response.struct("resources")
AclResult = API.response.struct("resources.acls")


@API
async def describe_acls(request: Any, ctx: RequestContext) -> Any:
    """Return the ACLs that match the filter of the request, sorted and grouped by resource."""
    rules = await load_acl_rules(ctx)
    acl_filter = parse_filter(request)
    if acl_filter is None:
        return Response()
    entries_by_resource: dict[tuple[int, str, int], list[Any]] = {}
    for acl in sorted(filter(acl_filter.matches, rules.acls)):
        resource = (acl.resource_type, acl.name, acl.pattern_type)
        entry = AclResult(acl.principal, acl.host, acl.operation, acl.permission)
        entries_by_resource.setdefault(resource, []).append(entry)
    resources = [ResourceResult(*resource, acls=entries) for resource, entries in entries_by_resource.items()]
    return Response(resources=resources)


async def load_acl_rules(ctx: RequestContext) -> AclRules:
    """Reload the ACLs from Redis, and return them. Raise SECURITY_DISABLED if the setting `acls` is off.

    The result is the authorizer's own object, so it has the changes that the reload finds.
    """
    rules = ctx.broker.authorizer.rules
    if rules is None:
        raise KafkaError(ErrorCode.SECURITY_DISABLED, "No Authorizer is configured. To use ACLs, set acls = true.")
    with contextlib.suppress(KafkaError):  # while Redis is unreachable, the last known ones stay in use
        await ctx.engine.security.load()
    return rules


def parse_filter(fields: Any) -> AclFilter | None:
    """Return the ACL filter in these fields of a request, or None if a field has a number that its enum lacks."""
    try:
        return AclFilter(
            resource_type=ResourceType(fields.resource_type_filter),
            pattern_type=PatternType(fields.pattern_type_filter),
            name=fields.resource_name_filter,
            principal=fields.principal_filter,
            host=fields.host_filter,
            operation=Operation(fields.operation),
            permission=PermissionType(fields.permission_type),
        )
    except ValueError:
        return None
