"""Runs a program with the real SDK, worker and scripts: its senders, its operator and its faults."""

import asyncio
import contextlib
import json
import math
import pickle
import time
from collections.abc import Iterator
from dataclasses import replace
from typing import Any

from redbroker import Connection, RedBroker
from redbroker.admin.dead_letters.resending import Selection, resend
from redbroker.admin.over_redis import OverRedis
from redbroker.app.wiring.admin_extensions import ADMIN_EXTENSIONS
from redbroker.base.errors import KafkaError
from redbroker.base.resent_header import is_resent
from redbroker.cli.dlq_shared import open_sender
from redbroker.features.jobs.admin import queue_catalog
from tests.simulation.limits.base_run import BaseRun, wait_until
from tests.simulation.limits.worker import WORKER_URL
from tests.simulation.processes import Process
from tests.simulation.sets.history import SetHistory, Span
from tests.simulation.sets.program import QUEUES, DrawnJob, DrawnSet, Program
from tests.simulation.sets.service import Scanner
from tests.simulation.world import URL
from tests.support.reading import reader
from tests.system.faults.queue_clients import OnPurpose

QUIET_S_MAX = 100
"""A run ends if no job has begun for so long. A lock lasts a minute, and a set may take as long to miss a member."""
MONTH_S = 31 * 86_400
KEEP_S = 86_400


class SetRun(BaseRun):
    """One run. When all work has ended, the dead letters are redriven, and then a month passes."""

    history: SetHistory

    def __init__(self, program: Program, seed: int) -> None:
        super().__init__(SetHistory(), seed)
        self._program = program

    def _declare(self, url: str, process: str) -> tuple[RedBroker, dict[str, Any]]:
        scanner = self._build_scanner(url, process)
        return scanner.app, scanner.functions

    def _build_scanner(self, url: str, process: str) -> Scanner:
        return Scanner(url, process, self._program, self.history)

    async def _direct(self) -> None:
        program = self._program
        await self._start_servers(program.through_worker)
        self._scanner = self._build_scanner(WORKER_URL if program.through_worker[0] else URL, "main")
        self._app = self._scanner.app
        async with self._app.sending(), Connection(URL) as self._connection:
            self._cluster = OverRedis(self._connection.engine, ADMIN_EXTENSIONS)
            await asyncio.gather(
                *map(self._use_set, program.sets),
                *map(self._use_job, program.jobs),
                self._operate(),
                self._cause_faults(),
            )
            await self._wait_for_end()
            await self._note_states()
            await self._redrive()
            await self._wait_for_end()
            await self._note_sets_and_records()
            self.history.ended_s = time.monotonic()
            if await self._cluster.find_topic("documents.dlq"):  # its open dead letters would keep their sets
                await self._connection.engine.topics.delete("documents.dlq")
        await self._note_leftovers()

    # --- faults --------------------------------------------------------------------------------------------------

    async def _cause_faults(self) -> None:
        for fault in self._program.faults:
            await asyncio.sleep(fault.after_s)
            index = 0
            with contextlib.suppress(TimeoutError):
                index = await self._wait_for_script(fault.scripts)
            await self._cause(replace(fault, process=index))

    async def _wait_for_script(self, scripts: tuple[str, ...]) -> int:
        """Return the index of the next service for which one of these scripts may have run. Raises TimeoutError."""
        indexes = asyncio.Queue[int]()

        def note_script(process: Process, script: bytes) -> None:
            for index, service in enumerate(self._services):
                caller = self._worker.process if service.through_worker else service.process
                if process is caller and script.decode() in scripts:
                    indexes.put_nowait(index)

        self.network.on_script = note_script
        async with asyncio.timeout(5):
            return await indexes.get()

    @contextlib.contextmanager
    def _tolerate_restart(self) -> Iterator[None]:
        """Suppress a KafkaError if Redis was down during the block, or just before it."""
        began_s = time.monotonic()
        try:
            yield
        except KafkaError:
            if not any(fault.kind == "restart" and began_s < fault.ended_s + 3 for fault in self.history.faults):
                raise

    # --- users ---------------------------------------------------------------------------------------------------

    async def _use_set(self, drawn_set: DrawnSet) -> None:
        seen = self.history.sets[drawn_set.number]
        await asyncio.sleep(drawn_set.open_s)
        if drawn_set.creator == "job":
            await self._scanner.functions["split"].send(drawn_set.number)
        else:
            process = self._create_process(f"creator-{drawn_set.number}")
            self._start_task(process, self._create(drawn_set, process))
            await wait_until(lambda: process.is_dead)
        if drawn_set.cancel_after_s is not None:
            with contextlib.suppress(TimeoutError):
                await wait_until(lambda: drawn_set.creator != "job" or seen.closing.ended_s < math.inf)
            if seen.ids:
                await self._cancel(self._app.job_set(seen.ids[-1]), seen.cancel, drawn_set.cancel_after_s)

    async def _create(self, drawn_set: DrawnSet, process: Process) -> None:
        scanner = self._build_scanner(WORKER_URL if drawn_set.creator == "kafka" else URL, process.name)
        with self._tolerate_restart(), contextlib.suppress(OnPurpose):
            async with scanner.app.sending():
                if drawn_set.mishap == "killed":
                    process.after(drawn_set.callbacks, lambda: process.is_dead or self._kill(process))
                await scanner.create(drawn_set, drawn_set.mishap)
        self._kill(process)

    async def _use_job(self, job: DrawnJob) -> None:
        job_ids = self.history.job_ids
        if job.set is None:
            await asyncio.sleep(job.send_s)
            await self._scanner.send(job)
        if job.cancel_after_s is not None and (job.has_result or job.set is not None):
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(wait_until(lambda: job.number in job_ids), 30)
            if job_id := job_ids.get(job.number):
                await self._cancel(self._app.job(job_id), self.history.cancels[job.number], job.cancel_after_s)

    async def _cancel(self, job_or_set: Any, span: Span, after_s: float) -> None:
        await asyncio.sleep(after_s)
        span.began_s = time.monotonic()
        with self._tolerate_restart():
            if await job_or_set.cancel():
                span.ended_s = time.monotonic()

    async def _operate(self) -> None:
        for after_s, command in self._program.commands:
            await asyncio.sleep(after_s)
            with self._tolerate_restart():
                if command == "empty":
                    self.history.emptied_s.append(time.monotonic())
                    await self._cluster.change_queue("pages", "empty")
                else:
                    await self._redrive()

    async def _redrive(self) -> None:
        for topic in ("pages.dlq", "documents.dlq"):
            if await self._cluster.find_topic(topic):
                async with open_sender(self._connection.settings, topic) as sender:
                    await resend(sender, Selection())

    # --- the end -------------------------------------------------------------------------------------------------

    async def _wait_for_end(self) -> None:
        """Wait until no set runs and the queues are empty, or until nothing happens any more."""
        began_s = time.monotonic()
        while time.monotonic() < max([began_s] + [call.began_s for call in self.history.calls]) + QUIET_S_MAX:
            await asyncio.sleep(4)
            if not await self._is_busy():
                return
        self.history.is_stuck = True

    async def _is_busy(self) -> bool:
        for seen in self.history.sets.values():
            for set_id in seen.ids:
                status = await self._app.job_set(set_id).status()
                if status and status.state == "running":
                    return True
        rows = await self._cluster.load_report(queue_catalog.ALL_QUEUES)
        return any(row["waiting"] or row["running"] or row["retrying"] or row["delayed"] for row in rows)

    async def _note_states(self) -> None:
        for job in self._program.jobs:
            if job.has_result:
                status = await self._app.job(self.history.job_ids[job.number]).status()
                self.history.states[job.number] = status.state

    async def _note_sets_and_records(self) -> None:
        history = self.history
        for seen in history.sets.values():
            for job_set in map(self._app.job_set, seen.ids):
                status = await job_set.status()
                if status and status.state != "open":
                    seen.statuses.append(status)
                    seen.listed.append(Span())  # after all else
                    seen.listings.append([member async for member in job_set.members()])
        for function, number in await self._read_jobs("documents"):
            if function == "finish":
                history.sets[number].final_records += 1
        for topic in ("pages.dlq", "documents.dlq"):
            for function, number in await self._read_jobs(topic):
                if function in QUEUES:
                    history.dead_letters[number] += 1

    async def _read_jobs(self, topic: str) -> list[tuple[str, int]]:
        """Return the function and the argument of each record of a topic, without the redriven ones."""
        if await self._cluster.find_topic(topic) is None:
            return []
        calls = []
        async with reader(self._connection, topic) as consumer:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(0.5):
                    async for record in consumer:
                        if not is_resent(record.headers):
                            calls.append(json.loads(record.value))  # noqa: PERF401  the timeout ends the loop
        return [(call["function"], call["arguments"]["number"]) for call in calls]

    async def _note_leftovers(self) -> None:
        """Start a service a month later. Then search all of Redis, except the logs, for the ids of sets and jobs."""
        await self._stop_services()
        self._kill(self._worker.process)
        self._machine.now_s += MONTH_S
        await self._start_service(through_worker=False)
        await asyncio.sleep(5)  # it releases the sets whose final jobs have not succeeded
        await self._stop_services()
        self._machine.now_s += KEEP_S
        await self._start_service(through_worker=False)
        for _ in range(10):
            await asyncio.sleep(2.3)
            self.history.leftovers = self._find_leftovers()
            if not self.history.leftovers:
                return
            self._machine.now_s += 300  # the unique keys of finished jobs are deleted every five minutes

    async def _stop_services(self) -> None:
        for service in self._services:
            service.is_stopping = True
        await wait_until(lambda: all(service.process.is_dead for service in self._services))

    def _find_leftovers(self) -> list[str]:
        ids = list(self.history.job_ids.values())
        for seen in self.history.sets.values():
            ids += [set_id.rpartition(":")[2] for set_id in seen.ids]
        leftovers = []
        for key in self._redis.command("KEYS", "*"):
            if self._redis.command("TYPE", key) != b"stream":
                content = key + pickle.dumps(self._redis._database._dict[key])
                if any(id.encode() in content for id in ids):
                    leftovers.append(key.decode())
        return leftovers
