"""ChangeDoneJournal: Stores which records a group has done beyond its commit. Kafka does not have this API.

* It needs Read on the group and on the topic, like a commit.
* It appends `entry` to a journal. `is_stored` is false if the entry cannot follow the stored ones.
* Without an entry, it deletes the journal, unless a commit names it.
* The bytes count for the client's quota to produce.
"""

from typing import Any

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.types import TopicPartition
from redbroker.broker.api import api
from redbroker.broker.request_context import RequestContext
from redbroker.security.permissions import Permission
from redbroker.security.quotas import PRODUCER_BYTES

API = api(
    key=21_072,
    name="ChangeDoneJournal",
    versions="0",
    flexible="0+",
    request_permission=Permission.READ_GROUP,
    resource_field="group_id",
    request="""
        group_id          str
        topic             str
        partition         i32
        name              str
        index             i32
        entry             bytes  0+  ?0+ =null
    """,
    response="""
        throttle_time_ms  i32
        error_code        i16
        error_message     str  0+  ?0+ =null
        is_stored         bool
    """,
)


@API
async def change_done_journal(request: Any, ctx: RequestContext) -> Any:
    """Append to a journal of the records that a group has done beyond its commit. Without an entry, delete it.

    `is_stored` is false if the entry cannot follow the stored ones. Its content is not checked here: readers ignore a
    malformed one.
    """
    ctx.require(Permission.READ_TOPIC, request.topic)
    partition = TopicPartition(request.topic, request.partition)
    journals = ctx.engine.done_journals
    if request.entry is None:
        await journals.delete(request.group_id, partition, request.name)
        return API.Response()
    topic = await ctx.engine.topics.find(request.topic)
    if topic is None or not 0 <= request.partition < topic.partitions:
        raise KafkaError(ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, f"There is no partition {partition}.")
    ctx.broker.quotas.use(PRODUCER_BYTES, len(request.entry), ctx)
    is_stored = await journals.append(request.group_id, partition, request.name, request.index, bytes(request.entry))
    return API.Response(is_stored=is_stored)
