"""DescribeTransactions: Returns the last transaction of transactional ids (KIP-664).

* An unknown id is TRANSACTIONAL_ID_NOT_FOUND, an empty one INVALID_REQUEST.
* The partitions include those of the committed offsets, as in Kafka: the topic is then `__consumer_offsets`. RedBroker
  does not have this topic, so its partition is always 0.
"""

from __future__ import annotations

from typing import Any
from uuid import UUID

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.broker.api import api
from redbroker.broker.request_context import RequestContext
from redbroker.broker.requests.admin import for_each
from redbroker.broker.requests.transaction_errors import transaction_error
from redbroker.machines.transaction import Transaction
from redbroker.security.permissions import Permission

API = api(
    key=65,
    name="DescribeTransactions",
    versions="0",
    flexible="0+",
    resource_permissions=(Permission.DESCRIBE_TRANSACTIONAL_ID, Permission.DESCRIBE_TOPIC),
    request="""
        transactional_ids []str
    """,
    response="""
        throttle_time_ms i32
        transaction_states []
            error_code   i16
            transactional_id str
            transaction_state str
            transaction_timeout_ms i32
            transaction_start_time_ms i64
            producer_id  i64
            producer_epoch i16
            topics       []
                topic    str
                partitions []i32
    """,
)
Response = API.Response
State = API.response.struct("transaction_states")
TopicResult = API.response.struct("transaction_states.topics")

OFFSETS_TOPIC = "__consumer_offsets"


@API
async def describe_transactions(request: Any, ctx: RequestContext) -> Any:
    async def describe(name: str) -> Any:
        try:
            ctx.require(Permission.DESCRIBE_TRANSACTIONAL_ID, name)
            known = await ctx.engine.transactions.get(name)
            if known is None:
                raise KafkaError(ErrorCode.TRANSACTIONAL_ID_NOT_FOUND)
        except KafkaError as error:
            return State(transaction_error(error, API.name, ctx.version), name)
        return State(
            ErrorCode.NONE,
            name,
            known.state,
            known.timeout_ms,
            known.started_ms,
            *known.producer,
            topics=topics_of(known, ctx),
        )

    return Response(transaction_states=await for_each(list(dict.fromkeys(request.transactional_ids)), describe))


def topics_of(transaction: Transaction, ctx: RequestContext) -> list[Any]:
    """Return the partitions of an open transaction, by topic. Topics that the client may not describe are omitted."""
    by_name: dict[str, list[int]] = {}
    for topic_id, partition in sorted(transaction.partitions):
        topic = ctx.engine.topics.by_id(UUID(topic_id))
        if topic is not None and ctx.allows(Permission.DESCRIBE_TOPIC, topic.name, quiet=True):
            by_name.setdefault(topic.name, []).append(partition)
    if transaction.groups and ctx.allows(Permission.DESCRIBE_TOPIC, OFFSETS_TOPIC, quiet=True):
        by_name[OFFSETS_TOPIC] = [0]
    return [TopicResult(name, partitions) for name, partitions in by_name.items()]


@API.on_error
def error_response(request: Any, error: KafkaError, version: int) -> Any:
    return Response(transaction_states=[State(error.code, name) for name in dict.fromkeys(request.transactional_ids)])
