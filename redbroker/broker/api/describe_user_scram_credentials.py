"""DescribeUserScramCredentials: Returns the users, with the mechanisms and iterations of their passwords (KIP-554).

* No names mean all users. As in Kafka, an unknown name is RESOURCE_NOT_FOUND, and a repeated one DUPLICATE_RESOURCE.
"""

from __future__ import annotations

from collections import Counter
from typing import Any

from redbroker.base.errors import ErrorCode
from redbroker.broker.api import api
from redbroker.broker.request_context import RequestContext
from redbroker.security.permissions import Permission
from redbroker.security.scram import Mechanism, ScramCredential
from redbroker.security.users import users_of

API = api(
    key=50,
    name="DescribeUserScramCredentials",
    versions="0",
    flexible="0+",
    request_permission=Permission.DESCRIBE_CLUSTER,
    request="""
        users            []    0+  ?0+ =null
            name         str
    """,
    response="""
        throttle_time_ms i32
        error_code       i16
        error_message    str   0+  ?0+ =null
        results          []
            user         str
            error_code   i16
            error_message str  0+  ?0+ =null
            credential_infos []
                mechanism i8
                iterations i32
    """,
)
Response = API.Response
Result = API.response.struct("results")
Info = API.response.struct("results.credential_infos")


@API
async def describe_user_scram_credentials(request: Any, ctx: RequestContext) -> Any:
    found = users_of(ctx.engine.security.users)
    requested = Counter(user.name for user in request.users or ()) or dict.fromkeys(found, 1)
    return Response(results=[result_of(name, count, found.get(name)) for name, count in requested.items()])


def result_of(name: str, count: int, credentials: dict[Mechanism, ScramCredential] | None) -> Any:
    """Return the result of one user. `count` is how often the request names it."""
    if count > 1:
        error = ErrorCode.DUPLICATE_RESOURCE, f"The request names the user {name} more than once."
    elif credentials is None:
        error = ErrorCode.RESOURCE_NOT_FOUND, f"There is no user {name}."
    else:
        infos = [Info(mechanism, credential.iterations) for mechanism, credential in credentials.items()]
        return Result(user=name, credential_infos=infos)
    return Result(user=name, error_code=error[0], error_message=error[1])
