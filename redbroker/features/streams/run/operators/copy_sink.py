"""Sends the records of a task to the same partition of another subtopology: see `plan/layout/cycles.py`."""

from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING

from redbroker.base.errors import ErrorCode
from redbroker.base.types import TopicPartition
from redbroker.features.streams.run.operators.sink import Sink
from redbroker.features.streams.storage.stored_task import StateError

if TYPE_CHECKING:
    from redbroker.client.values.serdes import Serde
    from redbroker.features.streams.run.context import TaskContext
    from redbroker.features.streams.state.records import Records


class CopySink(Sink):
    """Keeps each record in its partition, whatever its key is. So it meets the same records as without the copy."""

    def __init__(self, task: TaskContext, topic: str, key: Serde, value: Serde, *, internal: bool = True) -> None:
        super().__init__(task, topic, key, value, internal=internal)
        self._task = task

    def choose_partitions(self, records: Records, keys: Sequence[bytes | None]) -> Iterable[TopicPartition]:
        """Return the task's partition for each record. Raises StateError if the topic does not have it."""
        task = self._task
        topic = task.engine.topics.get(self.topic)
        if topic is not None and task.partition >= topic.partitions:
            raise StateError(
                ErrorCode.STREAMS_INVALID_TOPOLOGY,
                f"A topic has got more partitions than its copy {self.topic}, with which it is joined. Fix: delete the"
                f" state with `redbroker streams reset {task.application_id}`.",
            )
        return [TopicPartition(self.topic, task.partition)] * len(keys)
