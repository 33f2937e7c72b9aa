"""DeleteAcls: Removes the ACLs that filters select.

* Each filter has its own result with the removed ACLs. An ACL that several filters select is in each of their results.
* A filter with a number that Kafka does not know is INVALID_REQUEST. DescribeAcls explains the pattern types.
* If the setting `acls` is off, the error is SECURITY_DISABLED.
"""

from typing import Any

import anyio.lowlevel

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.broker.api import api
from redbroker.broker.api.describe_acls import load_acl_rules, parse_filter
from redbroker.broker.request_context import RequestContext
from redbroker.security.acls import AclBinding
from redbroker.security.permissions import Permission

API = api(
    key=31,
    name="DeleteAcls",
    versions="1-3",
    flexible="2+",
    request_permission=Permission.ALTER_CLUSTER,
    request="""
        filters          []
            resource_type_filter i8
            resource_name_filter str 0+ ?0+
            pattern_type_filter i8 0+ =3
            principal_filter str 0+ ?0+
            host_filter  str   0+  ?0+
            operation    i8
            permission_type i8
    """,
    response="""
        throttle_time_ms i32
        filter_results   []
            error_code   i16
            error_message str  0+  ?0+
            matching_acls []
                error_code i16
                error_message str 0+ ?0+
                resource_type i8
                resource_name str
                pattern_type i8 0+ =3
                principal str
                host     str
                operation i8
                permission_type i8
    """,
)
Response = API.Response
Result = API.response.struct("filter_results")
AclEntry = API.response.struct("filter_results.matching_acls")

MATCHES_MAX = 100_000
"""The number of ACLs in the response, with repetitions."""


@API
async def delete_acls(request: Any, ctx: RequestContext) -> Any:
    """Remove the ACLs that the filters select, and return the removed ACLs of each filter.

    If more than `MATCHES_MAX` match, remove none and raise POLICY_VIOLATION.
    """
    rules = await load_acl_rules(ctx)
    acls = rules.acls
    results = []
    match_count = 0
    acls_to_remove: set[AclBinding] = set()
    for requested_filter in request.filters:
        acl_filter = parse_filter(requested_filter)
        if acl_filter is None:
            error = KafkaError(ErrorCode.INVALID_REQUEST, "The filter contains an unknown number.")
            results.append(build_error_result(error))
            continue
        matching_acls = [acl for acl in acls if acl_filter.matches(acl)]
        match_count += len(matching_acls)
        if match_count > MATCHES_MAX:
            raise KafkaError(ErrorCode.POLICY_VIOLATION, f"One request can remove at most {MATCHES_MAX} ACLs.")
        acls_to_remove.update(matching_acls)
        entries = [build_acl_entry(acl) for acl in sorted(matching_acls)]
        results.append(Result(error_message=None, matching_acls=entries))
        await anyio.lowlevel.checkpoint()  # many filters and many ACLs would block the loop
    # An ACL is stored as the name of a field. The value None deletes this field.
    await ctx.cluster.security.change(acls={acl.pack(): None for acl in sorted(acls_to_remove)})
    return Response(filter_results=results)


@API.on_error
def build_error_response(request: Any, error: KafkaError, version: int) -> Any:
    """Return the response to a request that has failed as a whole."""
    return Response(filter_results=[build_error_result(error) for _ in request.filters])


def build_error_result(error: KafkaError) -> Any:
    return Result(error.code, error.message)


def build_acl_entry(acl: AclBinding) -> Any:
    """Return a removed ACL as the response contains it."""
    return AclEntry(
        error_message=None,
        resource_type=acl.resource_type,
        resource_name=acl.name,
        pattern_type=acl.pattern_type,
        principal=acl.principal,
        host=acl.host,
        operation=acl.operation,
        permission_type=acl.permission,
    )
