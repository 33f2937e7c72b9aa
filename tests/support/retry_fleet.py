"""The topics and commits of handlers with `keep_order=False` and `dlq=` that have never failed."""

from redbroker.engine import Engine
from redbroker.engine.groups.offsets import Commit
from tests.engine.shares.members import put

PARTITIONS = 6


async def create_handled_topics(engine: Engine, count: int) -> None:
    """Create `orders0`, `orders1`, … with one record in each partition, which the group `billing` has handled."""
    commits = []
    for number in range(count):
        topic = await engine.topics.create(f"orders{number}", PARTITIONS)
        retry_names = [f"{topic.name}.billing.retry-{attempt}" for attempt in range(1, 5)]
        for name in (*retry_names, f"dlq.{topic.name}"):
            await engine.topics.create(name, PARTITIONS)
        for index in range(PARTITIONS):
            await put(engine, topic, 1, partition=index)
            commits.append(Commit(topic.name, index, 1, leader_epoch=1))
            commits += [Commit(name, index, 0) for name in retry_names]
    await engine.offsets.commit("billing", commits)
