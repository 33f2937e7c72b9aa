"""DeleteGroups: Deletes groups without members, and their committed offsets.

* Each group has its own error. An unknown group is GROUP_ID_NOT_FOUND, a group with members NON_EMPTY_GROUP.
* v2 is flexible, v3 adds error_message. v1 has the same fields as v0.
"""

from __future__ import annotations

from typing import Any

from redbroker.base.errors import KafkaError
from redbroker.broker.api import api
from redbroker.broker.request_context import RequestContext
from redbroker.broker.requests.admin import short_message
from redbroker.broker.requests.groups import rejected_groups
from redbroker.engine.groups.errors import coordinator_error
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
    names = list(dict.fromkeys(request.groups_names))
    errors: dict[str, KafkaError | None] = {**(await rejected_groups(ctx, Permission.DELETE_GROUP, names))}
    accepted = [name for name in names if name not in errors]
    errors |= zip(accepted, await ctx.cluster.delete_groups(accepted), strict=True)
    return Response(results=[result(name, errors[name]) for name in names])


@API.on_error
def error_response(request: Any, error: KafkaError, version: int) -> Any:
    return Response(results=[result(name, error) for name in dict.fromkeys(request.groups_names)])


def result(name: str, error: KafkaError | None) -> Any:
    return Result(name, coordinator_error(error), short_message(error)) if error else Result(name)
