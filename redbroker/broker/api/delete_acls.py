"""DeleteAcls: Removes the ACLs that filters select.

* Each filter has its own result with the removed ACLs. An ACL that several filters select is in each of their results.
* A filter with a number that Kafka does not know is INVALID_REQUEST. DescribeAcls explains the pattern types.
* If the setting `acls` is off, the error is SECURITY_DISABLED.
"""

from __future__ import annotations

from typing import Any

import anyio.lowlevel

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.broker.api import api
from redbroker.broker.api.describe_acls import current_rules, filter_of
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


Removed = API.response.struct("filter_results.matching_acls")

MATCHES_MAX = 100_000
"""The number of ACLs in the response, with repetitions."""


@API
async def delete_acls(request: Any, ctx: RequestContext) -> Any:
    acls = (await current_rules(ctx)).acls
    results = []
    matches = 0
    removed: set[AclBinding] = set()
    for each in request.filters:
        wanted = filter_of(each)
        if wanted is None:
            results.append(rejected(KafkaError(ErrorCode.INVALID_REQUEST, "The filter contains an unknown number.")))
            continue
        found = [acl for acl in acls if wanted.matches(acl)]
        matches += len(found)
        if matches > MATCHES_MAX:
            raise KafkaError(ErrorCode.POLICY_VIOLATION, f"One request can remove at most {MATCHES_MAX} ACLs.")
        removed.update(found)
        results.append(Result(error_message=None, matching_acls=[removed_acl(acl) for acl in sorted(found)]))
        await anyio.lowlevel.checkpoint()  # many filters and many ACLs would block the loop
    await ctx.cluster.security.change(acls={acl.pack(): None for acl in sorted(removed)})
    return Response(filter_results=results)


@API.on_error
def error_response(request: Any, error: KafkaError, version: int) -> Any:
    return Response(filter_results=[rejected(error) for _ in request.filters])


def rejected(error: KafkaError) -> Any:
    return Result(error.code, error.message)


def removed_acl(acl: AclBinding) -> Any:
    return Removed(
        error_message=None,
        resource_type=acl.resource_type,
        resource_name=acl.name,
        pattern_type=acl.pattern_type,
        principal=acl.principal,
        host=acl.host,
        operation=acl.operation,
        permission_type=acl.permission,
    )
