"""Runs the tasks of an app record by record, like Kafka's TopologyTestDriver. Each topic has one partition.

    driver = Driver(engine, app, app.stream("input").group_by_key().count())
    await driver.start()
    await driver.send("input", [("a", "x", 1_000)])  # [("a", 1, 1_000)]

The tasks are real. Only the runner is missing: so records arrive in the order of the calls, whatever their timestamps.
"""

import math
from collections import deque
from collections.abc import Iterable, Sequence
from typing import Any

from redbroker import RedBroker
from redbroker.base.types import ConsumerRecord
from redbroker.client.clock import Clock
from redbroker.client.values.serdes import JSON, TEXT
from redbroker.engine import Engine
from redbroker.features.streams.app.topics import prepare
from redbroker.features.streams.declare.stream import Flow
from redbroker.features.streams.declare.topology import find_plan
from redbroker.features.streams.run.failures import Failures
from redbroker.features.streams.run.operator import Operator
from redbroker.features.streams.run.tasks.committer import Committer
from redbroker.features.streams.run.tasks.task import Task
from redbroker.features.streams.state.records import Records

Output = tuple[Any, Any, int]
"""Key, value and timestamp."""


class Capture(Operator):
    """Collects what a stream or table puts out."""

    def __init__(self, found: list[Output]) -> None:
        super().__init__()
        self._found = found

    async def process(self, records: Records) -> None:
        self._found += zip(records.keys, records.values, records.times_ms, strict=True)


class Driver:
    """All tasks of one app, whose results are those of `flow`."""

    def __init__(self, engine: Engine, app: RedBroker, flow: Flow) -> None:
        self._engine = engine
        self._app = app
        self._found: list[Output] = []
        self._internal: deque[ConsumerRecord] = deque()
        self._offset = 0
        self._prepared = ""
        self._tasks: dict[str, Task] = {}  # by topic
        self._shared = any(each.operation == "global_join" for each in app.topology.nodes)  # tasks read each other
        flow._add_node("capture", lambda task: Capture(self._found))

    def failures(self) -> Failures:
        """What happens to records that fail."""
        return Failures()

    async def start(self, name: str = "app") -> None:
        """Open the tasks, with the state that `commit` has stored under this name."""
        topology = self._app.topology
        if name != self._prepared:
            for topic in topology.sources:
                await self._engine.topics.ensure(topic, 1)
            await prepare(self._engine, name, topology)
            self._prepared = name
        for subtopology in find_plan(topology).subtopologies:
            task = Task(self._engine, name, subtopology, 0, Clock(), self.failures())
            await task.open("test", lambda topic: True)
            task.time.limit_ms = math.inf  # the driver runs all tasks one after another
            task.context.outputs.add = self._deliver  # type: ignore[method-assign]
            task._committer.begin_commit = self._store_later  # type: ignore[method-assign]
            await task._processor.advance()  # what is due may be only in Redis
            self._tasks |= dict.fromkeys((source.topic for source in subtopology.sources), task)

    async def send(self, topic: str, records: Iterable[Sequence[Any]]) -> list[Output]:
        """Process records as one batch: key, value and timestamp. Returns what comes out."""
        batch = [self._record(topic, TEXT.encode(key), JSON.encode(value), time_ms) for key, value, time_ms in records]
        await self._process(topic, batch)
        if self._shared:
            await Committer.begin_commit(self._tasks[topic]._committer)
            await self._tasks[topic].commits.wait_until_stored()
        while self._internal:
            record = self._internal.popleft()
            await self._process(record.topic, [record])
        found = self._found[:]
        self._found.clear()
        return found

    async def commit(self) -> None:
        """Store the state of all tasks, and close them."""
        for task in set(self._tasks.values()):
            await Committer.begin_commit(task._committer)
            await task.close()

    async def _process(self, topic: str, records: Sequence[ConsumerRecord]) -> None:
        task = self._tasks[topic]
        source = task.inputs.by_topic[topic]
        source.add(records)
        await task._processor.process([(source, source.take(len(records), math.inf))])
        await task._processor.advance()

    async def _store_later(self) -> None:
        """A commit for each record would take most of the time."""

    def _deliver(self, topic: str, partitions: Any, *columns: Sequence[Any]) -> None:
        self._internal.extend(self._record(topic, *record) for record in zip(*columns, strict=True))

    def _record(
        self, topic: str, key: bytes | None, value: bytes | None, time_ms: int, headers: Any = ()
    ) -> ConsumerRecord:
        self._offset += 1
        return ConsumerRecord(topic, 0, self._offset, time_ms, key, value, headers)  # no log has it, so it has no epoch
