"""ShareAcknowledge: Accepts, releases, rejects or renews records that a member of a share group has acquired (KIP-932).

* Types: 0 no record at this offset, 1 accept, 2 release, 3 reject, 4 renew the lock (v2+, with `is_renew_ack`). One
  type is for all records from `first_offset` to `last_offset`; otherwise there is one for each.
* All acknowledgements of a partition are applied, or none. If the member does not hold a record, this is
  INVALID_RECORD_STATE. It does not after the end of the lock: the record is then delivered again.
* Acknowledgements of records before the first unfinished one succeed, and have no effect.
* `state/share_sessions.py` describes the session. -1 ends it, and releases the other records of the member.
"""

from typing import Any

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.broker.api import api
from redbroker.broker.error_messages import format_error_message
from redbroker.broker.request_context import RequestContext
from redbroker.broker.requests.share_acknowledgements import apply_acknowledgements, check_member
from redbroker.broker.state.share_sessions import BEGIN_EPOCH, END_EPOCH
from redbroker.security.permissions import Permission

API = api(
    key=79,
    name="ShareAcknowledge",
    versions="1-2",
    flexible="0+",
    request_permission=Permission.READ_GROUP,
    resource_field="group_id",
    resource_permissions=(Permission.READ_TOPIC,),
    request="""
        group_id                       str    0+  ?0+
        member_id                      str    0+  ?0+
        share_session_epoch            i32    0+
        is_renew_ack                   bool   2+
        topics                         []     0+
            topic_id                   uuid   0+
            partitions                 []     0+
                partition_index        i32    0+
                acknowledgement_batches []    0+
                    first_offset       i64    0+
                    last_offset        i64    0+
                    acknowledge_types  []i8   0+
    """,
    response="""
        throttle_time_ms               i32    0+
        error_code                     i16    0+
        error_message                  str    0+  ?0+  =null
        acquisition_lock_timeout_ms    i32    2+
        responses                      []     0+
            topic_id                   uuid   0+
            partitions                 []     0+
                partition_index        i32    0+
                error_code             i16    0+
                error_message          str    0+  ?0+  =null
                current_leader         {}     0+
                    leader_id          i32    0+  =-1
                    leader_epoch       i32    0+  =-1
        node_endpoints                 []     0+
            node_id                    i32    0+
            host                       str    0+
            port                       i32    0+
            rack                       str    0+  ?0+  =null
    """,
)
Response = API.Response
TopicResult = API.response.struct("responses")
PartitionResult = API.response.struct("responses.partitions")


@API
async def share_acknowledge(request: Any, ctx: RequestContext) -> Any:
    """Apply a member's acknowledgements, and return the error of each partition.

    If the request has the session epoch -1 (`END_EPOCH`), its share session is ended afterwards.
    """
    check_member(request.group_id, request.member_id)
    if request.share_session_epoch == BEGIN_EPOCH:
        raise KafkaError(ErrorCode.INVALID_SHARE_SESSION_EPOCH, "Only ShareFetch can begin a session.")
    sessions = ctx.broker.share_sessions
    session = sessions.advance(request.group_id, request.member_id, request.share_session_epoch)
    errors = await apply_acknowledgements(request, session, ctx, allows_renew=request.is_renew_ack)
    if request.share_session_epoch == END_EPOCH:
        await sessions.end(session)
    topic_results: dict[Any, Any] = {}
    for (topic_id, index), error in errors.items():
        topic_result = topic_results.setdefault(topic_id, TopicResult(topic_id=topic_id, partitions=[]))
        code = ErrorCode.NONE if error is None else error.code
        message = None if error is None else format_error_message(error)
        topic_result.partitions.append(PartitionResult(index, code, message))
    settings = ctx.engine.topics.configs.group_settings(request.group_id)
    return Response(
        acquisition_lock_timeout_ms=settings.group_share_record_lock_duration_ms, responses=list(topic_results.values())
    )
