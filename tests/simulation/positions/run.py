"""Runs a program with the real SDK, scripts and worker: its sender, its readers, and the steps of its operator."""

import asyncio
import json
import time
from typing import Any

from redbroker import Admin, Connection, Consumer, RedBroker, TopicPartition
from redbroker.admin.client import make_cluster
from redbroker.app.wiring.admin_extensions import ADMIN_EXTENSIONS
from tests.simulation.failing.service import DEAD_LETTERS, RESULTS
from tests.simulation.limits.base_run import BaseRun, wait_until
from tests.simulation.limits.history import Fault
from tests.simulation.positions.history import Deletion, ItemEvent, Look, PositionHistory, Seek
from tests.simulation.positions.program import Program, Step
from tests.simulation.positions.service import GROUP, TOPIC, Warehouse
from tests.simulation.positions.views import read_metrics, read_reports
from tests.simulation.world import URL
from tests.system.faults.list_checker import build_listing

CHUNK_MIN = 100
CHUNKS_MAX = 80
CHUNK_INTERVAL_S = 0.3
QUIET_S = 22.0
"""After so long without progress, the service has settled. It is longer than the last backoff of a retry."""
SETTLE_MAX_S = 900
TAKEOVER_S = 45.0
RETENTION_CHECK_MS = 1_000
RETENTION_S = 12.0
"""Within this time, retention has made its check, and has waited for the commit of a running group."""
WEEK_MS = 7 * 86_400_000


class PositionRun(BaseRun):
    """One run."""

    history: PositionHistory

    def __init__(self, program: Program, seed: int) -> None:
        super().__init__(PositionHistory(), seed)
        self._program = program
        self._partitions = program.partitions
        self._sent_count = 0
        self._sending: asyncio.Task[None] | None = None
        self._is_settled = False

    def _declare(self, url: str, process: str) -> tuple[RedBroker, dict[str, Any]]:
        return Warehouse(url, process, self._program, self.history, self._partitions).app, {}

    async def _direct(self) -> None:
        work = self._worker.run(retention_check_ms=RETENTION_CHECK_MS, metrics_age_ms=0)
        self._start_task(self._worker.process, work)
        await wait_until(lambda: self._worker.is_ready)
        self._sender = Warehouse(URL, "main", self._program, self.history, self._partitions)
        async with self._sender.app.sending(), Connection(URL) as connection, Admin(connection) as admin:
            self._admin = admin
            self._cluster = make_cluster(connection, ADMIN_EXTENSIONS)
            for step in self._program.faults:
                await self._take(step)
                self._is_settled = step.kind == "settle"
        await self._read_list_when_calm()

    async def _take(self, step: Step) -> None:
        match step.kind:
            case "send":
                await self._finish_sending()
                self._sending = asyncio.create_task(self._send_items(int(step.amount)))
            case "wait":
                await asyncio.sleep(step.amount)
            case "settle":
                await self._settle()
            case "look":
                await self._look()
            case "start":
                await self._start_all()
            case "stop":
                await self._stop(len(self._services))
            case "seek forward" | "seek backward":
                await self._seek(step)
            case "expire":
                await self._expire(step.amount)
            case "add partitions":
                self._partitions += int(step.amount)
                await self._admin.add_partitions(TOPIC, self._partitions, force=True)
                await asyncio.sleep(1)
            case "fix":
                self.history.fix_count += 1
            case _:
                await self._disturb(step)

    # --- traffic -------------------------------------------------------------------------------------------------

    async def _send_items(self, count: int) -> None:
        end = self._sent_count + count
        chunk = max(CHUNK_MIN, count // CHUNKS_MAX)
        for first in range(self._sent_count, end, chunk):
            await asyncio.gather(*map(self._sender.send, range(first, min(first + chunk, end))))
            await asyncio.sleep(CHUNK_INTERVAL_S)
        self._sent_count = end

    async def _finish_sending(self) -> None:
        if self._sending is not None:
            await self._sending

    async def _read_outputs(self) -> None:
        kinds_by_topic = {}
        if self._program.has_retry_topics:
            kinds_by_topic[DEAD_LETTERS] = "dead letter"
        if self._program.has_results:
            kinds_by_topic[RESULTS] = "result"
        if not kinds_by_topic:
            return
        settings = {"auto_offset_reset": "earliest", "isolation_level": "read_committed"}
        async with Consumer(*kinds_by_topic, storage=URL, **settings) as consumer:
            async for record in consumer:
                number = json.loads(record.value)["number"]
                self.history.events.append(ItemEvent(kinds_by_topic[record.topic], number, time.monotonic()))

    async def _settle(self) -> None:
        history = self.history
        await self._finish_sending()
        history.active_s = max(history.active_s, time.monotonic())
        async with asyncio.timeout(SETTLE_MAX_S):
            while time.monotonic() < history.active_s + QUIET_S:  # noqa: ASYNC110
                await asyncio.sleep(1)

    # --- the operator --------------------------------------------------------------------------------------------

    async def _look(self) -> None:
        look = Look(time.monotonic(), self._is_settled)
        await read_reports(self._cluster, look)
        read_metrics(await self._worker.scrape(), look)
        look.ended_s = time.monotonic()
        self.history.looks.append(look)
        self.history.listings.append(build_listing(look.began_s, look.problems))

    async def _seek(self, step: Step) -> None:
        """Move the group in each partition that has a commit. If retention has passed it, the log start counts."""
        commits = await self._admin.offsets(GROUP)
        description = await self._admin.describe_topic(TOPIC)
        for state in description.partitions:
            partition = TopicPartition(TOPIC, state.partition)
            if partition not in commits:
                continue
            committed = max(commits[partition].offset, state.start)
            if step.kind == "seek forward":
                distance = max(1, round(step.amount * (state.end - committed)))
                target = min(committed + distance, state.end)
            else:
                target = committed - round(step.amount * (committed - state.start))
            await self._admin.seek(GROUP, {partition: target})
            self.history.events.append(Seek(state.partition, committed, target, time.monotonic()))

    async def _expire(self, share: float) -> None:
        """Shorten the retention until it has deleted something."""
        began_s = time.monotonic()
        earlier_starts = await self._load_starts()
        newest_expired = self.history.sent[int(share * self._sent_count)]
        age_s = began_s - newest_expired.began_s
        await self._admin.alter_configs(TOPIC, {"retention.ms": round(age_s * 1000)})
        while time.monotonic() < began_s + RETENTION_S and await self._load_starts() == earlier_starts:  # noqa: ASYNC110
            await asyncio.sleep(0.5)
        await self._admin.alter_configs(TOPIC, {"retention.ms": WEEK_MS})
        await asyncio.sleep(RETENTION_S)
        self.history.events.append(Deletion(await self._load_starts(), began_s, time.monotonic()))

    async def _load_starts(self) -> dict[int, int]:
        description = await self._admin.describe_topic(TOPIC)
        return {state.partition: state.start for state in description.partitions}

    # --- processes -----------------------------------------------------------------------------------------------

    async def _start_all(self) -> None:
        await self._finish_sending()
        is_first = not self.history.first_start_s
        if is_first:
            self.history.first_start_s = time.monotonic()
        for _ in range(self._program.processes):
            await self._add_service()
        if is_first:
            self._start_task(self._create_process("reader"), self._read_outputs())

    async def _add_service(self) -> None:
        self._services.append(await self._start_service(self._program.through_worker))

    async def _stop(self, count: int) -> None:
        stopping = self._services[:count]
        del self._services[:count]
        for service in stopping:
            service.is_stopping = True
        await wait_until(lambda: all(service.process.is_dead for service in stopping))

    async def _disturb(self, step: Step) -> None:
        process = self._services[0].process
        fault = Fault(step.kind, process.name, time.monotonic(), step.amount)
        self.history.faults.append(fault)
        match step.kind:
            case "join":
                await self._add_service()
            case "restart":
                await self._stop(1)
                await self._add_service()
            case "kill":
                process.after(int(step.amount), lambda: self._kill(process))
                await wait_until(lambda: process.is_dead)
                fault.began_s = time.monotonic()
                del self._services[0]
                await self._add_service()
                self.history.active_s = time.monotonic() + TAKEOVER_S
            case "cut":
                await self._cut_off(process, step.amount)
            case "redis":
                await self._stop_redis(step.amount)
        fault.ended_s = time.monotonic()
