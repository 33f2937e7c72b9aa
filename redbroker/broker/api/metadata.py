"""Metadata: Returns the workers, the topics and the leader of each partition. Creates unknown topics.

* All topics: an empty list in v0, null from v1 on, where an empty list means none.
* An unknown topic is created if the worker's settings and the request (v4+) allow it. Otherwise the error is
  UNKNOWN_TOPIC_OR_PARTITION. An invalid name is INVALID_TOPIC_EXCEPTION. If Redis does not answer, the error is
  LEADER_NOT_AVAILABLE. Kafka's internal topics, such as `__consumer_offsets`, are never created.
* v10 adds topic ids to the response. From v12 on, clients can ask by id. An unknown id is UNKNOWN_TOPIC_ID. Before, an
  id or a null name in the request is INVALID_REQUEST, as in Kafka.
* The leader of a partition is computed from the live workers, so all workers return the same. Clients use it to
  distribute their requests. Any worker can serve any partition.
* The leader is also the only replica. With voters, the copies in Redis are replicas, too (`broker/copies.py`). If all
  workers were replicas, tools would report under-replicated partitions when a worker stops.
* Leader epochs (v7+) are those of the partitions. If they are unknown, they are -1.
* v1 adds racks, the controller and is_internal, v2 the cluster id, v3 the throttle time, v5 offline replicas, v8
  authorized operations, v9 is flexible, v13 adds an error for the whole response.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.broker.api import api
from redbroker.broker.authorizer import ResourceType
from redbroker.broker.request_context import RequestContext
from redbroker.broker.requests.admin import INTERNAL_TOPICS, for_each, in_turns, refuse_internal
from redbroker.broker.requests.topic_lookup import find_topics
from redbroker.engine.metadata.topic import Topic, check_name
from redbroker.security.permissions import Permission
from redbroker.wire.schema import NULL_UUID, Encoded, Struct, encoder

API = api(
    key=3,
    name="Metadata",
    versions="0-13",
    flexible="9+",
    resource_permissions=(Permission.DESCRIBE_TOPIC, Permission.CREATE_TOPIC),
    request="""
        topics                                  []     ?1+  =null
            topic_id                            uuid   10+
            name                                str    ?10+
        allow_auto_topic_creation               bool   4+   =true
        include_cluster_authorized_operations   bool   8-10
        include_topic_authorized_operations     bool   8+
    """,
    response="""
        throttle_time_ms                        i32    3+
        brokers                                 []
            node_id                             i32
            host                                str
            port                                i32
            rack                                str    1+   ?1+  =null
        cluster_id                              str    2+   ?2+  =null
        controller_id                           i32    1+   =-1
        topics                                  []
            error_code                          i16
            name                                str    ?12+
            topic_id                            uuid   10+
            is_internal                         bool   1+
            partitions                          []
                error_code                      i16
                partition_index                 i32
                leader_id                       i32
                leader_epoch                    i32    7+   =-1
                replica_nodes                   []i32
                isr_nodes                       []i32
                offline_replicas                []i32  5+
            topic_authorized_operations         i32    8+   =-2147483648
        cluster_authorized_operations           i32    8-10 =-2147483648
        error_code                              i16    13+
    """,
)
Response = API.Response
Broker = API.response.struct("brokers")
TopicResult = API.response.struct("topics")
PartitionResult = API.response.struct("topics.partitions")
TOPIC = API.response.nested("topics")
PARTITION = API.response.nested("topics.partitions")
UNKNOWN_OPERATIONS = -(1 << 31)

NULL_MEANS_ALL_SINCE = 1
EPOCHS_SINCE = 7
IDS_SINCE = 12


@API
async def metadata(request: Any, ctx: RequestContext) -> Any:
    """Return the metadata from the caches. Ask Redis only for leader epochs and for unknown topics."""
    workers = ctx.engine.workers
    listener = ctx.session.listener
    if not workers.live(listener):
        if not request.topics:  # without a topic for the error, clients would see an empty cluster
            ctx.closes = True
            return None
        raise KafkaError(ErrorCode.LEADER_NOT_AVAILABLE, "No worker is alive.")
    found = await find_wanted(request, ctx)
    topics = [each for each in found if isinstance(each, Topic)]
    epochs = await ctx.broker.leader_epochs.of(topics) if ctx.version >= EPOCHS_SINCE else [()] * len(topics)
    await ctx.broker.copies.refresh()
    epochs_by_id = {topic.id: each for topic, each in zip(topics, epochs, strict=True)}
    ctx.error_code = next((each.error_code for each in found if not isinstance(each, Topic)), ErrorCode.NONE)
    encoded = []
    async for each in in_turns(found):
        operations = UNKNOWN_OPERATIONS
        if request.include_topic_authorized_operations:
            operations = ctx.authorized_operations(ResourceType.TOPIC, each.name or "")
        if isinstance(each, Topic):
            encoded.append(await encode(each, epochs_by_id[each.id], operations, ctx))
        else:
            each.topic_authorized_operations = operations
            encoded.append(encoded_struct(TOPIC, each, ctx.version))
    response = Response(
        brokers=[
            Broker(worker.node_id, worker.host, worker.port, worker.rack) for worker in workers.reported(listener)
        ],
        cluster_id=ctx.engine.cluster_id,
        controller_id=workers.controller(listener).node_id,
        topics=Encoded(len(encoded), b"".join(encoded)),
    )
    if request.include_cluster_authorized_operations:
        response.cluster_authorized_operations = ctx.authorized_operations(ResourceType.CLUSTER)
    return response


@API.on_error
def error_response(request: Any, error: KafkaError, version: int) -> Any:
    topics = [rejected(each, error.code, version) for each in request.topics or ()]
    return Response(error_code=error.code, topics=topics)


async def find_wanted(request: Any, ctx: RequestContext) -> Sequence[Any]:
    """Return a `Topic` for each wanted topic, or its `TopicResult` with an error."""
    if request.topics is None or (ctx.version < NULL_MEANS_ALL_SINCE and not request.topics):
        existing = ctx.engine.topics.all()
        return [topic for name, topic in existing.items() if ctx.allows(Permission.DESCRIBE_TOPIC, name, quiet=True)]
    if ctx.version < IDS_SINCE and any(each.name is None or each.topic_id != NULL_UUID for each in request.topics):
        raise KafkaError(ErrorCode.INVALID_REQUEST, f"Version {ctx.version} of Metadata does not support topic ids.")
    create = ctx.engine.settings.auto_create_topics and request.allow_auto_topic_creation
    # Clients store the topics in a map, so a topic that occurs twice is returned once.
    distinct = {each.name if each.topic_id == NULL_UUID else each.topic_id: each for each in request.topics}
    keys = [NULL_UUID if key is None else key for key in distinct]
    topics = await find_topics(ctx, Permission.DESCRIBE_TOPIC, keys)

    async def result(found: tuple[Any, Topic | ErrorCode]) -> Any:
        wanted, topic = found
        if isinstance(topic, Topic):
            return topic
        try:
            return await create_or_reject(wanted, topic, create, ctx)
        except KafkaError as error:
            return rejected(wanted, retriable_error(error.code), ctx.version)

    return await for_each(list(zip(distinct.values(), topics, strict=True)), result)


async def create_or_reject(wanted: Any, code: ErrorCode, create: bool, ctx: RequestContext) -> Topic:
    """Create an unknown topic if `create` is true. Otherwise, raise the error of the wanted topic."""
    if wanted.name is None and wanted.topic_id == NULL_UUID:
        raise KafkaError(ErrorCode.INVALID_REQUEST, "The request contains neither the id nor the name of the topic.")
    if code is not ErrorCode.UNKNOWN_TOPIC_OR_PARTITION:
        raise KafkaError(code)
    check_name(wanted.name)
    refuse_internal(wanted.name, code, ctx)
    if not create:
        raise KafkaError(code)
    if not ctx.allows(Permission.CREATE_CLUSTER, quiet=True):
        ctx.require(Permission.CREATE_TOPIC, wanted.name)
    partitions = ctx.engine.settings.num_partitions
    ctx.broker.quotas.change_partitions(partitions, ctx, rejects=True)  # the client retries
    return await ctx.cluster.ensure_topic(wanted.name)


def retriable_error(code: ErrorCode) -> ErrorCode:
    """Return LEADER_NOT_AVAILABLE if a topic cannot be created now. All clients retry after this error."""
    if code.retriable and code not in (ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, ErrorCode.UNKNOWN_TOPIC_ID):
        return ErrorCode.LEADER_NOT_AVAILABLE
    return code


def rejected(wanted: Any, code: ErrorCode, version: int) -> Any:
    """Return the error of one topic. Versions without topic ids cannot encode a null name."""
    name = wanted.name if wanted.name is not None or version >= IDS_SINCE else ""
    return TopicResult(error_code=code, name=name, topic_id=wanted.topic_id)


async def encode(topic: Topic, epochs: Sequence[int], operations: int, ctx: RequestContext) -> bytes:
    """Return an encoded topic: the one of an earlier request, if nothing that it contains has changed."""
    broker = ctx.broker
    listener = ctx.session.listener
    key = topic.id, ctx.version, listener, operations
    state = topic, epochs, ctx.engine.workers.live(listener), broker.copies.version()
    encoded = broker.encoded_topics.get(key, state)
    if encoded is None:
        partitions = [
            encoded_struct(PARTITION, describe(topic, index, epochs, ctx), ctx.version)
            async for index in in_turns(range(topic.partitions))
        ]
        result = TopicResult(
            name=topic.name,
            topic_id=topic.id,
            is_internal=topic.name in INTERNAL_TOPICS,
            partitions=Encoded(len(partitions), b"".join(partitions)),
            topic_authorized_operations=operations,
        )
        encoded = encoded_struct(TOPIC, result, ctx.version)
        broker.encoded_topics.put(key, state, encoded)
    return encoded


def describe(topic: Topic, index: int, epochs: Sequence[int], ctx: RequestContext) -> Any:
    """Return a partition with its leader."""
    node = ctx.engine.workers.leader(topic.name, index, ctx.session.listener).node_id
    replicas = ctx.broker.copies.of(topic, index, node)
    epoch = epochs[index] if epochs else -1
    return PartitionResult(ErrorCode.NONE, index, node, epoch, replicas.all, replicas.in_sync)


def encoded_struct(struct: Struct, value: Any, version: int) -> bytes:
    parts: list[bytes] = []
    encoder(struct, version, version >= API.flexible)(value, parts.append)
    return b"".join(parts)
