"""Witness: Stores and reads the notes that show an outbox what Redis has lost. Kafka does not have this API.

It needs Write on the topic. `engine/log/witnesses.py` describes the witnesses.

* Without a topic, it returns the `cluster_id` that Redis has. If Redis has lost all its data, it gets a new one, as it
  does when a process starts.
* Without a partition, it remembers `topic_id` if the topic has it. `number` is 1 if the id is remembered.
* With a partition, it raises the number of `writer` if `leader_epoch` is the current one, and returns the stored one.
"""

from typing import Any

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.broker.api import api
from redbroker.broker.api.produce_delayed import NUMBER_MAX
from redbroker.broker.request_context import RequestContext
from redbroker.broker.requests.topic_lookup import check_partition, find_topics
from redbroker.engine.assembly import load_or_create_cluster_id
from redbroker.engine.keys import MetaKeys
from redbroker.engine.log.witnesses import RedisWitnesses
from redbroker.engine.metadata.topic import Topic
from redbroker.security.permissions import Permission

API = api(
    key=21_077,
    name="Witness",
    versions="0",
    flexible="0+",
    resource_permissions=(Permission.WRITE_TOPIC,),
    request="""
        topic             str
        topic_id          uuid
        partition         i32  0+  =-1
        leader_epoch      i32
        writer            i64
        number            i64
    """,
    response="""
        throttle_time_ms  i32
        error_code        i16
        error_message     str  0+  ?0+ =null
        cluster_id        str
        number            i64
    """,
)


@API
async def witness(request: Any, ctx: RequestContext) -> Any:
    """Return the cluster id, or the witness of a topic or a partition."""
    engine = ctx.engine
    if not request.topic:
        keys = MetaKeys(engine.settings.key_prefix)
        return API.Response(cluster_id=await load_or_create_cluster_id(engine.storage, keys, engine.settings))
    ctx.require(Permission.WRITE_TOPIC, request.topic)
    witnesses = RedisWitnesses(engine.storage, engine.settings, engine.log.partitions, engine.durability)
    if request.partition < 0:
        return API.Response(number=int(await witnesses.witness_topic(request.topic, request.topic_id)))
    if min(request.leader_epoch, request.writer, request.number) < 0 or request.number > NUMBER_MAX:
        raise KafkaError(ErrorCode.INVALID_REQUEST, f"No field may be negative, and number is at most {NUMBER_MAX}.")
    topic = await _find_topic(request, ctx)
    number = await witnesses.witness_partition(
        topic, request.partition, request.leader_epoch, request.writer, request.number
    )
    return API.Response(number=number)


async def _find_topic(request: Any, ctx: RequestContext) -> Topic:
    """Return the topic of a request. Raises KafkaError if it has another id, or lacks the partition."""
    [topic_or_code] = await find_topics(ctx, Permission.WRITE_TOPIC, [request.topic])
    topic = check_partition(topic_or_code, request.partition)
    if not isinstance(topic, Topic):
        raise KafkaError(topic)
    if topic.id != request.topic_id:
        raise KafkaError(ErrorCode.UNKNOWN_TOPIC_ID)
    return topic
