"""Records of a given age, and groups that have not read them."""

import time

from redbroker.base.errors import value_or_raise
from redbroker.engine import Engine
from redbroker.engine.groups.offsets import Commit
from redbroker.engine.log.log import Append
from redbroker.engine.metadata.topic import Topic
from redbroker.engine.rules.consumer_group import ConsumerHeartbeat
from redbroker.engine.rules.member_label import MemberLabel
from redbroker.wire.records import Record, build_batch

HOUR = {"retention.ms": "3600000"}
DAY_S = 86_400


async def put(engine: Engine, topic: Topic, count: int, age_s: float = 7_200, partition: int = 0) -> None:
    """Append records of about 1 KB, each in its own batch."""
    batch = build_batch([Record(0, int((time.time() - age_s) * 1000), b"key", bytes(1_000), [])])
    appends = [Append.of(topic, partition, batch) for _ in range(count)]
    for result in await engine.log.append(appends, acks=1, timeout_ms=30_000):
        value_or_raise(result)


async def commit(engine: Engine, offset: int, group: str = "billing", partition: int = 0) -> None:
    """Commit in the topic `orders`, as the member of the group if it has one."""
    stored = await engine.groups.get(group)
    commits = [Commit("orders", partition, offset)]
    if stored and stored.members:
        await engine.offsets.commit(group, commits, member_id="ann", epoch=stored.epoch)
    else:
        await engine.offsets.commit(group, commits)


async def join(engine: Engine, group: str = "billing") -> None:
    """Add a member that subscribes to `orders`."""
    await engine.groups.step(group, ConsumerHeartbeat("ann", 0, rebalance_timeout_ms=60_000, topics=("orders",)))


async def fall_behind(engine: Engine, age_s: float = 7_200, configs: dict[str, str] = HOUR) -> Topic:
    """Create the topic `orders` with 100 records, of which the group `billing` has read 10."""
    topic = await engine.topics.create("orders", 1, configs)
    await put(engine, topic, 100, age_s)
    await commit(engine, 10)
    return topic


async def run_handler(
    engine: Engine, group: str = "billing", topic: str = "orders", *, pid: int = 1, owes_topics: bool = True
) -> None:
    """Add a member as a handler of an app does."""
    heartbeat = ConsumerHeartbeat(
        member_id=f"handler-{topic}",
        member_epoch=0,
        rebalance_timeout_ms=60_000,
        topics=(topic,),
        pattern="retries",
        label=MemberLabel("shop", "host", pid, "bill"),
        owes_topics=owes_topics,
    )
    await engine.groups.step(group, heartbeat)


async def stop_handler(engine: Engine, group: str = "billing", topic: str = "orders") -> None:
    """Let the member of `run_handler` leave."""
    await engine.groups.step(group, ConsumerHeartbeat(f"handler-{topic}", -1))
