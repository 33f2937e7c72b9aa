"""Runs a case: real apps and a real producer, on the virtual time and the network of the simulation."""

import asyncio
import contextlib
import itertools
import logging
import time
from collections import Counter
from collections.abc import Callable, Coroutine, Sequence
from dataclasses import dataclass, field
from functools import cache
from random import Random
from typing import Any

import orjson
import pytest

import redbroker.engine.assembly
import redbroker.engine.redis.storage  # noqa: F401  # before the clocks are replaced
from redbroker import RedBroker
from redbroker.admin.over_redis import OverRedis
from redbroker.admin.positions import Position
from redbroker.app.wiring.admin_extensions import ADMIN_EXTENSIONS
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.features.streams.admin.applications import load_application
from redbroker.features.streams.admin.reports import snapshot
from redbroker.features.streams.admin.reset import reset_application
from redbroker.wire.partitioner import choose_partition
from redbroker.wire.records import Record
from tests.features.streams.mishaps.cases import AHEAD_MS, BEHIND, App, Case, Change, Event
from tests.features.streams.mishaps.parts import IDLE_MS, STREAMS, Part, Window, Written
from tests.simulation.network import Network, Trouble
from tests.simulation.processes import Machine, Process
from tests.simulation.redis import MASTER, PORT, Redis
from tests.support.apps import instance_of
from tests.support.virtual_time import WALL_S
from tests.system.faults.stream_clients import read

URL = f"redis://{MASTER}:{PORT}"
NAME = "app"
DEAD = "dead"
HOUR_MS = 3_600_000
OUTAGE_S = 2 * IDLE_MS / 1000
SESSION_S = 6
WAIT_S = 90
PAUSE_S = 0.03
"""Between two records. So each is in its topic before the next one, also for a task that reads several."""
END = -1
"""The id of the records that only end the time."""


@dataclass
class Life:
    """What has happened to a part since the last reset.

    versions    its arguments, before and after a deploy
    missed      the records that the app had read before it had this part
    read        those that it had read before the last version
    """

    versions: list[Part]
    missed: frozenset[int] = frozenset()
    read: frozenset[int] = frozenset()
    is_removed: bool = False


@dataclass
class Seen:
    """What users can see after a run, since the last reset.

    records   those that the app had to read
    counts    of `redbroker streams describe`
    is_later  the app has read them hours after they were written
    """

    records: list[Written] = field(default_factory=list)
    lives: dict[str, Life] = field(default_factory=dict)
    topics: dict[str, list[Record]] = field(default_factory=dict)
    counts: dict[str, int] = field(default_factory=dict)
    warnings: list[str] = field(default_factory=list)
    on_failure: str = ""
    is_later: bool = False


@dataclass
class Running:
    """A process of the app."""

    app: RedBroker
    process: Process
    started: asyncio.Event
    stop: asyncio.Event
    task: asyncio.Task[None]


def now_ms() -> int:
    return time.time_ns() // 1_000_000


async def until(condition: Callable[[], object], step_s: float = 0.02) -> None:
    """Processes are event loops of their own, so one cannot await another."""
    async with asyncio.timeout(WAIT_S):
        while not condition():  # noqa: ASYNC110
            await asyncio.sleep(step_s)


class World(logging.Handler):
    """Redis, the processes of the app, a producer and an operator. `happened` counts what a case has come to."""

    def __init__(self, case: Case) -> None:
        super().__init__(logging.WARNING)
        self.case = case
        self.machine = Machine()
        self.wall_s = WALL_S
        self.network = Network(self.machine, Random(1), {MASTER: Redis()})
        self.app = case.app
        self.seen = Seen(on_failure=case.on_failure)
        self.happened = Counter[str]()
        self.seen.lives = {each.label: Life([each]) for each in case.app}
        self.written: list[Written] = []
        self._running: list[Running] = []
        self._killed: list[Running] = []
        self._ids = itertools.count()
        self._time_ms = 0
        self._outputs = [DEAD]
        self._before: dict[str, list[int]] = {}  # how many records each output had at the reset
        self._delivery: asyncio.Task[None] | None = None  # of the last record

    def run(self) -> Seen:
        """Run all steps, and then let the app finish everything."""
        logging.getLogger("redbroker").addHandler(self)
        try:
            self.machine.run(self._process("main").create_task(self._run()))
        finally:
            asyncio._set_running_loop(None)
            logging.getLogger("redbroker").removeHandler(self)
            for each in self.machine.processes:
                each._thread_id = None
                each.close()
        return self.seen

    def emit(self, record: logging.LogRecord) -> None:
        self.seen.warnings.append(record.getMessage())

    async def _run(self) -> None:
        self._time_ms = now_ms() - 6 * HOUR_MS
        async with RedBroker(URL, replicas=1) as self._client:
            self._engine = self._client.connection.engine
            for topic in {event.topic for step in self.case.steps for event in events_of(step.arguments)}:
                await self._create(topic)
            try:
                for name, arguments in self.case.steps:
                    await getattr(self, name)(*arguments)
                await self._finish()
            finally:
                self._running += self._killed
                await self.stop()

    async def _create(self, topic: str) -> None:
        await self._engine.topics.ensure(topic, self.case.partitions)

    async def _finish(self) -> None:
        await self._settle()
        if max(each.time_ms for each in self.written) > now_ms() + 150_000:
            await self.hours_pass()
        end_ms = max([now_ms(), *(each.time_ms for each in self.written if each.time_ms < now_ms() + 150_000)]) + 60_000
        for topic in sorted({topic for part in self.app for topic in part.topics} & {*STREAMS}):
            for key in keys_of_partitions(self.case.partitions):
                await self._deliver(END, Event(topic, key, key, 0), end_ms, None)
        await self._settle()
        await self.stop()
        described = await self._describe()
        self.seen.counts = {name: described[name] for name in ("late", "skipped", "dead")}
        for name in self._outputs:
            partitions = zip(await self._read(name), self._before.get(name, itertools.repeat(0)), strict=False)
            self.seen.topics[name] = [record for records, first in partitions for record in records[first:]]

    # --- the producer --------------------------------------------------------------------------------------------

    async def write(self, events: Sequence[Event]) -> None:
        """Write records, and wait until they are stored."""
        await self._send(events)
        await (self._delivery or asyncio.sleep(0))

    async def _send(self, events: Sequence[Event]) -> None:
        """The producer keeps records while it cannot store them, and delivers them in order."""
        for each in events:
            await asyncio.sleep(each.gap_ms / 1000 if self.case.live else 0)
            self._time_ms = now_ms() if self.case.live else self._time_ms + each.gap_ms
            right_ms = now_ms() if each.flaw in AHEAD_MS and each.flaw not in BEHIND else self._time_ms
            time_ms = right_ms + AHEAD_MS.get(each.flaw, 0)
            if each.flaw == "as first":
                time_ms = self.written[0].time_ms
            self._delivery = asyncio.create_task(self._deliver(next(self._ids), each, time_ms, self._delivery))

    async def _deliver(self, number: int, event: Event, time_ms: int, before: asyncio.Task[None] | None) -> None:
        await (before or asyncio.sleep(0))
        topic, key, group, _, flaw = event
        cents = {"no amount": None, "no cents": 0}.get(flaw, 1)
        value = orjson.dumps({"id": number, "group": group, "cents": cents, "ms": time_ms})
        data = {"deleted": None, "junk": b"\xff%d" % number}.get(flaw, value)
        timestamp_ms = now_ms() if self.case.in_value and topic in STREAMS else time_ms
        headers = [("id", b"%d" % number)]
        sending = self._client.send_bytes(topic, data, key=key.encode(), headers=headers, timestamp_ms=timestamp_ms)
        if timestamp_ms > now_ms() + HOUR_MS:
            with pytest.raises(KafkaError, match="INVALID_TIMESTAMP"):  # the topic rejects it
                await sending
            return
        sent = await sending
        if number != END:
            record = Written(number, topic, key, group, flaw, time_ms, timestamp_ms, data, sent.partition, sent.offset)
            self.written.append(record)
            self.seen.records.append(record)
        await asyncio.sleep(PAUSE_S)

    # --- processes -----------------------------------------------------------------------------------------------

    async def start(self, app: App | None = None) -> None:
        """Start a process, and raise if it is refused."""
        parts = app or self.app
        process = self._process(NAME)
        for topic in {topic for part in parts for topic in part.topics}:
            await self._create(topic)
        declared = self._declared(parts)
        started = asyncio.Event()
        stop = asyncio.Event()

        async def run() -> None:
            async with declared:
                started.set()
                await stop.wait()

        running = Running(declared, process, started, stop, process.create_task(run()))
        await until(lambda: started.is_set() or running.task.done())
        if running.task.done():
            running.task.result()
        self._running.append(running)
        await asyncio.sleep(0.2)

    async def stop(self) -> None:
        """Stop all processes."""
        while self._running:
            await self._stop(self._running.pop())

    async def kill(self) -> None:
        """The process never runs again, until all results are read."""
        running = self._running.pop()
        running.process.is_paused = True
        for link in [each for each in self.network.links if each.process is running.process]:
            link.abort()
        self._killed.append(running)

    async def hold(self) -> None:
        """The process reads no internal topics, as if it were slow there."""
        for each in self._running:
            streams = instance_of(each.app).streams
            assert streams is not None
            each.process.call_soon(hold_internal_topics, streams.consumer)

    async def outage(self, what: str, events: Sequence[Event]) -> None:
        """Redis hangs, is down, or is silent for the app alone; or the app pauses. That takes longer than `idle`."""
        network = self.network
        [running] = self._running
        paused = {"hangs": network.server, "pauses": running.process}.get(what)
        if paused is not None:
            paused.is_paused = True
        elif what == "is down":
            network.redis.is_down = True
            network.reset(network.redis)
        else:
            network.troubles[NAME] = Trouble(loses_replies=True)
        await asyncio.gather(self._send(events), asyncio.sleep(OUTAGE_S))
        network.server.is_paused = False
        running.process.is_paused = False
        network.redis.is_down = False
        if network.troubles.pop(NAME, Trouble()).loses_replies:
            network.reset(network.redis)
        await self.write([])

    async def hours_pass(self) -> None:
        """All clocks move, while the app is stopped."""
        await self.stop()
        self.wall_s += 3 * HOUR_MS / 1000
        for each in self.machine.processes:
            each.wall_s = self.wall_s

    def _process(self, name: str) -> Process:
        process = Process(self.machine, name)
        process.connect = self.network.connect
        process.wall_s = self.wall_s
        return process

    def _declared(self, parts: App) -> RedBroker:
        settings: Any = {"replicas": 1, "session_timeout_ms": 1000 * SESSION_S, "heartbeat_interval_ms": 500}
        app = RedBroker(URL, application_id=NAME, **settings)
        on_failure: Any = self.seen.on_failure
        options: Any = {"value": dict, "on_failure": on_failure, "dlq": DEAD if on_failure == "dead-letter" else None}

        @cache
        def source(topic: str) -> Any:
            if topic in STREAMS:
                return app.stream(
                    topic, timestamp=(lambda value: value["ms"]) if self.case.in_value else None, **options
                )
            if topic == "g":
                return app.global_table(topic, **options)
            return app.table(
                topic, history="1d" if any(getattr(each, "waits", 0) for each in parts) else None, **options
            )

        for part in parts:
            part.declare(source).to(part.label)
            own = [part.label, *[f"{part.label}-late"] * isinstance(part, Window)]
            self._outputs += [name for name in own if name not in self._outputs]
        return app

    async def _stop(self, running: Running) -> None:
        running.process.is_paused = False
        running.process.call_soon(running.stop.set)
        await until(running.task.done)
        with contextlib.suppress(KafkaError):  # `_settle` finds a failure that lasts
            running.task.result()

    async def _in(self, running: Running, work: Coroutine[Any, Any, Any]) -> Any:
        task = running.process.create_task(work)
        await until(task.done)
        return task.result()

    async def _settle(self) -> None:
        """Let one process finish everything. If a record holds its task as declared, take the way out."""
        while len(self._running) > 1:
            await self._stop(self._running.pop())
        if not self._running:
            await self.start()
        for pause_s in [0.05, 0.1, 0.2] + [0.5] * 2 * WAIT_S:
            [running] = self._running
            is_done = await self._in(running, is_settled(running.app))
            health = running.app.health()
            assert health["failure"] is None, f"the app has stopped: {health['failure']}"
            if health["streams"]["held_tasks"]:
                failure = health["streams"]["problem"]
                assert self.seen.on_failure == "raise", f"a task is held: {failure}"
                assert "dlq=" in failure, f"no way out: {failure}"
                self.seen.on_failure = "dead-letter"
                self.happened["a record holds its task"] += 1
                await self.stop()
                await self.start()
            elif is_done:
                return
            await asyncio.sleep(pause_s)
        raise AssertionError(f"the app never finishes: {running.app.health()}")

    # --- the operator --------------------------------------------------------------------------------------------

    async def deploy(self, change: Change) -> None:
        """Start another version, and then stop the processes of this one."""
        await asyncio.sleep(0.2 if self._running else 0)
        read, has_backlog = await self._progress()
        self.happened["a deploy with records in internal topics"] += has_backlog
        try:
            await self.start(change.app)
        except KafkaError as error:
            assert error.code is ErrorCode.STREAMS_INVALID_TOPOLOGY, error
            assert change.harmless not in ("always", *["drained"] * (not has_backlog)), f"harmless, but: {error}"
            self.happened[f"refused: {change.what}"] += 1
            await self._take_way_out(change, str(error).partition("Fix:")[2])
            return
        self.happened[f"goes on: {change.what}"] += 1
        while len(self._running) > 1:
            await self._stop(self._running.pop(0))
        self.app = change.app
        lives = self.seen.lives
        for life in lives.values():
            life.is_removed = all(each.label != life.versions[0].label for each in self.app)
        for part in self.app:
            life = lives.setdefault(part.label, Life([], missed=read))
            life.versions.append(part)
            life.read = read

    async def _take_way_out(self, change: Change, fix: str) -> None:
        assert fix, "a refusal has no way out"
        await self.stop()
        if change.way_out == "reset" and "streams reset" in fix:
            self.app = change.app
            await self.reset(None)
        await self.start()
        if change.way_out == "again":
            await self._settle()
            await self.stop()
            await self.deploy(change._replace(way_out="back"))

    async def reset(self, to: int | None) -> None:
        """Begin anew: with the first record, or at the time of one. Tables are read from their start."""
        await asyncio.sleep(SESSION_S + 1 if self._killed else 0)
        to_ms = 0 if to is None else self.written[to].timestamp_ms
        await reset_application(
            OverRedis(self._engine, ADMIN_EXTENSIONS), NAME, Position.parse("start" if to is None else f"@{to_ms}")
        )
        begun = set()
        self.seen.records = []
        self.seen.warnings = []
        self.seen.is_later = self.wall_s > WALL_S
        for each in self.written:
            if each.timestamp_ms >= to_ms or each.topic not in STREAMS:
                begun.add((each.topic, each.partition))
            if (each.topic, each.partition) in begun:
                self.seen.records.append(each)
        self.seen.lives = {each.label: Life([each]) for each in self.app}
        self._before = {name: list(map(len, await self._read(name))) for name in self._outputs}

    async def _read(self, topic: str) -> list[list[Record]]:
        return await read(self._engine, topic)

    async def _describe(self) -> Any:
        return await snapshot(self._engine, await load_application(self._engine, NAME))

    async def _progress(self) -> tuple[frozenset[int], bool]:
        """The records that the app has read, and whether some wait in its internal topics."""
        tasks = (await self._describe())["tasks"]
        lags = {(each["topic"], task["partition"]): each["lag"] for task in tasks for each in task["inputs"]}
        ends = Counter((each.topic, each.partition) for each in self.written)
        read = [
            each for each in self.written if each.offset < ends[at := (each.topic, each.partition)] - lags.get(at, 1e9)
        ]
        return frozenset(each.id for each in read), any(lag for (name, _), lag in lags.items() if name.startswith(NAME))


def hold_internal_topics(consumer: Any) -> None:
    """Pause them for good: a task resumes its partition after each batch."""
    inside = {at for at in consumer.assignment() if at.topic.startswith(NAME)}
    if not inside:
        return
    consumer.pause(*inside)
    resume = consumer.resume
    consumer.resume = lambda at: None if at in inside else resume(at)


async def is_settled(app: RedBroker) -> bool:
    """An error is no answer yet. If it has stopped the app, `health` has it."""
    streams = instance_of(app).streams
    with contextlib.suppress(KafkaError):
        return streams is not None and await streams.is_settled()
    return False


def events_of(arguments: Sequence[Any]) -> list[Event]:
    return [event for each in arguments if isinstance(each, list) for event in each]


def keys_of_partitions(partitions: int) -> list[str]:
    """One key for each partition."""
    return list(
        {choose_partition(key.encode(), partitions): key for key in (f"end{each}" for each in range(20))}.values()
    )
