"""Runs a program with the real SDK, scripts and worker, while an operator keeps reading the list of problems."""

import asyncio
import json
import time
from typing import Any

from redbroker import Admin, Consumer, Producer, RedBroker
from tests.simulation.failing.service import DEAD_LETTERS
from tests.simulation.limits.base_run import BaseRun, wait_until
from tests.simulation.limits.history import Fault
from tests.simulation.standstill.history import StandstillHistory
from tests.simulation.standstill.program import BEGIN_S, Program
from tests.simulation.standstill.service import TOPIC, Billing, encode_unreadable
from tests.simulation.world import URL

START_S = 10.0
RECOVERY_MAX_S = 600


class StandstillRun(BaseRun):
    """One run."""

    history: StandstillHistory

    def __init__(self, program: Program, seed: int) -> None:
        super().__init__(StandstillHistory(), seed)
        self._program = program

    def _declare(self, url: str, process: str) -> tuple[RedBroker, dict[str, Any]]:
        return Billing(url, process, self._program, self.history).app, {}

    async def _direct(self) -> None:
        program = self._program
        history = self.history
        if program.through_worker:
            await self._start_servers(routes=())
        await self._start_all()
        self._start_task(self._create_process("reader"), self._read_dead_letters())
        await asyncio.sleep(START_S)
        self._began_s = time.monotonic()
        history.mishap_began_s = self._began_s + BEGIN_S
        history.mishap_ended_s = history.mishap_began_s + program.mishap_s
        self._watch_list(since_s=history.mishap_began_s)
        await asyncio.gather(self._send_items(), self._cause_mishap())
        await self._wait_for_outcomes()
        await self._read_list_when_calm()

    async def _sleep_until(self, at_s: float) -> None:
        await asyncio.sleep(self._began_s + at_s - time.monotonic())

    async def _send_items(self) -> None:
        program = self._program
        sender = Billing(URL, "main", program, self.history)
        sends_unreadable = program.mishap == "skipped" and program.kind not in ("jobs", "stream")
        async with sender.app.sending(), Producer(URL) as producer:
            for number, item in enumerate(program.jobs):
                await self._sleep_until(item.at_s)
                if sends_unreadable and item.is_affected:
                    await producer.send(TOPIC, encode_unreadable(program, number), key=item.key.encode())
                    self.history.dropped_s[number] = time.monotonic()
                else:
                    await sender.send(number)
                self.history.sent_s[number] = time.monotonic()

    async def _read_dead_letters(self) -> None:
        async with Admin(URL) as admin:
            if DEAD_LETTERS not in await admin.list_topics():
                return
        settings = {"auto_offset_reset": "earliest", "isolation_level": "read_committed"}
        async with Consumer(DEAD_LETTERS, storage=URL, **settings) as consumer:
            async for record in consumer:
                value = json.loads(record.value)
                self.history.dropped_s.setdefault(value.get("arguments", value)["number"], time.monotonic())

    async def _wait_for_outcomes(self) -> None:
        history = self.history
        ends_at_once = self._program.mishap in ("requests fail", "skipped")
        for _ in range(RECOVERY_MAX_S):
            ended = {call.job for call in history.calls if call.outcome == "returned" or ends_at_once}
            if len(ended | history.dropped_s.keys()) == len(self._program.jobs):
                return
            await asyncio.sleep(1)
        history.errors.append("the work has not ended after the mishap")

    # --- processes -----------------------------------------------------------------------------------------------

    async def _cause_mishap(self) -> None:
        program = self._program
        await self._sleep_until(BEGIN_S)
        if program.mishap == "bad deploy":
            await self._deploy()
        elif program.mishap == "killed":
            while self._services:
                self._kill(self._services.pop().process)
        elif program.ends_processes:
            while self._services:
                await self._stop_oldest()
        for at_s in program.faults:
            await self._sleep_until(at_s)
            self.history.faults.append(Fault("deploy", "all", time.monotonic(), duration_s=0))
            await self._deploy()
        await self._sleep_until(BEGIN_S + program.mishap_s)
        if program.mishap == "bad deploy":
            await self._deploy()
        elif program.mishap in ("stopped", "killed"):
            await self._start_all()

    async def _start_all(self) -> None:
        for _ in range(self._program.processes):
            self._services.append(await self._start_service(self._program.through_worker))

    async def _deploy(self) -> None:
        for _ in range(self._program.processes):
            self._services.append(await self._start_service(self._program.through_worker))
            await self._stop_oldest()

    async def _stop_oldest(self) -> None:
        service = self._services.pop(0)
        service.is_stopping = True
        await wait_until(lambda: service.process.is_dead)
