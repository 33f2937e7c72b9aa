"""CreateAcls: Adds ACLs.

* Each ACL has its own result. An invalid one is INVALID_REQUEST. The others are added, even if they exist already.
* Kafka also accepts host names and networks, but they never match. Here, such a host is an error.
* If the setting `acls` is off, the error is SECURITY_DISABLED.
"""

from typing import Any

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.broker.api import api
from redbroker.broker.api.describe_acls import load_acl_rules
from redbroker.broker.request_context import RequestContext
from redbroker.security.acls import AclBinding, Operation, PatternType, PermissionType, ResourceType
from redbroker.security.permissions import Permission

API = api(
    key=30,
    name="CreateAcls",
    versions="1-3",
    flexible="2+",
    request_permission=Permission.ALTER_CLUSTER,
    request="""
        creations        []
            resource_type i8
            resource_name str
            resource_pattern_type i8 0+ =3
            principal    str
            host         str
            operation    i8
            permission_type i8
    """,
    response="""
        throttle_time_ms i32
        results          []
            error_code   i16
            error_message str  0+  ?0+
    """,
)
Response = API.Response
Result = API.response.struct("results")


@API
async def create_acls(request: Any, ctx: RequestContext) -> Any:
    """Store all valid ACLs together, and return a result for each ACL of the request."""
    await load_acl_rules(ctx)  # raises if ACLs are off
    valid_acls = set()
    results = []
    for creation in request.creations:
        acl = parse_acl(creation)
        if isinstance(acl, AclBinding):
            valid_acls.add(acl)
            results.append(Result())
        else:
            results.append(build_error_result(acl))
    # An ACL is stored as the name of a field, whose value is empty.
    await ctx.cluster.security.change(acls={acl.pack(): "" for acl in sorted(valid_acls)})
    return Response(results=results)


@API.on_error
def build_error_response(request: Any, error: KafkaError, version: int) -> Any:
    """Return the response to a request that has failed as a whole."""
    return Response(results=[build_error_result(error) for _ in request.creations])


def build_error_result(error: KafkaError) -> Any:
    return Result(error.code, error.message)


def parse_acl(creation: Any) -> AclBinding | KafkaError:
    """Return the ACL of a request, or the error that rejects it."""
    try:
        acl = AclBinding(
            resource_type=ResourceType(creation.resource_type),
            pattern_type=PatternType(creation.resource_pattern_type),
            name=creation.resource_name,
            principal=creation.principal,
            host=creation.host,
            operation=Operation(creation.operation),
            permission=PermissionType(creation.permission_type),
        )
        problem = acl.find_problem()
    except ValueError as error:  # for example: 99 is not a valid ResourceType
        problem = f"{error}."
    return KafkaError(ErrorCode.INVALID_REQUEST, problem) if problem else acl
