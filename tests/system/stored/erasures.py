"""A topic from which a key was erased, and a group that stands inside a changed batch."""

from typing import Any

from redbroker import Admin, Consumer, Producer, TopicPartition
from tests.system.stored.repairs import create_topics, has_topic
from tests.system.stored.restores import read_values

TOPIC = "patients"
GROUP = "clinic"
KEYS = ("ann", "bob", "ann", "cyd", "ann")
"""Those of one batch. A filler takes the offset of the last record."""
STORED_NAMES = (b"\r\nerased\r\n", b"\r\nscrubbed\r\n")
"""Fields that `begin` must leave in Redis."""
RESULTS = {"lag": 2, "values": ["bob 1", "cyd 3", "ann again"]}
"""What `finish` must return. A later record of the erased key is not hidden."""


async def begin(storage: str) -> None:
    """Erase the first, a middle and the last record of a batch."""
    await create_topics(storage, TOPIC)
    async with Producer(storage) as producer:
        for offset, key in enumerate(KEYS):
            producer.send_nowait(TOPIC, f"{key} {offset}", key=key)
    async with Consumer(storage=storage, group_id=GROUP) as consumer:
        await consumer.commit({TopicPartition(TOPIC, 0): 1})
    async with Admin(storage) as admin:
        await admin.erase_key(TOPIC, "ann")


async def finish(storage: str) -> dict[str, Any]:
    """Return the lag of the group, and the values after a further send. That is nothing if the release erased none."""
    if not await has_topic(storage, TOPIC):
        return {}
    async with Admin(storage) as admin:
        group = await admin.describe_group(GROUP)
    async with Producer(storage) as producer:
        await producer.send(TOPIC, "ann again", key="ann")
    return {"lag": group.lag_records, "values": await read_values(storage, TOPIC)}
