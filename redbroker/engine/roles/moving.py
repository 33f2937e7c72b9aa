"""Chooses the partitions whose delayed events this process appends. It is imported when the first topic has any.

a reader             the partitions that it reads from Redis
a worker             those that it leads
the elected process  all
"""

from collections.abc import Callable
from typing import TYPE_CHECKING

from redbroker.base.periodic import repeat

if TYPE_CHECKING:
    from redbroker.engine import Engine
    from redbroker.engine.metadata.topic import Topic

CHOICE_S = 1.0
"""The choice is renewed so often. It sends nothing to Redis."""


async def move_events(engine: Engine, is_elected: Callable[[], bool]) -> None:
    """Keep a mover running for each partition of this process, until cancelled.

    A mover appends the delayed events of one partition when they are due. The partitions of this process are those that
    it reads, those that it leads as a worker, or all if it is the elected process. They are chosen again regularly, and
    when the topics or its readers change.
    """

    async def assign() -> None:
        partitions = await _list_maintained(engine, is_elected=is_elected())
        await engine.movers.assign([*partitions, *_list_read(engine)])

    changed = engine.mover_duties.changed
    stop_watching = engine.topics.watch(changed.set)
    try:
        await repeat("The choice of movers", assign, CHOICE_S, first_s=0, wake_up=changed)
    finally:
        stop_watching()
        await engine.movers.close()


async def _list_maintained(engine: Engine, *, is_elected: bool) -> list[tuple[Topic, int]]:
    """Return the partitions whose delayed events this process appends although it may not read them.

    A worker, which has a node id, takes those that it leads. The process that is elected in place of workers takes all.
    """
    workers = engine.workers
    topics = engine.topics.list_with_delayed_events()
    if workers.node_id >= 0:
        return await workers.find_led_partitions(topics)
    if not is_elected:
        return []
    return [(topic, index) for topic in topics for index in range(topic.partitions)]


def _list_read(engine: Engine) -> list[tuple[Topic, int]]:
    """Return the partitions that the consumers of this process read, if their topics have delayed events."""
    partitions = []
    for name in engine.mover_duties.list_read():
        topic = engine.topics.get(name.topic)
        if topic is not None and topic.has_delayed_events and name.partition < topic.partitions:
            partitions.append((topic, name.partition))
    return partitions
