"""Sends drawn jobs to two or three services, while an operator deploys or repairs.

Commands run their own event loop, so the operator calls the functions behind `redbroker queue`.
"""

import asyncio
import contextlib
import itertools
import random
import time
from collections.abc import Iterator
from typing import Any

import sqlalchemy as sa

from redbroker import Consumer, Job, TopicPartition
from redbroker.admin.dead_letters.resending import Selection, resend
from redbroker.admin.dead_letters.senders import RedisSender
from redbroker.admin.over_redis import OverRedis
from redbroker.app.wiring.admin_extensions import ADMIN_EXTENSIONS
from redbroker.base.errors import UsageError
from redbroker.features.jobs.admin import queues
from tests.support.outbox_service import column
from tests.support.waiting import until
from tests.system.job_options.choices import OPTIONS
from tests.system.job_options.history import Action, History, Send
from tests.system.job_options.service import QUEUE, Service, Task

JOB_COUNT = 14
FIXED_S = 6
"""Bugs and outages end at this time."""
EVERY_S = 1
SCHEDULE_KEY = "scheduled"


class Program:
    """One run with some of the `OPTIONS`, and one of the `EVENTS`."""

    def __init__(self, url: str, database: sa.Engine, names: list[str], event: str, seed: int, slack_s: float) -> None:
        self._url = url
        self._database = database
        self._names = names
        self._event = event
        self._rng = random.Random(f"{names} {event} {seed}")
        self._history = History(names, slack_s, zero_s=time.time())
        self._time_scale = 0.02 if "burst" in names else 1  # quick jobs are fetched ahead
        self._numbers = itertools.count(1)
        self._services: list[Service] = []
        self._web = Service(url, self._history, 0)
        self._outbox = self._web.app.outbox(database) if "outbox" in names else None
        self._dlq = self._web.defaults["work"].get("dlq", f"{QUEUE}.dlq")

    async def run(self) -> History:
        async with self._web.app.sending():
            self._cluster = OverRedis(self._web.app.connection.engine, ADMIN_EXTENSIONS)
            try:
                for _ in range(2):
                    await self._start_service(has_limits=self._event != "add_limits")
                if self._outbox:
                    await until(lambda: column(self._database, "SELECT id FROM redbroker_relay WHERE id = 'relay'"))
                async with asyncio.TaskGroup() as tasks:
                    tasks.create_task(self._send_jobs())
                    tasks.create_task(self._run_schedule())
                    tasks.create_task(self._operate())
                await self._wait_until_empty()
            finally:
                while self._services:
                    await self._stop_oldest_service()
            await self._note_endings()
        return self._history

    # --- the sender ---------------------------------------------------------------------------------------------------

    def _draw_name(self, *names: str, otherwise: str) -> str:
        """Mostly return one of these names that the program has. Some jobs lack each option."""
        chosen = [name for name in names if name in self._names]
        return self._rng.choice([*chosen, *chosen, *chosen, otherwise])

    def _draw_job(self, function: str, *, without: tuple[str, ...] = ()) -> tuple[dict[str, Any], Task]:
        rng = self._rng
        options: dict[str, Any] = {"key": rng.choice("aabc")}
        for name in self._names:
            if rng.random() < 0.7:
                options |= OPTIONS[name].get("send", {})
        if "unique_until" in options:
            options["unique"] = f"{function}:{options['unique_until']}:{rng.choice('xy')}"
        if "priority" in self._names:
            options["priority"] = rng.choice(["high", "normal", "normal", "low"])
        options = {name: value for name, value in options.items() if name not in without}
        troubles = ["none"] * 4
        if {"retry", "on_failure", "dlq"} & set(self._names):
            troubles += ["fails once", "bug"]
        if self._event in ("redrive", "run"):
            troubles += ["bug"] * 4
        if "timeout_s" in self._web.defaults[function] | options:
            troubles += ["hangs"]
        if "outage_on" in self._names and function == "work":
            troubles += ["outage"] * 8
        sub_job = self._draw_name("awaits_result", "polls_status", otherwise="none")
        run_s = rng.choice([0.01, 0.3, 1.2]) * self._time_scale
        return options, Task(run_s, rng.choice(troubles), self._history.zero_s + FIXED_S, sub_job)

    def _note_send(self, id: str, route: str, function: str, options: Any, began_s: float, **fields: Any) -> None:
        options = self._web.defaults[function] | options
        self._history.sends.append(Send(id, route, function, options, began_s, self._history.now_s(), **fields))

    async def _send_jobs(self) -> None:
        routes = {"send": self._send, "outbox": self._add_to_outbox, "member": self._open_set, "final": self._open_set}
        count = JOB_COUNT // 2 if {"member", "final"} & set(self._names) else JOB_COUNT
        if "burst" in self._names:
            count *= 3
        for _ in range(count):
            await routes[self._draw_name("outbox", "member", "final", otherwise="send")]()
            await asyncio.sleep(self._rng.choice([0, 0, 3, 13]) / count * self._time_scale)

    async def _send(self) -> None:
        options, task = self._draw_job("work")
        began_s = self._history.now_s()
        sent = await self._web.functions["work"].options(**options).send(task)
        self._note_send(sent.id, "send", "work", options, began_s, is_new=sent.is_new)

    async def _add_to_outbox(self) -> None:
        options, task = self._draw_job("work")
        began_s = self._history.now_s()
        with self._database.begin() as db:
            job_id = self._outbox.add(db, self._web.functions["work"].options(**options), task)
        self._note_send(job_id, "outbox", "work", options, began_s, is_new=None if "unique" in options else True)

    async def _open_set(self) -> None:
        final = "work" if "final" in self._names else "assist"
        member = "work" if "member" in self._names else "assist"
        final_options, task = self._draw_job(final, without=("delay", "unique_until"))
        if "unique" in final_options:
            final_options["unique"] = f"set:{final_options.get('priority')}"
        began_s = self._history.now_s()
        members = {}
        async with self._web.functions[final].options(**final_options).open_set(task) as job_set:
            for _ in range(2 if job_set.is_new else 0):
                options, task = self._draw_job(member, without=("unique", "unique_until"))
                member_id = await job_set.add(self._web.functions[member].options(**options), task)
                members[member_id] = options
        for member_id, options in members.items():
            self._note_send(member_id, "member", member, options, began_s)
        fields = {"is_new": job_set.is_new, "member_ids": list(members)}
        self._note_send(job_set.final.id, "final", final, final_options, began_s, **fields)

    async def _run_schedule(self) -> None:
        if not {"schedule", "skip_if_busy"} & set(self._names):
            return
        options, task = self._draw_job("work", without=("delay", "unique", "unique_until"))
        options |= {"key": SCHEDULE_KEY, "result": False, "skip_if_busy": "skip_if_busy" in self._names}
        self._schedule_options = self._web.defaults["work"] | options
        await self._web.functions["work"].options(every=EVERY_S, unique="schedule", **options).send(task)
        with self._note_action("schedule"):
            await asyncio.sleep(4.5)
            await queues.cancel_job(self._cluster, QUEUE, "schedule")

    # --- the operator -------------------------------------------------------------------------------------------------

    @contextlib.contextmanager
    def _note_action(self, kind: str, target: str | int | None = None) -> Iterator[None]:
        start_s = self._history.now_s()
        yield
        self._history.actions.append(Action(kind, target, start_s, self._history.now_s()))

    async def _start_service(self, *, has_limits: bool = True) -> None:
        service = Service(self._url, self._history, next(self._numbers), has_limits=has_limits)
        if self._outbox:
            service.app.outbox(self._database, poll="250ms")
        await service.app.__aenter__()
        self._services.append(service)

    async def _stop_oldest_service(self) -> None:
        service = self._services.pop(0)
        with self._note_action("stop", service.number):
            await service.app.__aexit__(None, None, None)

    async def _operate(self) -> None:
        await asyncio.sleep(self._rng.uniform(0.2, 2) * self._time_scale)
        match self._event:
            case "deploy" | "add_limits" | "remove_limits":
                for _ in range(2):
                    await self._start_service(has_limits=self._event != "remove_limits")
                    await self._stop_oldest_service()
                    await asyncio.sleep(self._rng.random() * self._time_scale)
            case "downtime":
                with self._note_action("downtime"):
                    await asyncio.gather(self._stop_oldest_service(), self._stop_oldest_service())
                    await asyncio.sleep(3)
                    await self._start_service()
                await self._start_service()
            case "pause":
                await queues.pause_queue(self._cluster, QUEUE)
                with self._note_action("pause"):
                    await asyncio.sleep(3)
                await queues.resume_queue(self._cluster, QUEUE)
            case "cancel" | "run":
                for _ in range(6):
                    await self._change_recent_job()
                    await asyncio.sleep(self._rng.random() * self._time_scale)
            case "redrive":
                await asyncio.sleep(2)
                await self._redrive()
                await self._wait_until_empty()
                await self._redrive()

    async def _change_recent_job(self) -> None:
        jobs = [job for job in self._history.list_jobs() if job.route != "sub-job"]
        if not jobs:
            return
        job = self._rng.choice(jobs[-6:])
        change = queues.cancel_job if self._event == "cancel" else queues.run_job
        with contextlib.suppress(UsageError), self._note_action(self._event, job.id):  # it may run, or have ended
            await change(self._cluster, QUEUE, job.id)

    async def _redrive(self) -> None:
        topic = await self._cluster.find_topic(self._dlq)
        with self._note_action("redrive"):
            await resend(RedisSender(self._web.app.connection, ADMIN_EXTENSIONS, topic), Selection())

    # --- the end ------------------------------------------------------------------------------------------------------

    async def _wait_until_empty(self) -> None:
        """Wait until the queue is empty twice in a row, because a job can be on its way from a set or the outbox."""
        was_empty = False
        for _ in range(90):
            await asyncio.sleep(1)
            queue = await queues.queue_snapshot(self._cluster, QUEUE, sets="first")
            count = sum(queue[state] for state in ("waiting", "running", "retrying", "delayed"))
            count += sum(job_set["state"] != "finished" for job_set in queue.get("sets", ()))
            count += len(column(self._database, "SELECT id FROM redbroker_outbox"))
            self._history.unfinished_count = count
            if was_empty and not count:
                return
            was_empty = not count

    async def _note_endings(self) -> None:
        history = self._history
        for job in history.list_jobs():
            if job.options.get("result") or job.route in ("member", "final"):
                status = await self._web.app.job(job.id).status()
                history.states[job.id] = status and status.state
        for send in history.sends:  # a duplicate of a redriven job has that job's new id
            send.id = history.first_ids.get(send.id, send.id)
        scheduled = {run.id: run.due_s for run in reversed(history.runs) if run.key == SCHEDULE_KEY}
        for job_id, due_s in scheduled.items():
            history.sends.append(Send(job_id, "schedule", "work", self._schedule_options, due_s, due_s))
        topic = await self._cluster.find_topic(self._dlq)
        async with Consumer(storage=self._web.app.connection, auto_offset_reset="earliest") as consumer:
            consumer.assign([TopicPartition(self._dlq, number) for number in range(topic.partitions)])
            while records := await consumer.getmany(timeout_ms=500):
                history.dead_ids += [history.note_id(Job(record, attempt=1)) for record in records]
