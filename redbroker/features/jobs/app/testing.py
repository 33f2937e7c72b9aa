"""Lists the jobs of a function for `app.test()`."""

import contextlib
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any

from redbroker.engine.metadata.configs import list_priority_topics
from redbroker.features.jobs.rules.records import parse_function_name
from redbroker.wire.records import iter_records

if TYPE_CHECKING:
    from redbroker.client.types import ConsumerRecord
    from redbroker.engine import Engine
    from redbroker.engine.metadata.topic import Topic
    from redbroker.features.jobs.app.function import JobFunction

ALL_JOBS = 1 << 20


async def list_arguments(
    function: JobFunction[..., Any, Any],
    engine: Engine,
    read_partition: Callable[[Topic, int], Awaitable[list[ConsumerRecord]]],
) -> list[dict[str, Any]]:
    """Return the arguments of all jobs of a function, by name: first those in its queue, then the delayed ones."""
    partitions: list[tuple[Topic, int]] = []
    for name in list_priority_topics(function.queue.name):
        if topic := engine.topics.get(name):
            partitions += [(topic, partition) for partition in range(topic.partitions)]
    values = []
    for topic, partition in partitions:
        records = await read_partition(topic, partition)
        values += [record.value for record in records]
    for topic, partition in partitions:
        for delayed in await engine.delayed.list_waiting(topic, partition, ALL_JOBS):
            values += [record.value for record in iter_records(delayed.batch)]
    arguments = []
    for value in values:
        with contextlib.suppress(ValueError):  # a test may send what is no job
            if parse_function_name(value) == function.name:
                arguments.append(function.signature.decode(value))
    return arguments
