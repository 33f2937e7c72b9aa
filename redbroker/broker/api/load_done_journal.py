"""LoadDoneJournal: Returns which records a group has done beyond its commit. Kafka does not have this API.

It needs Read on the group and on the topic. It returns the first `entry_count` entries, or as many as there are.
"""

from typing import Any

from redbroker.base.types import TopicPartition
from redbroker.broker.api import api
from redbroker.broker.request_context import RequestContext
from redbroker.security.permissions import Permission

API = api(
    key=21_073,
    name="LoadDoneJournal",
    versions="0",
    flexible="0+",
    request_permission=Permission.READ_GROUP,
    resource_field="group_id",
    request="""
        group_id          str
        topic             str
        partition         i32
        name              str
        entry_count       i32
    """,
    response="""
        throttle_time_ms  i32
        error_code        i16
        error_message     str  0+  ?0+ =null
        entries           []bytes
    """,
)


@API
async def load_done_journal(request: Any, ctx: RequestContext) -> Any:
    """Return the entries of a journal."""
    ctx.require(Permission.READ_TOPIC, request.topic)
    partition = TopicPartition(request.topic, request.partition)
    entries = await ctx.engine.done_journals.load(request.group_id, partition, request.name, request.entry_count)
    return API.Response(entries=entries)
