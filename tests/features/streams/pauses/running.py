"""Feeds a running app with pauses, and judges it. Then it resets the app, and judges the replay.

It does not use `app.test()`, which waits for no partition. Each "process" is an app with its own connections.
"""

import asyncio
import json
import time
from collections import Counter
from collections.abc import Awaitable, Callable
from random import Random
from typing import NamedTuple

from redbroker import RedBroker, Table
from redbroker.engine.log.log import Read
from redbroker.wire.record_set import Record
from redbroker.wire.records import iter_records
from tests.features.streams.flights.running import ALL_BYTES, describe
from tests.features.streams.flights.verdict import LATE_WARNING, WARNING_LENGTH_MAX, split_key
from tests.features.streams.pauses.feeds import (
    CLOSING_ID,
    PARTITIONS,
    STORES,
    Event,
    Feed,
    Planner,
    Write,
    find_overdue,
)
from tests.features.streams.pauses.programs import LATE, OUTPUT, Builder, Program, list_waits_s
from tests.features.streams.pauses.verdict import Judge, Observed, Row, Rows, compare
from tests.features.streams.results.verdict import collect_warnings

APPLICATION = "shop"
PROMPT_S = 1.5
"""Results that are not final must come within this time."""
DUE_S = 6
"""Final results must come within this time after all partitions have passed them, or the wait has ended."""
START_S = 4
REBALANCE_S = 15
"""No result is demanded for so long after the start of a single process, or of one among several."""
OVERTIME_S = 25
"""How much longer to wait, to distinguish slow results from wrong ones."""


class Outcome(NamedTuple):
    """The faults of a run by their kind, how many records were late before the reset, and what was written when."""

    faults: dict[str, str]
    late_count: int
    writes: list[Write]


class Tail:
    """Collects the records of a topic with one partition."""

    def __init__(self, client: RedBroker, topic: str) -> None:
        self.records: list[Record] = []
        self._client = client
        self._topic = topic
        self._offset = 0

    async def catch_up(self) -> None:
        engine = self._client.connection.engine
        topic = engine.topics.get(self._topic)
        while True:
            [result] = await engine.log.read([Read(topic, 0, self._offset, ALL_BYTES)], max_bytes=ALL_BYTES)
            if not result.batches:
                return
            self._offset = result.batches[-1].next_offset
            for stored in result.batches:
                self.records += iter_records(stored.batch)


class Trial:
    """One run of a program with a feed."""

    def __init__(self, program: Program, feed: Feed, seed: int, url: str) -> None:
        self._program = program
        self._feed = feed
        self._seed = seed
        self._url = url
        self._waits_s = list_waits_s(program, has_idle=feed.idle)
        self._client = RedBroker(url, application_id=APPLICATION)
        self._results = Tail(self._client, OUTPUT)
        self._late = Tail(self._client, LATE)
        self._processes: list[tuple[asyncio.Task[None], asyncio.Event]] = []
        self._stable_s = 0.0
        self._is_table = False
        self._faults: dict[str, str] = {}

    async def run(self, reset: Callable[[RedBroker], Awaitable[object]]) -> Outcome:
        async with self._client:
            await self._create_topics()
            with collect_warnings() as warnings:
                writes = await self._feed_app()
                events = [event for write in writes for event in write.events]
                overdue = find_overdue(writes, min(self._waits_s)) if self._feed.mode == "long" else []
                live = await self._finish("live", Judge(self._program, self._feed.unit_ms, events, overdue))
                await reset(self._client)
                self._results.records.clear()
                self._late.records.clear()
                self._start_processes(self._feed.processes)
                await self._finish("replay", Judge(self._program, self._feed.unit_ms, events))
        if warnings and not overdue and not self._faults:
            self._faults["warning"] = warnings[0][:WARNING_LENGTH_MAX]
        if live.late_count and not any(map(LATE_WARNING.search, warnings)):
            self._faults["warning"] = "no warning names the late records"
        return Outcome(self._faults, live.late_count, writes)

    # --- processes ---------------------------------------------------------------------------------------------------

    def _start_processes(self, count: int) -> None:
        for _ in range(count):
            should_stop = asyncio.Event()
            self._processes.append((asyncio.create_task(self._serve(should_stop)), should_stop))
        self._stable_s = time.monotonic() + (START_S if len(self._processes) == 1 else REBALANCE_S)

    async def _serve(self, should_stop: asyncio.Event) -> None:
        feed = self._feed
        needs_order = self._program.mixes_partitions and feed.pace == "live"
        needs_order |= self._program.name == "timer-key"  # otherwise it awaits no partition, as with a single one
        app = RedBroker(self._url, application_id=APPLICATION, strict_order=needs_order)
        results = self._program.declare(Builder(app, unit_ms=feed.unit_ms, grace_units=feed.grace, has_idle=feed.idle))
        results.to(OUTPUT)
        self._is_table = isinstance(results, Table)
        async with app:
            await should_stop.wait()

    def _replace_process(self) -> None:
        _, should_stop = self._processes[0]
        should_stop.set()
        self._start_processes(1)

    async def _stop_processes(self) -> None:
        for _, should_stop in self._processes:
            should_stop.set()
        await asyncio.wait_for(asyncio.gather(*(task for task, _ in self._processes)), OVERTIME_S)
        self._processes.clear()

    # --- writing -----------------------------------------------------------------------------------------------------

    async def _create_topics(self) -> None:
        topics = self._client.connection.engine.topics
        for topic in self._program.topics:
            await topics.create(topic, PARTITIONS)
        for topic in OUTPUT, LATE:
            await topics.create(topic, 1, {"retention.ms": "-1"})
        await topics.create("stores", PARTITIONS, {"cleanup.policy": "compact"})
        for (region, _), store in STORES.items():
            await self._client.send("stores", {"region": region}, key=store)
        await asyncio.sleep(3)  # the rows must be older than the first live event

    async def _feed_app(self) -> list[Write]:
        """Start the processes, and write all events at their times. Return what was written."""
        feed = self._feed
        if feed.start == "empty":
            self._start_processes(feed.processes)
            await sleep_until(self._stable_s + (feed.rest_s if feed.rest == "before" else 0))
        writes = Planner(self._program, feed, self._seed, time.time_ns() // 1_000_000).draw_writes()
        first_s = time.monotonic()
        random = Random(self._seed)
        restart_index = random.randrange(len(writes) - 1) if feed.restart else None
        written: list[Event] = []
        for index, write in enumerate(writes[:-1]):
            await self._write(write.events)
            written += write.events
            if not self._processes:
                self._start_processes(feed.processes)
            next_s = first_s + writes[index + 1].at_s
            if index == restart_index:
                await asyncio.sleep((next_s - time.monotonic()) * random.random())
                self._replace_process()
            check_s = max(time.monotonic() + PROMPT_S, self._stable_s)
            if check_s < next_s and not self._program.waiters and feed.mode != "long":
                await sleep_until(check_s)
                await self._check_running_results(written, write)
            await sleep_until(next_s)
        await self._write(writes[-1].events)
        return writes

    async def _write(self, events: list[Event]) -> None:
        sends = []
        for event in events:
            value = {"ids": [event.id], "store": event.store, "region": event.region, "ms": event.ms}
            sends.append(self._client.send(event.topic, value, key=event.store))
        await asyncio.gather(*sends)

    # --- judging -----------------------------------------------------------------------------------------------------

    async def _check_running_results(self, written: list[Event], write: Write) -> None:
        expected = Judge(self._program, self._feed.unit_ms, written).expected
        if fault := compare(expected, await self._read_rows()):
            self._faults.setdefault("prompt", f"after the write at {write.at_s:.1f} s: {fault}")

    async def _finish(self, phase: str, judge: Judge) -> Observed:
        """Wait until all results are due, stop the processes, and note the faults."""
        assert judge.expected, "a query without rows proves nothing"
        due_s = max(time.monotonic(), self._stable_s) + DUE_S
        if self._feed.unused and self._program.waiters:
            due_s += max(self._waits_s)
        await sleep_until(due_s)
        fault_when_due = judge.find_fault(await self._observe())
        if fault_when_due:
            await asyncio.sleep(OVERTIME_S)
        await self._stop_processes()
        observed = await self._observe()
        if fault := judge.find_fault(observed):
            self._faults[phase] = fault
            if phase == "live":
                self._faults.pop("prompt", None)  # it would say the same
        elif fault_when_due:
            self._faults["slow"] = f"{phase}: right {OVERTIME_S} s later, but when due: {fault_when_due}"
        return observed

    async def _observe(self) -> Observed:
        await self._late.catch_up()
        late_records = [json.loads(record.value)["ids"] for record in self._late.records]
        description = await describe(self._client)
        return Observed(await self._read_rows(), late_records, description["late"])

    async def _read_rows(self) -> Rows:
        await self._results.catch_up()
        pairs = [(record.key, record.value) for record in self._results.records]
        if self._is_table:
            pairs = [(key, value) for key, value in dict(pairs).items() if value is not None]
        rows = []
        for key, value in pairs:
            name, *window = split_key(key)
            rows.append(Row(name, tuple(window), tuple(sorted(json.loads(value)["ids"]))))
        return Counter(row for row in rows if not row.ids[0].startswith(CLOSING_ID))


async def sleep_until(monotonic_s: float) -> None:
    await asyncio.sleep(monotonic_s - time.monotonic())
