"""Runs a program with a feed: in `app.test()` on virtual time, or on a real server."""

import asyncio
import json
import random
import time
from datetime import datetime
from operator import itemgetter
from typing import NamedTuple
from unittest import mock

from redbroker import RedBroker, Table
from redbroker.app.testing.app_test import AppTest
from redbroker.engine.log.log import Read
from redbroker.features.streams.admin.applications import load_application
from redbroker.features.streams.admin.reports import ApplicationSnapshot, snapshot
from redbroker.features.streams.plan import waits
from redbroker.wire import record_set
from redbroker.wire.records import iter_records
from tests.features.streams.flights.data import HOUR_MS, REFERENCE_TOPICS, Record
from tests.features.streams.flights.database import PARTITIONS
from tests.features.streams.flights.feeds import ROUND_MS, ROUND_OFFSET_MS, Feed, plan_rounds
from tests.features.streams.flights.programs import Program, Sources
from tests.features.streams.flights.verdict import Expected, Observed, Rows, compute_expected, count_rows, find_faults
from tests.features.streams.results.reading import run_on_virtual_time
from tests.features.streams.results.verdict import collect_warnings, describe_error
from tests.support.servers import Server

START = datetime.fromisoformat("2026-02-05T00:00-05:00")
START_MS = int(START.timestamp() * 1000)
OUTPUT = "results"
ALL_BYTES = 1 << 30
QUIET_MS = HOUR_MS
"""How long the clock goes on after the last record. By then, no quiet partition may hold back a result."""
WORK_S = 0.3
"""About the virtual time that the app needs for a round. To poll during that time would only cost CPU."""
CHECK_S = 0.5
PATIENCE_S = 120


class Outcome(NamedTuple):
    """What a run had to show, and how it differs: see `find_faults`. An app that raises has the fault `error`."""

    expected: Expected
    faults: dict[str, str]


class Trial:
    """The app of a program, and the records that a feed writes to it from the time `start_ms` on."""

    def __init__(self, program: Program, feed: Feed, start_ms: int) -> None:
        self.program = program
        self.feed = feed
        self.rounds = plan_rounds(feed, program.topics, start_ms)
        self.expected = compute_expected(program, feed, self.rounds)
        self._is_table = False

    def declare(self, app: RedBroker) -> None:
        results = self.program.declare(Sources(app, itemgetter("ms") if self.feed.times == "value" else None))
        results.to(OUTPUT)
        self._is_table = isinstance(results, Table)

    async def write(self, app: RedBroker, records: list[Record]) -> None:
        """Write a round at once. In memory that is one step, so no record overtakes an earlier event."""
        await asyncio.gather(*(self._send(app, record) for record in records))

    async def _send(self, app: RedBroker, record: Record) -> None:
        key = None if record.key is None else record.key.encode()
        timestamp_ms = record.value.get("ms") if self.feed.times == "record" else None
        await app.send_bytes(record.topic, json.dumps(record.value).encode(), key=key, timestamp_ms=timestamp_ms)

    async def read_rows(self, app: RedBroker) -> Rows:
        return count_rows(await read_records(app, OUTPUT), is_table=self._is_table)

    async def judge(self, app: RedBroker, warnings: list[str]) -> dict[str, str]:
        """Read the results, run retention, and read them again. Return the faults."""
        rows = await self.read_rows(app)
        # The row of a table can also have the time at which its reference data was loaded.
        timed_records = [] if self._is_table else await read_records(app, OUTPUT)
        await app.connection.engine.janitor.trim()
        description = await describe(app)
        observed = Observed(
            rows=rows,
            rows_after_retention=await self.read_rows(app),
            timestamps_ms=[record.timestamp for record in timed_records],
            late=description["late"],
            unmatched=description["unmatched"],
            warnings=warnings,
        )
        return find_faults(self.expected, observed)


async def describe(app: RedBroker) -> ApplicationSnapshot:
    """Return what `redbroker streams describe` shows."""
    engine = app.connection.engine
    return await snapshot(engine, await load_application(engine, app.application_id))


async def read_records(app: RedBroker, topic_name: str) -> list[record_set.Record]:
    """Return the records that a topic still has, partition by partition."""
    engine = app.connection.engine
    topic = engine.topics.get(topic_name)
    records = []
    for partition in range(topic.partitions):
        [bounds] = await engine.log.bounds([(topic, partition)])
        offset = bounds.log_start_offset
        while True:
            [result] = await engine.log.read([Read(topic, partition, offset, ALL_BYTES)], max_bytes=ALL_BYTES)
            if not result.batches:
                break
            offset = result.batches[-1].next_offset
            for stored in result.batches:
                records += iter_records(stored.batch)
    return records


# --- in memory -------------------------------------------------------------------------------------------------------


def run_in_memory(program: Program, feed: Feed) -> Outcome:
    random.seed(0)  # for the delays of retries
    trial = Trial(program, feed, START_MS)
    try:
        faults = run_on_virtual_time(run_test(trial))
    except Exception as error:
        faults = {"error": describe_error(error)}
    return Outcome(trial.expected, faults)


async def run_test(trial: Trial) -> dict[str, str]:
    app = RedBroker(application_id="flights")
    trial.declare(app)
    set_wall_clock(START_MS)
    with collect_warnings() as warnings:
        async with app.test(start=START) as t:
            if trial.feed.pace == "live":
                for number, records in trial.rounds.items():
                    await advance(t, until_ms=START_MS + number * ROUND_MS + ROUND_OFFSET_MS)
                    await write_live(trial, app, t, records)
            else:
                async with t.backlog():
                    for records in trial.rounds.values():
                        t.clock.advance(0.1)
                        await trial.write(app, records)
            await advance(t, until_ms=t.clock.now_ms() + QUIET_MS)
            return await trial.judge(app, warnings)


async def write_live(trial: Trial, app: RedBroker, t: AppTest, records: list[Record]) -> None:
    """Write a round, and wait for the app."""
    await trial.write(app, records)
    await asyncio.sleep(WORK_S)
    await t.settle()


async def advance(t: AppTest, *, until_ms: int) -> None:
    await t.advance((until_ms - t.clock.now_ms()) / 1000)
    set_wall_clock(until_ms)


def set_wall_clock(now_ms: int) -> None:
    """Set `time.time`, by which retention goes, to the clock of the test."""
    loop = asyncio.get_running_loop()
    loop.wall_s = now_ms / 1000 - loop.time()


# --- on a server -----------------------------------------------------------------------------------------------------


def run_on_server(program: Program, feed: Feed) -> Outcome:
    """Run a program with a backlog, on a new server."""
    assert feed.pace == "backlog", "a live feed would take days"
    trial = Trial(program, feed, time.time_ns() // 1_000_000)
    # The last results of a silent partition would take 15 real minutes. The runs in memory wait that long.
    with Server() as server, mock.patch.object(waits, "LONG_WAIT_MS", waits.SHORT_WAIT_MS):
        return Outcome(trial.expected, asyncio.run(run_backlog(trial, server.url)))


async def run_backlog(trial: Trial, url: str) -> dict[str, str]:
    async with RedBroker(url) as writer:
        for topic in trial.program.topics:
            is_table = topic in ("weather", *REFERENCE_TOPICS)
            configs = {"cleanup.policy": "compact"} if is_table else {"retention.ms": "-1"}
            await writer.connection.engine.topics.create(topic, PARTITIONS, configs)
        for records in trial.rounds.values():
            await trial.write(writer, records)
    app = RedBroker(url, application_id="flights")
    trial.declare(app)
    with collect_warnings() as warnings:
        async with app:
            await wait_for_results(trial, app)
            return await trial.judge(app, warnings)


async def wait_for_results(trial: Trial, app: RedBroker) -> None:
    """Return when the app has no lag and the expected rows, or else after `PATIENCE_S`."""
    deadline_s = time.monotonic() + PATIENCE_S
    while time.monotonic() < deadline_s:
        await asyncio.sleep(CHECK_S)
        description = await describe(app)
        if not description["lag"] and await trial.read_rows(app) == trial.expected.rows:
            return
