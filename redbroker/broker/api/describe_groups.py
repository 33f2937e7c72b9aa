"""DescribeGroups: Returns the state, the protocol and the members of classic groups.

* An unknown group has the state Dead, and from v6 on also the error GROUP_ID_NOT_FOUND (KIP-1043). This is also the
  response for groups of other types, which have APIs of their own.
* The response contains subscriptions and assignments of members only if the group is stable, as in Kafka. Workers do
  not read these bytes. Clients write them.
* Java writes a slash before the address of a client. `client_host` does the same.
* v1 adds throttle_time_ms, v3 authorized_operations (KIP-430), v4 group.instance.id, v5 is flexible, v6 adds
  error_message.
"""

from typing import Any

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.broker.api import api
from redbroker.broker.error_messages import format_error_message
from redbroker.broker.request_context import RequestContext
from redbroker.broker.requests.group_descriptions import build_group_entries, require_group
from redbroker.engine.groups.errors import to_coordinator_error_code
from redbroker.security.permissions import Permission

API = api(
    key=15,
    name="DescribeGroups",
    versions="0-6",
    flexible="5+",
    resource_permissions=(Permission.DESCRIBE_GROUP,),
    request="""
        groups                         []str
        include_authorized_operations  bool   3+
    """,
    response="""
        throttle_time_ms               i32    1+
        groups                         []
            error_code                 i16
            error_message              str    6+  ?6+  =null
            group_id                   str
            group_state                str
            protocol_type              str
            protocol_data              str
            members                    []
                member_id              str
                group_instance_id      str    4+  ?4+  =null
                client_id              str
                client_host            str
                member_metadata        bytes
                member_assignment      bytes
            authorized_operations      i32    3+  =-2147483648
    """,
)
Response = API.Response
GroupEntry = API.response.struct("groups")
Member = API.response.struct("groups.members")

NOT_FOUND_SINCE = 6
STABLE = "Stable"
DEAD = "Dead"


@API
async def describe_groups(request: Any, ctx: RequestContext) -> Any:
    groups = await build_group_entries(
        request.groups,
        ctx,
        describe=describe_group,
        build_error_entry=build_error_entry,
        estimate_bytes=estimate_bytes,
        include_operations=request.include_authorized_operations,
    )
    return Response(groups=groups)


@API.on_error
def build_error_response(request: Any, error: KafkaError, version: int) -> Any:
    """Return the response to a request that has failed as a whole."""
    return Response(groups=[build_error_entry(name, error) for name in dict.fromkeys(request.groups)])


def describe_group(name: str, group: Any, ctx: RequestContext) -> Any:
    """Return the entry of a classic group. Only a stable group has a protocol, subscriptions and assignments in it.

    If there is no such group, return the state Dead, or from v6 on raise GROUP_ID_NOT_FOUND.
    """
    try:
        require_group(name, group, "classic", ctx)
    except KafkaError:
        if ctx.version >= NOT_FOUND_SINCE:
            raise
        return GroupEntry(group_id=name, group_state=DEAD)
    is_stable = group.state == STABLE
    protocol = group.protocol if is_stable and group.protocol else ""
    return GroupEntry(
        group_id=name,
        group_state=group.state,
        protocol_type=group.protocol_type,
        protocol_data=protocol,
        members=[
            Member(
                member_id=member.id,
                group_instance_id=member.instance_id,
                client_id=member.client_id,
                client_host=f"/{member.client_host}",
                member_metadata=dict(member.protocols).get(protocol, b"") if is_stable else b"",
                member_assignment=member.assignment if is_stable else b"",
            )
            for member in group.members.values()
        ],
    )


def build_error_entry(name: str, error: KafkaError) -> Any:
    """Return the entry of a group that cannot be described. An unknown group also has the state Dead."""
    return GroupEntry(
        error_code=to_coordinator_error_code(error),
        error_message=format_error_message(error),
        group_id=name,
        group_state=DEAD if error.code == ErrorCode.GROUP_ID_NOT_FOUND else "",
    )


def estimate_bytes(entry: Any) -> int:
    """Return the approximate size of a group in the response. Ids and names count as 100 bytes per group or member."""
    return 100 + sum(100 + len(member.member_metadata) + len(member.member_assignment) for member in entry.members)
