"""Metadata: Returns the workers, the topics and the leader of each partition. Creates unknown topics.

* All topics: an empty list in v0, null from v1 on, where an empty list means none.
* An unknown topic is created if the worker's settings and the request (v4+) allow it. Otherwise the error is
  UNKNOWN_TOPIC_OR_PARTITION. An invalid name is INVALID_TOPIC_EXCEPTION. If Redis does not answer, the error is
  LEADER_NOT_AVAILABLE. Kafka's internal topics, such as `__consumer_offsets`, are not created this way.
* v10 adds topic ids to the response. From v12 on, clients can ask by id. An unknown id is UNKNOWN_TOPIC_ID. Before, an
  id or a null name in the request is INVALID_REQUEST, as in Kafka.
* The leader of a partition is computed from the live workers, so all workers return the same. Clients use it to
  distribute their requests. Any worker can serve any partition.
* The leader is also the only replica. With voters, the copies in Redis are replicas, too (`state/copies.py`). If all
  workers were replicas, tools would report under-replicated partitions when a worker stops.
* Leader epochs (v7+) are those of the partitions. If they are unknown, they are -1.
* v1 adds racks, the controller and is_internal, v2 the cluster id, v3 the throttle time, v5 offline replicas, v8
  authorized operations, v9 is flexible, v13 adds an error for the whole response.
"""

from collections.abc import Sequence
from typing import Any
from uuid import UUID

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.broker.api import api
from redbroker.broker.authorizer import ResourceType
from redbroker.broker.request_context import RequestContext
from redbroker.broker.requests.admin import INTERNAL_TOPICS, warn_of_internal_topic
from redbroker.broker.requests.pacing import iterate_in_turns, map_concurrently
from redbroker.broker.requests.topic_lookup import find_topics
from redbroker.engine.metadata.topic import Topic, check_name
from redbroker.security.permissions import Permission
from redbroker.wire.schema import NULL_UUID, Encoded, Struct, get_encoder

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
TOPIC_STRUCT = API.response.get_nested_struct("topics")
PARTITION_STRUCT = API.response.get_nested_struct("topics.partitions")
UNKNOWN_OPERATIONS = -(1 << 31)
UNKNOWN_EPOCH = -1

NULL_MEANS_ALL_SINCE = 1
EPOCHS_SINCE = 7
IDS_SINCE = 12
TOP_LEVEL_ERROR_SINCE = 13


@API
async def metadata(request: Any, ctx: RequestContext) -> Any:
    """Return the workers and the topics. If no worker is alive, return an error or close the connection instead."""
    try:
        return await build_response(request, ctx)
    except KafkaError:
        # Before v13, only a topic can carry an error. Without one, clients would believe that the cluster is empty.
        # From v13 on, the whole response has the error, for which librdkafka's DescribeTopics aborts its process.
        is_error_harmless = request.topics and ctx.version < TOP_LEVEL_ERROR_SINCE
        if is_error_harmless or ctx.engine.workers.live(ctx.session.listener):
            raise
        ctx.closes = True
        return None


async def build_response(request: Any, ctx: RequestContext) -> Any:
    """Return the workers and the topics from the caches. Ask Redis only for leader epochs and for unknown topics.

    This may create unknown topics. Raises KafkaError if no worker is alive, also if the last one leaves meanwhile.
    """
    workers = ctx.engine.workers
    listener = ctx.session.listener
    if not workers.live(listener):
        raise KafkaError(ErrorCode.LEADER_NOT_AVAILABLE, "No worker is alive.")
    entries = await find_requested_topics(request, ctx)  # each is a `Topic`, or a result with an error
    topics = [entry for entry in entries if isinstance(entry, Topic)]
    epochs_by_topic_id = await load_leader_epochs(topics, ctx)
    await ctx.broker.copies.refresh()
    error_codes = (entry.error_code for entry in entries if not isinstance(entry, Topic))
    ctx.error_code = next(error_codes, ErrorCode.NONE)
    encoded_topics = []
    async for entry in iterate_in_turns(entries):
        operations = UNKNOWN_OPERATIONS
        if request.include_topic_authorized_operations:
            operations = ctx.get_authorized_operations(ResourceType.TOPIC, entry.name or "")
        if isinstance(entry, Topic):
            encoded_topics.append(await encode_topic(entry, epochs_by_topic_id[entry.id], operations, ctx))
        else:
            entry.topic_authorized_operations = operations
            encoded_topics.append(encode_struct(TOPIC_STRUCT, entry, ctx.version))
    response = Response(
        brokers=[
            Broker(worker.node_id, worker.host, worker.port, worker.rack)
            for worker in workers.list_for_clients(listener)
        ],
        cluster_id=ctx.engine.cluster_id,
        controller_id=workers.controller(listener).node_id,
        topics=Encoded(len(encoded_topics), b"".join(encoded_topics)),
    )
    if request.include_cluster_authorized_operations:
        response.cluster_authorized_operations = ctx.get_authorized_operations(ResourceType.CLUSTER)
    return response


@API.on_error
def build_error_response(request: Any, error: KafkaError, version: int) -> Any:
    """Return the response to a request that has failed as a whole."""
    topics = [build_error_result(topic, error.code, version) for topic in request.topics or ()]
    return Response(error_code=error.code, topics=topics)


async def load_leader_epochs(topics: list[Topic], ctx: RequestContext) -> dict[UUID, Sequence[int]]:
    """Return the leader epochs of each topic's partitions, by topic id. They are empty for versions without epochs."""
    if ctx.version < EPOCHS_SINCE:
        return {topic.id: () for topic in topics}
    epoch_lists = await ctx.broker.leader_epochs.load(topics)
    return {topic.id: epochs for topic, epochs in zip(topics, epoch_lists, strict=True)}


async def find_requested_topics(request: Any, ctx: RequestContext) -> Sequence[Any]:
    """Return a `Topic` for each requested topic, or its `TopicResult` with an error. Create unknown ones, if allowed.

    A request for all topics gets those that the client may describe.
    """
    if request.topics is None or (ctx.version < NULL_MEANS_ALL_SINCE and not request.topics):
        all_topics = ctx.engine.topics.all()
        return [topic for name, topic in all_topics.items() if ctx.allows(Permission.DESCRIBE_TOPIC, name, quiet=True)]
    if ctx.version < IDS_SINCE and any(topic.name is None or topic.topic_id != NULL_UUID for topic in request.topics):
        raise KafkaError(ErrorCode.INVALID_REQUEST, f"Version {ctx.version} of Metadata does not support topic ids.")
    may_create = ctx.engine.settings.auto_create_topics and request.allow_auto_topic_creation
    # Clients store the topics in a map, so a topic that occurs twice is returned once.
    requested_by_key = {}
    for requested_topic in request.topics:
        has_only_name = requested_topic.topic_id == NULL_UUID and requested_topic.name is not None
        key = requested_topic.name if has_only_name else requested_topic.topic_id
        requested_by_key[key] = requested_topic
    topics = await find_topics(ctx, Permission.DESCRIBE_TOPIC, list(requested_by_key))

    async def resolve(lookup: tuple[Any, Topic | ErrorCode]) -> Any:
        """Return the topic that was found, or else a newly created one, or else a result with the error."""
        requested_topic, topic = lookup
        if isinstance(topic, Topic):
            return topic
        try:
            return await create_or_reject(requested_topic, topic, may_create, ctx)
        except KafkaError as error:
            return build_error_result(requested_topic, translate_creation_error(error.code), ctx.version)

    lookups = list(zip(requested_by_key.values(), topics, strict=True))
    return await map_concurrently(lookups, resolve)


async def create_or_reject(
    requested_topic: Any, lookup_error: ErrorCode, may_create: bool, ctx: RequestContext
) -> Topic:
    """Create and return a topic whose name is unknown, or raise KafkaError with the reason why it is not created.

    `lookup_error` is why the topic was not found. The topic is only created if `may_create` is set, the client has the
    permission, and it is within its quota.
    """
    if requested_topic.name is None and requested_topic.topic_id == NULL_UUID:
        raise KafkaError(ErrorCode.INVALID_REQUEST, "The request contains neither the id nor the name of the topic.")
    if lookup_error is not ErrorCode.UNKNOWN_TOPIC_OR_PARTITION:
        raise KafkaError(lookup_error)
    check_name(requested_topic.name)
    if requested_topic.name in INTERNAL_TOPICS:
        warn_of_internal_topic(requested_topic.name, "is refused", ctx)
        raise KafkaError(lookup_error)
    if not may_create:
        raise KafkaError(lookup_error)
    if not ctx.allows(Permission.CREATE_CLUSTER, quiet=True):
        ctx.require(Permission.CREATE_TOPIC, requested_topic.name)
    partitions = ctx.engine.settings.num_partitions
    ctx.broker.quotas.count_partition_changes(partitions, ctx, rejects=True)  # the client retries
    return await ctx.cluster.ensure_topic(requested_topic.name)


def translate_creation_error(code: ErrorCode) -> ErrorCode:
    """Return LEADER_NOT_AVAILABLE for a temporary error, because all clients retry after it. Keep other codes."""
    if code.retriable and code not in (ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, ErrorCode.UNKNOWN_TOPIC_ID):
        return ErrorCode.LEADER_NOT_AVAILABLE
    return code


def build_error_result(requested_topic: Any, code: ErrorCode, version: int) -> Any:
    """Return the result of a topic with an error. Before v12, a null name cannot be encoded, and becomes ""."""
    name = requested_topic.name if requested_topic.name is not None or version >= IDS_SINCE else ""
    return TopicResult(error_code=code, name=name, topic_id=requested_topic.topic_id)


async def encode_topic(topic: Topic, epochs: Sequence[int], operations: int, ctx: RequestContext) -> bytes:
    """Return the encoded entry of a topic. `operations` is the bit field of its authorized operations.

    The entry is cached together with its `inputs`, and only encoded again if one of them has changed.
    """
    broker = ctx.broker
    listener = ctx.session.listener
    cache_key = topic.id, (ctx.version, listener, operations)
    inputs = topic, epochs, ctx.engine.workers.live(listener), broker.copies.get_version_token()
    encoded_topic = broker.encoded_topics.get(cache_key, inputs)
    if encoded_topic is None:
        partitions = []
        async for index in iterate_in_turns(range(topic.partitions)):
            partition_result = describe_partition(topic, index, epochs, ctx)
            partitions.append(encode_struct(PARTITION_STRUCT, partition_result, ctx.version))
        result = TopicResult(
            name=topic.name,
            topic_id=topic.id,
            is_internal=topic.name in INTERNAL_TOPICS,
            partitions=Encoded(len(partitions), b"".join(partitions)),
            topic_authorized_operations=operations,
        )
        encoded_topic = encode_struct(TOPIC_STRUCT, result, ctx.version)
        broker.encoded_topics.put(cache_key, inputs, encoded_topic)
    return encoded_topic


def describe_partition(topic: Topic, index: int, epochs: Sequence[int], ctx: RequestContext) -> Any:
    """Return the result of a partition, with its leader and replicas. Without `epochs`, its leader epoch is unknown."""
    leader_id = ctx.engine.workers.leader(topic.name, index, ctx.session.listener).node_id
    replicas = ctx.broker.copies.get_replicas(topic, index, leader_id)
    epoch = epochs[index] if epochs else UNKNOWN_EPOCH
    return PartitionResult(
        error_code=ErrorCode.NONE,
        partition_index=index,
        leader_id=leader_id,
        leader_epoch=epoch,
        replica_nodes=replicas.all,
        isr_nodes=replicas.in_sync,
    )


def encode_struct(struct: Struct, value: Any, version: int) -> bytes:
    """Return the bytes of one struct of the response in this version."""
    parts: list[bytes] = []
    is_flexible = version >= API.flexible
    encode = get_encoder(struct, version, is_flexible)
    encode(value, parts.append)
    return b"".join(parts)
