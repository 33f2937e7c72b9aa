"""The actions of an app with a `kafka://` URL."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

from redbroker import Job, RedBroker, Retry
from redbroker.base.errors import KafkaError
from redbroker.features.jobs.app.job_results import JobError
from redbroker.features.jobs.app.queue import Queue
from tests.system.permissions.actions import (
    Action,
    Outcome,
    get_topics,
    to_cancel,
    to_read,
    to_run,
    to_start,
    to_write,
)
from tests.system.permissions.grants import Grants, on_group, on_topics
from tests.system.permissions.stage import ADDRESS, Stage

RUN_S = 3
"""For so long, a service runs jobs."""
Use = Callable[[RedBroker, Queue[str], dict[str, str]], Awaitable[Any]]


def declare_queue(name: str, **options: Any) -> tuple[RedBroker, Queue[str]]:
    app = RedBroker(f"kafka://{ADDRESS}", storage_start_ms=2_000)
    return app, app.queue(name, value=str, priorities=len(get_topics(name)) > 1, **options)


def call_sdk(name: str, queue_name: str, needed: Grants, use: Use, *, changes: bool = True) -> Action:
    """Return the action of an app that runs no jobs. It has succeeded if `use` returns a true value."""

    async def perform(stage: Stage) -> Outcome:
        app, queue = declare_queue(queue_name)
        try:
            async with app.sending():
                result = await use(app, queue, stage.ids)
        except (KafkaError, JobError) as error:  # a job that the user may not see seems not to exist
            return Outcome(False, str(error))
        return Outcome(bool(result), repr(result))

    return Action(
        name=f"sdk {name}",
        queue=queue_name,
        needed=to_start(queue_name) | needed,
        perform=lambda stage: stage.run(perform(stage)),
        is_whole=False,
        changes=changes,
    )


def send(name: str, needed: Grants, **options: Any) -> Action:
    return call_sdk(name, "a.jobs", needed, lambda app, queue, ids: queue.send("new", **options))


def run_service(name: str, queue_name: str, needed: Grants, **options: Any) -> Action:
    """Return the action of a service. It has succeeded if it has finished a job, and has not failed."""

    async def perform() -> Outcome:
        app, queue = declare_queue(queue_name, retry=Retry(attempts=1), **options)
        values = []

        @queue.worker
        async def work(value: str, job: Job) -> str:
            values.append(value)
            job.report_progress("half")
            if ".high" in value:
                raise ValueError("no")
            return "done"

        try:
            async with app:
                await asyncio.sleep(RUN_S)
                [health] = app.health()["queues"]
        except KafkaError as error:
            return Outcome(False, f"{values} {error}")
        return Outcome(health["handled"] > 0, f"{values} {health}")

    needed |= to_start(queue_name) | to_run(queue_name)
    return Action(f"service {name}", queue_name, needed, lambda stage: stage.run(perform()), is_whole=False)


def list_sdk_actions() -> list[Action]:
    name = "a.jobs"
    first_start = on_topics("create write", "a.new") | on_topics("create", "a.new.dlq")
    first_start |= on_group("alter_configs", "a.new")
    other_keep = on_group("alter_configs", name) | on_topics("alter_configs", *get_topics(name))
    adoption = on_topics("create", "a.orders.dlq") | on_group("alter_configs", "a.orders")
    return [
        call_sdk("first start", "a.new", first_start, lambda app, queue, ids: queue.send("new")),
        send("send", to_write(name)),
        send("send high", to_write(name), priority="high"),
        send("send delayed", to_write(name), delay="1h"),
        send("send unique", to_write(name), unique="new"),
        send("send with result", to_write(name), result=True),
        send("send all at once", to_write(name), result=True, unique="new", delay="1h", priority="low"),
        send("schedule", to_write(name) | to_cancel(name), every="1h", unique="new"),
        send("replace schedule", to_write(name) | to_cancel(name), every="1h", unique="yearly", priority="low"),
        call_sdk("status", name, to_read(name), lambda app, _, ids: app.job(ids["retrying"]).status(), changes=False),
        call_sdk("result", name, to_read(name), lambda app, _, ids: app.job(ids["finished"]).result(2), changes=False),
        call_sdk("cancel waiting", name, to_cancel(name), lambda app, _, ids: app.job(ids["waiting"]).cancel()),
        call_sdk("cancel delayed", name, to_cancel(name), lambda app, _, ids: app.job(ids["delayed"]).cancel()),
        call_sdk("cancel unique", name, to_cancel(name), lambda _, queue, ids: queue.cancel("low")),
        call_sdk("cancel schedule", name, to_cancel(name), lambda _, queue, ids: queue.cancel("yearly")),
        call_sdk(
            "cancel of another team",
            "b.jobs",
            to_cancel(name),
            lambda app, _, ids: app.job(ids["delayed"]).cancel(),
        )._replace(queue=name),
        run_service("as before", name, frozenset()),
        run_service("with limits", name, frozenset(), rate="2/s", max_running=2),
        run_service("with another keep", name, other_keep, keep="1s"),
        run_service("on an ordinary topic", "a.orders", adoption, keep="1s"),
    ]
