"""DescribeUserScramCredentials: Returns the users, with the mechanisms and iterations of their passwords (KIP-554).

* No names mean all users. As in Kafka, an unknown name is RESOURCE_NOT_FOUND, and a repeated one DUPLICATE_RESOURCE.
"""

from collections import Counter
from typing import Any

from redbroker.base.errors import ErrorCode
from redbroker.broker.api import api
from redbroker.broker.request_context import RequestContext
from redbroker.security.permissions import Permission
from redbroker.security.scram import Mechanism, ScramCredential
from redbroker.security.users import unpack_users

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
    """Return one result for each requested user, or for all users if the request names none."""
    credentials_by_user = unpack_users(ctx.engine.security.users)
    names = [user.name for user in request.users] if request.users else list(credentials_by_user)
    results = [build_result(name, count, credentials_by_user.get(name)) for name, count in Counter(names).items()]
    return Response(results=results)


def build_result(name: str, occurrences: int, credentials: dict[Mechanism, ScramCredential] | None) -> Any:
    """Return the mechanisms and iterations of one user's passwords, or an error.

    `occurrences` is how often the request names the user. `credentials` is None if there is no such user.
    """
    if occurrences > 1:
        message = f"The request names the user {name} more than once."
        return Result(user=name, error_code=ErrorCode.DUPLICATE_RESOURCE, error_message=message)
    if credentials is None:
        return Result(user=name, error_code=ErrorCode.RESOURCE_NOT_FOUND, error_message=f"There is no user {name}.")
    infos = [Info(mechanism, credential.iterations) for mechanism, credential in credentials.items()]
    return Result(user=name, credential_infos=infos)
