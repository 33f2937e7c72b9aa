"""What is in the hash slots, and how large it is.

The sizes of logs come from the survey, which has read them anyway. Only queues and stream tasks have other large keys.
"""

import contextlib
from collections.abc import Sequence
from typing import TYPE_CHECKING, NamedTuple

from redbroker.admin.applications import load_descriptions
from redbroker.admin.sizing import MEMORY_PER_BYTE
from redbroker.base.errors import KafkaError
from redbroker.base.types import TopicPartition
from redbroker.engine.health.memory import measure_keys
from redbroker.engine.keys import GroupKeys, MetaKeys, PartitionKeys
from redbroker.engine.metadata.configs import list_priority_topics
from redbroker.engine.slots import key_slot

if TYPE_CHECKING:
    from redbroker.admin.reports.extensions import ReportExtensions
    from redbroker.engine import Engine
    from redbroker.engine.health.status import PartitionStatus
    from redbroker.engine.log.survey import LogSurvey
    from redbroker.engine.metadata.topic import Topic


class Log(NamedTuple):
    """A partition whose size depends only on its producers and its retention, and not on work that is done."""

    topic: Topic
    partition: int
    status: PartitionStatus


class Content(NamedTuple):
    """A partition, group or stream task, or the metadata. What was not measured has 0 bytes."""

    name: str
    slot: int
    memory_bytes: int = 0
    largest_key_bytes: int = 0
    log: Log | None = None


METADATA = Content("the metadata of the cluster", key_slot(MetaKeys(prefix="").topics))


async def load_contents(engine: Engine, extensions: ReportExtensions, survey: LogSurvey) -> list[Content]:
    """Return the contents of all slots, as far as they can be read."""
    contents = [METADATA]
    queue_topics: set[str] = set()
    with contextlib.suppress(KafkaError):
        for group in await engine.groups.list():
            keys = GroupKeys(engine.settings.key_prefix, group.name)
            contents.append(Content(f"group {group.name}", key_slot(keys.state)))
        for queue in await engine.groups.list(types=("share",)):
            queue_topics.update(list_priority_topics(queue.name))
    contents += await _load_partitions(engine, survey, queue_topics)
    with contextlib.suppress(KafkaError):
        contents += await _load_tasks(engine, extensions)
    return contents


async def _load_partitions(engine: Engine, survey: LogSurvey, queue_topics: set[str]) -> list[Content]:
    """Return the slot and the size of each partition. Those of queues include the keys beside the log.

    Only a partition without jobs or retries gets a `log`, from which `check_large_keys` forecasts its growth.
    """
    partitions = [(topic, index) for topic in engine.topics.all().values() for index in range(topic.partitions)]
    contents = []
    for (topic, index), status in zip(partitions, await survey.load_statuses(partitions), strict=True):
        keys = PartitionKeys(engine.settings.key_prefix, TopicPartition(topic.name, index))
        log_bytes = status.nbytes if status else 0
        log = None
        other_sizes = []
        if status and topic.name in queue_topics:
            other_sizes = await _measure(engine, [keys.delayed_batches, keys.delayed, keys.unique, keys.sets])
        elif status and topic.name not in survey.retry_topics:
            log = Log(topic, index, status)
        content = Content(
            name=f"{topic.name}:{index}",
            slot=key_slot(keys.log),
            memory_bytes=int(log_bytes * MEMORY_PER_BYTE) + sum(other_sizes),
            largest_key_bytes=max([log_bytes, *other_sizes]),
            log=log,
        )
        contents.append(content)
    return contents


async def _load_tasks(engine: Engine, extensions: ReportExtensions) -> list[Content]:
    """Return the tasks of streams, with the sizes of their tables. Their windows are not measured."""
    contents = []
    descriptions = await load_descriptions(engine)
    for name, description in descriptions.items():
        application = extensions.parse_application(engine, name, description)
        for task in application.iter_tasks():
            sizes = await _measure(engine, task.store_keys)
            title = f"task {task.name} of stream {name}"
            contents.append(Content(title, key_slot(task.key), sum(sizes), max(sizes, default=0)))
    return contents


async def _measure(engine: Engine, keys: Sequence[bytes]) -> list[int]:
    """Return the bytes of each key, or nothing if Redis fails, or forbids MEMORY USAGE."""
    try:
        return await measure_keys(engine.storage, keys)
    except KafkaError:
        return []
