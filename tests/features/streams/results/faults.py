"""Feeds programs to two or three processes while these are killed, paused, stopped and added. Then it judges them.

The processes are real (`real_processes.py`), or simulated on virtual time (`simulated_processes.py`).
"""

import asyncio
import contextlib
import json
import time
from collections.abc import Callable, Collection, Sequence
from itertools import groupby
from operator import attrgetter
from random import Random
from typing import NamedTuple, Protocol

from redbroker import KafkaError, RedBroker
from tests.features.streams.results.breakage import Breakage, declare_program
from tests.features.streams.results.program import START_STEP_MS, TWO_CLOCKS_AGE_MS, Program, Record
from tests.features.streams.results.reading import Reader
from tests.features.streams.results.verdict import Verdict, judge

SESSION_MS = 2_000
REPLAY_AGE_MS = 3_600_000
FAULTS = ("kill", "pause", "pause", "pause all", "terminate", "join")
PROCESSES_MAX = 3
LIVE_FAULT_GAP_S = 8.0
CHECK_S = 1.0
PATIENCE_S = 120
"""With `idle`, the last windows close by the clock, one behind the other."""


class AppProcess(Protocol):
    """A process that runs the apps of all programs."""

    async def wait_until_busy(self, random: Random) -> None:
        """Return at a random moment while it processes what was just written, if that is possible."""

    def kill(self) -> None: ...
    def pause(self) -> None: ...
    def resume(self) -> None: ...
    def terminate(self) -> None: ...


class Trial(NamedTuple):
    """A program, and its steps that a warning has excused."""

    program: Program
    warned_steps: Collection[str]


def create_client(program: Program, url: str, **settings: int) -> RedBroker:
    """Return an app without streams. It shares its topics only with other apps of this program."""
    return RedBroker(url, application_id="drawn", key_prefix=f"seed{program.seed}", **settings)


async def serve(
    programs: Sequence[Program], url: str, should_stop: asyncio.Event, breakage: Breakage | None = None
) -> None:
    """Run the apps of these programs until the event is set."""
    async with contextlib.AsyncExitStack() as stack:
        for program in programs:
            settings = {**program.settings, "session_timeout_ms": SESSION_MS, "heartbeat_interval_ms": SESSION_MS // 4}
            app = create_client(program, url, **settings)
            declare_program(app, program, breakage)
            await stack.enter_async_context(app)
        await should_stop.wait()


class Fleet:
    """The processes that run, and their faults."""

    def __init__(self, start_process: Callable[[], AppProcess], random: Random) -> None:
        self._start_process = start_process
        self._random = random
        self._processes = [start_process(), start_process()]

    async def cause_fault(self) -> None:
        """Cause one fault. A pause lasts until the group has ended the session of the process."""
        fault = self._random.choice(FAULTS)
        victim = self._random.choice(self._processes)
        await victim.wait_until_busy(self._random)
        if fault.startswith("pause"):
            await self._pause(self._processes if fault == "pause all" else [victim])
            return
        if fault == "kill":
            victim.kill()
            self._processes.remove(victim)
        elif fault == "terminate" or len(self._processes) == PROCESSES_MAX:
            victim.terminate()
            self._processes.remove(victim)
        self._processes.append(self._start_process())

    async def _pause(self, processes: Sequence[AppProcess]) -> None:
        for process in processes:
            process.pause()
        try:
            await asyncio.sleep(SESSION_MS / 1000 * self._random.uniform(1.1, 2))
        finally:
            for process in processes:
                process.resume()


async def run_with_faults(
    trials: Sequence[Trial], url: str, start_process: Callable[[], AppProcess], *, is_live: bool
) -> list[Verdict]:
    """Write the records of the programs, live or as old ones, and cause faults meanwhile. Return each one's verdict."""
    random = Random(trials[0].program.seed)
    now_ms = time.time_ns() // 1_000_000
    async with contextlib.AsyncExitStack() as stack:
        writers = []
        for program, _ in trials:
            client = await stack.enter_async_context(create_client(program, url))
            for topic in program.topics:
                await client.connection.engine.topics.create(topic, program.partitions)
            writers.append(Writer(program, client, now_ms, is_live=is_live))
        feed = feed_live if is_live else feed_replay
        await feed(writers, lambda: Fleet(start_process, random), random)
        waits = [
            wait_for_results(trial, Reader(writer.client, writer.start_ms))
            for trial, writer in zip(trials, writers, strict=True)
        ]
        return await asyncio.gather(*waits)


class Writer:
    """Writes the records of one program in their order."""

    def __init__(self, program: Program, client: RedBroker, now_ms: int, *, is_live: bool) -> None:
        self.client = client
        self._program = program
        self._is_live = is_live
        self.start_ms = now_ms - now_ms % START_STEP_MS
        if not is_live:
            self.start_ms -= TWO_CLOCKS_AGE_MS if program.has_two_clocks else REPLAY_AGE_MS
        records = program.list_all_records()
        # With `idle`, records that come after a fault would rightly be late.
        parts = [records] if program.has_idle else [list(part) for _, part in groupby(records, attrgetter("part"))]
        self.unwritten_parts = parts

    async def write_part(self) -> None:
        """Write the next part of the records, if one is left."""
        for record in self.unwritten_parts.pop(0) if self.unwritten_parts else ():
            await self._write(record)

    async def write_live(self) -> None:
        """Write each record when the clock shows its time. Those that close the last windows follow at once."""
        last_ms = max((record.ms for record in self._program.records), default=0)
        for record in self._program.list_all_records():
            due_ms = self.start_ms + min(record.ms, last_ms)
            await asyncio.sleep(max(0, due_ms / 1000 - time.time()))
            await self._write(record)

    async def _write(self, record: Record) -> None:
        time_ms = self.start_ms + record.ms
        if self._program.has_time_in_value(record.topic):
            value = json.dumps({"value": record.value, "ms": time_ms}).encode()
        else:
            value = None if record.value is None else b"%d" % record.value
        timestamp_ms = None if self._program.is_stamped_when_written(record.topic, is_live=self._is_live) else time_ms
        await self.client.send_bytes(record.topic, value, key=record.key.encode(), timestamp_ms=timestamp_ms)


async def feed_replay(writers: Sequence[Writer], start_fleet: Callable[[], Fleet], random: Random) -> None:
    """Write the first part before any process runs, and cause some faults after each part."""
    fleet = None
    while any(writer.unwritten_parts for writer in writers):
        writing = asyncio.gather(*(writer.write_part() for writer in writers))
        if fleet is None:
            await writing
            fleet = start_fleet()
        for _ in range(random.randint(1, 3)):
            await fleet.cause_fault()
        await writing


async def feed_live(writers: Sequence[Writer], start_fleet: Callable[[], Fleet], random: Random) -> None:
    """Write the records at their times, and cause a fault now and then."""
    fleet = start_fleet()
    writing = asyncio.gather(*(writer.write_live() for writer in writers))
    while not writing.done():
        await asyncio.wait([writing], timeout=random.uniform(0, LIVE_FAULT_GAP_S))
        await fleet.cause_fault()
    await writing


async def wait_for_results(trial: Trial, reader: Reader) -> Verdict:
    """Return the verdict once the app has no lag and is right twice in a row, or else after `PATIENCE_S`."""
    loop = asyncio.get_running_loop()
    deadline_s = loop.time() + PATIENCE_S
    was_right = False
    while True:
        await asyncio.sleep(CHECK_S)
        try:
            lag = await reader.count_lag()
            verdict = await judge(trial.program, reader, trial.warned_steps)
            if lag:
                verdict.wrong.append(f"{lag} records are not processed")
        except KafkaError as error:  # no process may have started yet
            verdict = Verdict(wrong=[str(error)], excused=[])
        is_right = not verdict.wrong
        if (is_right and was_right) or (not is_right and loop.time() > deadline_s):
            return verdict
        was_right = is_right
