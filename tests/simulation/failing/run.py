"""Runs a program with the real SDK and scripts: its sender, its readers, its restarts and its crashes."""

import asyncio
import contextlib
import itertools
import json
import time
from typing import Any

from redbroker import Admin, Consumer, KafkaError, RedBroker
from tests.simulation.failing.checker import BACKOFF_MAX_S
from tests.simulation.failing.history import FailingHistory
from tests.simulation.failing.program import BEGIN_S, Disturbance, Program
from tests.simulation.failing.service import DEAD_LETTERS, INVOICES, OWN_DEAD_LETTERS, RESULTS, Webhooks
from tests.simulation.limits.base_run import BaseRun, wait_until
from tests.simulation.limits.history import Fault
from tests.simulation.processes import Process
from tests.simulation.world import URL
from tests.system.faults.list_checker import STANDSTILL_S

QUIET_S = 10
LOOK_INTERVAL_S = 2


class FailingRun(BaseRun):
    """One run. At its end, a new process takes over, which must find nothing to do."""

    history: FailingHistory

    def __init__(self, program: Program, seed: int) -> None:
        super().__init__(FailingHistory(), seed)
        self._program = program

    def _declare(self, url: str, process: str) -> tuple[RedBroker, dict[str, Any]]:
        return Webhooks(url, process, self._program, self.history).app, {}

    async def _direct(self) -> None:
        history = self.history
        sender = Webhooks(URL, "main", self._program, history)
        for _ in range(self._program.processes):
            await self._add_service()
        self._start_readers()
        await asyncio.sleep(QUIET_S)
        async with sender.app.sending():
            self._began_s = time.monotonic()
            history.failure_began_s = self._began_s + BEGIN_S
            history.failure_ended_s = history.failure_began_s + self._program.failure_s
            self._watch_list(since_s=history.failure_began_s + STANDSTILL_S)
            await asyncio.gather(self._send_items(sender), self._cause_disturbances())
        await self._wait_for_outcomes()
        while self._services:
            await self._stop_oldest_service()
        await self._add_service()
        await self._read_list_when_calm()

    async def _sleep_until(self, at_s: float) -> None:
        await asyncio.sleep(self._began_s + at_s - time.monotonic())

    async def _send_items(self, sender: Webhooks) -> None:
        items = self._program.jobs
        for at_s, numbers in itertools.groupby(range(len(items)), key=lambda number: items[number].at_s):
            await self._sleep_until(at_s)
            await asyncio.gather(*map(sender.send, numbers))

    def _start_readers(self) -> None:
        program = self._program
        history = self.history
        reader = self._create_process("reader")
        letters_topic = DEAD_LETTERS if program.has("dlq", "jobs") else OWN_DEAD_LETTERS
        self._start_task(reader, self._read_output(letters_topic, history.dead_letters_s))
        if program.has_results:
            self._start_task(reader, self._read_output(RESULTS, history.results_s))
        if program.sends:
            self._start_task(reader, self._read_output(INVOICES, history.invoices_s))

    async def _read_output(self, topic: str, times_s: dict[int, list[float]]) -> None:
        await wait_for_topic(topic)
        settings = {"auto_offset_reset": "earliest", "isolation_level": "read_committed"}
        async with Consumer(topic, storage=URL, **settings) as consumer:
            async for record in consumer:
                value = json.loads(record.value)
                number = value.get("arguments", value)["number"]
                times_s[number].append(time.monotonic())
                self.history.numbers_by_topic[topic].append(number)

    async def _wait_for_outcomes(self) -> None:
        for _ in range(2 * BACKOFF_MAX_S // QUIET_S):
            succeeded = {call.number for call in self.history.calls if not call.has_failed}
            ended = succeeded | self.history.dead_letters_s.keys()
            await asyncio.sleep(QUIET_S)
            if len(ended) == len(self._program.jobs):
                return

    # --- restarts and crashes ------------------------------------------------------------------------------------

    async def _add_service(self) -> None:
        self._services.append(await self._start_service(through_worker=False))

    async def _stop_oldest_service(self) -> None:
        service = self._services.pop(0)
        service.is_stopping = True
        await wait_until(lambda: service.process.is_dead)

    async def _cause_disturbances(self) -> None:
        for disturbance in self._program.faults:
            await self._sleep_until(disturbance.at_s)
            process = self._services[0].process
            fault = Fault(disturbance.kind, process.name, time.monotonic(), disturbance.duration_s)
            self.history.faults.append(fault)
            await self._disturb(disturbance, process)
            fault.ended_s = time.monotonic()

    async def _disturb(self, disturbance: Disturbance, process: Process) -> None:
        match disturbance.kind:
            case "join":
                await self._add_service()
            case "restart":
                await self._stop_oldest_service()
                await asyncio.sleep(disturbance.duration_s)
                await self._add_service()
            case "kill":
                self._kill(self._services.pop(0).process)
                await asyncio.sleep(disturbance.duration_s)
                await self._add_service()
            case "cut":
                await self._cut_off(process, disturbance.duration_s)
            case "outage":
                self.history.has_outage = True
                await asyncio.sleep(disturbance.duration_s)
                self.history.has_outage = False
            case "redis":
                await self._stop_redis(disturbance.duration_s)


async def wait_for_topic(topic: str) -> None:
    """Wait until a topic exists. That of a group's own dead letters is created when it is first needed."""
    async with Admin(URL) as admin:
        while True:
            with contextlib.suppress(KafkaError):  # Redis is away
                if topic in await admin.list_topics():
                    return
            await asyncio.sleep(LOOK_INTERVAL_S)
