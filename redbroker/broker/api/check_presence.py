"""CheckPresence: Ties a member of the SDK to this connection, and returns absent members. Kafka does not have this API.

* If the client closes the connection, its members are absent until they check again. If the worker closes it, or dies,
  they are not. engine/rules/presence.py describes what follows.
* `suspect_ids` were absent at the last check. The response also looks at a sample of the other members.
* The sessions and locks of `gone_ids` expire first, if they are still absent in `era`. Firm locks stay.
* With `leaves`, the member ends in order: it is neither present nor absent from now on.
* As with LeaveGroup, a client that may read a group is trusted to name only its own members in `member_id`.
"""

from typing import Any

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.types import check_group_id
from redbroker.broker.api import api
from redbroker.broker.request_context import RequestContext
from redbroker.broker.requests.groups import NAME_CHARACTERS_MAX
from redbroker.broker.state.present_members import PresentMembers
from redbroker.engine.rules.presence import SUSPECTS_MAX
from redbroker.security.permissions import Permission

API = api(
    key=21_068,
    name="CheckPresence",
    versions="0",
    flexible="0+",
    request_permission=Permission.READ_GROUP,
    resource_field="group_id",
    request="""
        group_id           str
        member_id          str
        suspect_ids        []str
        era                str
        gone_ids           []str
        leaves             bool
    """,
    response="""
        throttle_time_ms   i32
        error_code         i16
        error_message      str  0+  ?0+ =null
        is_present         bool
        has_peers          bool
        group_epoch        i32
        era                str
        absent_ids         []str
    """,
)


@API
async def check_presence(request: Any, ctx: RequestContext) -> Any:
    """Store that an SDK member is present through this connection, and return which others of its group are absent.

    A member is absent once its client has closed its connection. So the others notice a crash before a timeout.
    `suspect_ids` were absent at the last check. `gone_ids` have stayed absent, so their sessions and locks expire,
    unless the `era` has changed: a living member has lost its connection, as they may have. With `leaves`, the sender
    ends in order, and is neither present nor absent.
    """
    check_ids(request)
    presence = ctx.engine.presence
    if ctx.connection.present_members is None:
        ctx.connection.present_members = PresentMembers(presence)
    members = ctx.connection.present_members
    if request.leaves:
        await members.remove(request.group_id, request.member_id)
        return API.Response(absent_ids=[])
    if request.gone_ids:
        await presence.remove_gone(request.group_id, request.era, request.gone_ids)
    if ctx.connection.is_lost:  # closed meanwhile: a check would make the sender present again
        return API.Response(absent_ids=[])
    sighting = await members.check(request.group_id, request.member_id, request.suspect_ids)
    return API.Response(**sighting._asdict())


def check_ids(request: Any) -> None:
    """Raise INVALID_GROUP_ID or INVALID_REQUEST if the request has an impossible id, or too many."""
    check_group_id(request.group_id)
    if max(len(request.suspect_ids), len(request.gone_ids)) > SUSPECTS_MAX:
        raise KafkaError(ErrorCode.INVALID_REQUEST, f"A request can name up to {SUSPECTS_MAX} other members.")
    member_ids = (request.member_id, *request.suspect_ids, *request.gone_ids)
    if not all(0 < len(member_id) <= NAME_CHARACTERS_MAX for member_id in member_ids):
        raise KafkaError(ErrorCode.INVALID_REQUEST, f"A member id must have 1 to {NAME_CHARACTERS_MAX} characters.")
