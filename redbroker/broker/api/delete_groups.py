"""DeleteGroups: Deletes groups without members, and their committed offsets.

* Each group has its own error. An unknown group is GROUP_ID_NOT_FOUND, a group with members NON_EMPTY_GROUP.
* v2 is flexible, v3 adds error_message. v1 has the same fields as v0.
"""

from typing import Any

from redbroker.base.errors import KafkaError
from redbroker.broker.api import api
from redbroker.broker.error_messages import format_error_message
from redbroker.broker.request_context import RequestContext
from redbroker.broker.requests.groups import find_rejected_groups
from redbroker.engine.groups.errors import to_coordinator_error_code
from redbroker.security.permissions import Permission

API = api(
    key=42,
    name="DeleteGroups",
    versions="0-3",
    flexible="2+",
    resource_permissions=(Permission.DELETE_GROUP,),
    request="""
        groups_names      []str
    """,
    response="""
        throttle_time_ms  i32
        results           []
            group_id      str
            error_code    i16
            error_message str    3+  ?3+  =null
    """,
)
Response = API.Response
Result = API.response.struct("results")


@API
async def delete_groups(request: Any, ctx: RequestContext) -> Any:
    """Delete the groups that the client may delete, and return one result for each distinct name."""
    names = list(dict.fromkeys(request.groups_names))
    errors: dict[str, KafkaError | None] = {}
    errors |= await find_rejected_groups(ctx, Permission.DELETE_GROUP, names)
    accepted_names = [name for name in names if name not in errors]
    deletion_errors = await ctx.cluster.delete_groups(accepted_names)
    errors.update(zip(accepted_names, deletion_errors, strict=True))
    return Response(results=[build_result(name, errors[name]) for name in names])


@API.on_error
def build_error_response(request: Any, error: KafkaError, version: int) -> Any:
    """Return the response to a request that has failed as a whole."""
    return Response(results=[build_result(name, error) for name in dict.fromkeys(request.groups_names)])


def build_result(name: str, error: KafkaError | None) -> Any:
    """Return the result of one group: a success if `error` is None."""
    return Result(name, to_coordinator_error_code(error), format_error_message(error)) if error else Result(name)
