"""TxnOffsetCommit: Stores offsets of a consumer group that become valid when the transaction commits (KIP-98).

* From v3 on, the member and its generation are checked (KIP-447): UNKNOWN_MEMBER_ID, FENCED_INSTANCE_ID,
  ILLEGAL_GENERATION. A rebalance that has begun does not matter.
* Before v5, the group must have been added with AddOffsetsToTxn, else the error is INVALID_TXN_STATE, in v4
  TRANSACTION_ABORTABLE. From v5 on, this API adds it (KIP-890).
* v6 replaces topic names by ids. An unknown id is UNKNOWN_TOPIC_ID.
* Errors of the transaction or of the group apply to all partitions that exist.
"""

from collections.abc import Sequence
from functools import partial
from typing import Any

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.types import check_group_id
from redbroker.broker.api import api
from redbroker.broker.request_context import RequestContext
from redbroker.broker.requests.commits import build_commit_response, store_offsets
from redbroker.broker.requests.transaction_errors import translate_transaction_error
from redbroker.engine.groups.offsets import Commit
from redbroker.engine.rules.producer_epoch import ProducerEpoch
from redbroker.security.permissions import Permission

API = api(
    key=28,
    name="TxnOffsetCommit",
    versions="0-6",
    flexible="3+",
    request_permission=Permission.WRITE_TRANSACTIONAL_ID,
    resource_field="transactional_id",
    resource_permissions=(Permission.READ_GROUP, Permission.READ_TOPIC),
    request="""
        transactional_id                    str
        group_id                            str
        producer_id                         i64
        producer_epoch                      i16
        generation_id_or_member_epoch       i32  3+  =-1
        member_id                           str  3+
        group_instance_id                   str  3+  ?3+  =null
        topics                              []
            name                            str  0-5
            topic_id                        uuid 6+
            partitions                      []
                partition_index             i32
                committed_offset            i64
                committed_leader_epoch      i32  2+  =-1
                committed_metadata          str  0+  ?0+
    """,
    response="""
        throttle_time_ms                    i32
        topics                              []
            name                            str  0-5
            topic_id                        uuid 6+
            partitions                      []
                partition_index             i32
                error_code                  i16
    """,
)

ADDS_SINCE = 5
IDS_SINCE = 6
ABORTABLE_SINCE = 4
STALE_MEMBER_ERRORS = frozenset({ErrorCode.STALE_MEMBER_EPOCH, ErrorCode.GROUP_ID_NOT_FOUND})
"""Before v6, clients know only ILLEGAL_GENERATION instead of these."""


@API
async def txn_offset_commit(request: Any, ctx: RequestContext) -> Any:
    """Store the offsets of a group in the producer's transaction, and return the error of each partition."""
    ctx.require(Permission.READ_GROUP, request.group_id)
    check_group_id(request.group_id)

    async def store(commits: list[Commit]) -> Sequence[KafkaError | None]:
        """Commit the offsets in the transaction, and return an error or None for each."""
        transactional_id = request.transactional_id
        producer = ProducerEpoch(request.producer_id, request.producer_epoch)
        return await ctx.engine.transactional_writes.commit_offsets(
            transactional_id,
            producer,
            request.group_id,
            commits,
            add=ctx.version >= ADDS_SINCE,
            member_id=request.member_id,
            epoch=request.generation_id_or_member_epoch,
            instance_id=request.group_instance_id,
        )

    return await store_offsets(
        request,
        API.response,
        ctx,
        store=store,
        translate_error=partial(translate_error, version=ctx.version),
        by_id=ctx.version >= IDS_SINCE,
    )


@API.on_error
def build_error_response(request: Any, error: KafkaError, version: int) -> Any:
    """Return the response to a request that has failed as a whole."""
    return build_commit_response(request, API.response, translate_error(error, version))


def translate_error(error: KafkaError, version: int) -> ErrorCode:
    """Return the error code that clients of this version of TxnOffsetCommit expect for an error.

    Before v6 (`IDS_SINCE`), clients know only ILLEGAL_GENERATION for an outdated member or a missing group.
    """
    code = translate_transaction_error(error, API.name, version)
    if code in STALE_MEMBER_ERRORS and version < IDS_SINCE:
        return ErrorCode.ILLEGAL_GENERATION
    if code is ErrorCode.INVALID_TXN_STATE and version >= ABORTABLE_SINCE:
        return ErrorCode.TRANSACTION_ABORTABLE
    return code
