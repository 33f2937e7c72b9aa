"""ContinueGroup: Lets a group continue the work of its former name in one topic. Kafka does not have this API.

* It needs Read on the group and on the topic. Read on the former group is needed until the rename is stored, also if
  that group does not exist: the response must not reveal it. Without it, the former name is not reserved afterwards.
* `member_epoch` is that of the placeholder in the former group, or 0 if there is none. `release` removes it.
"""

from typing import Any

from redbroker.admin.renaming.succession import NOT_RESERVED, Succession, is_stored, release_group, take_over_group
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.broker.api import api
from redbroker.broker.request_context import RequestContext
from redbroker.engine.rules.member_label import NAME_CHARACTERS_MAX
from redbroker.security.permissions import Permission

API = api(
    key=21_069,
    name="ContinueGroup",
    versions="0",
    flexible="0+",
    request_permission=Permission.READ_GROUP,
    resource_field="group_id",
    request="""
        group_id          str
        former_group_id   str
        topic             str
        process_id        str
        host              str
        service           str
        release           bool
    """,
    response="""
        throttle_time_ms  i32
        error_code        i16
        error_message     str  0+  ?0+ =null
        member_epoch      i32
    """,
)


@API
async def continue_group(request: Any, ctx: RequestContext) -> Any:
    """Let a renamed group take over the offsets of its former name in one topic, and reserve that name.

    The reservation is a placeholder member in the former group, whose epoch is returned. `release` removes it. Once the
    rename is stored, the client no longer needs a permission on the former group, but without one nothing is reserved.
    Raises NON_EMPTY_GROUP while the former group still reads the topic.
    """
    ctx.require(Permission.READ_TOPIC, request.topic)
    if request.group_id == request.former_group_id or len(request.process_id) > NAME_CHARACTERS_MAX:
        raise KafkaError(ErrorCode.INVALID_REQUEST, "The two names are the same, or the process id is too long.")
    succession = Succession(
        old=request.former_group_id,
        new=request.group_id,
        topic=request.topic,
        process_id=request.process_id,
        host=request.host[:NAME_CHARACTERS_MAX],
        service=request.service,
    )
    was_stored = await is_stored(ctx.engine, succession)
    if was_stored and not ctx.allows(Permission.READ_GROUP, succession.old, quiet=True):
        return API.Response(member_epoch=NOT_RESERVED)
    ctx.require(Permission.READ_GROUP, succession.old)
    if request.release:
        await release_group(ctx.engine, succession)
        return API.Response(member_epoch=NOT_RESERVED)
    epoch = await take_over_group(ctx.engine, succession)
    if not was_stored and epoch != NOT_RESERVED:
        await ctx.cluster.caller.audit_change("store rename", group=succession.old, to=succession.new)
    return API.Response(member_epoch=epoch)
