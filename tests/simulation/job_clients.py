"""Clients of job functions: a sender with delays, `unique`, results and cancellations, processes that run the jobs,
and an operator.

`job_checker.py` compares what they write down.
"""

import asyncio
import contextlib
import itertools
import random
from collections.abc import Iterator
from typing import Any

import orjson

from redbroker import Connection, Job, JobError, RedBroker, Retry
from redbroker.admin.over_redis import OverRedis
from redbroker.app.wiring.admin_extensions import ADMIN_EXTENSIONS
from redbroker.base.errors import KafkaError
from redbroker.features.jobs.admin import queues
from redbroker.features.jobs.storage.listing import STATES, list_jobs
from tests.simulation.job_checker import PARKED_S
from tests.support.apps import instance_of
from tests.system.faults.history import History
from tests.system.faults.place import ATTEMPTS, LOCK_S, Place
from tests.system.faults.queue_clients import OnPurpose, is_poison

FUNCTIONS = "functions"
TICK_S = 2
KEYS = 3
RESULT_S = 30.0
OPERATE_S = 1.0


def declared(storage: str, history: History) -> tuple[RedBroker, Any]:
    """The app, and the function of its jobs."""
    app = RedBroker(storage, replicas=1)
    queue = app.queue(FUNCTIONS, lock=LOCK_S, retry=Retry(attempts=ATTEMPTS, backoff_s=0.2), partitions=2)

    @queue.function(result=True)
    async def shout(job: Job, value: str) -> str:
        history.add("run", "invoke", id=job.id, value=value, attempt=job.attempt)
        await asyncio.sleep(random.uniform(0, random.choice([0.1, 0.1, 1, 2 * LOCK_S])))
        if is_poison(value) or random.random() < 0.15:
            raise OnPurpose
        history.add("run", "ok", id=job.id, value=value)
        return value.upper()

    @queue.function(every=f"{TICK_S}s", skip_if_busy=False)
    async def tick(job: Job) -> None:
        history.add("tick", "ok", id=job.id, time_ms=job.record.timestamp_ms)

    return app, shout


async def function_runs(place: Place) -> None:
    """Run jobs until the end of the run."""
    app, _ = declared(place.storage, place.history)
    async with app:
        await place.stopped()
    if instance_of(app).failure is not None:
        raise instance_of(app).failure


async def function_sends(place: Place) -> None:
    """Send jobs, cancel some of them, and wait for their results."""
    app, shout = declared(place.storage, place.history)
    async with app.sending(), asyncio.TaskGroup() as sending:
        values = (f"{place.name}:{number}" for number in itertools.count())
        while not place.stop.is_set():
            key = f"key-{random.randrange(KEYS)}" if random.random() < 0.4 else None
            sending.create_task(some_jobs(place, shout, values, key))
            await asyncio.sleep(1 / place.rate)


async def some_jobs(place: Place, function: Any, values: Iterator[str], key: str | None) -> None:
    """A job. As soon as it has ended, another one may get its key."""
    while await one_job(place.history, function, next(values), key) and key and not place.stop.is_set():
        if random.random() < 0.5:
            break


async def one_job(history: History, function: Any, value: str, key: str | None) -> bool:
    """One job, and its lines in the history. Returns whether it has ended."""
    delay_s = PARKED_S if key is None and random.random() < 0.05 else random.choice([0, 0, 1, 4, 12])
    history.add("job", "invoke", value=value, delay_s=delay_s, key=key)
    try:
        sent = await function.options(delay=delay_s or None, unique=key).send(value)
        history.add("job", "ok" if sent.is_new else "fail", value=value, id=sent.id)
        if not sent.is_new or delay_s == PARKED_S:
            return False
        if random.random() < 0.3:
            await asyncio.sleep(random.uniform(0, 3))
            history.add("cancel", "invoke", value=value)
            history.add("cancel", "ok" if await sent.cancel() else "fail", value=value)
            if (status := await sent.status()) and status.has_ended:
                history.add("has-ended", "ok", value=value)
                return True
        history.add("result", "ok", value=value, result=await sent.result(RESULT_S))
    except JobError as error:
        history.add("result", "fail", value=value, error=str(error))
    except (KafkaError, TimeoutError) as error:
        history.add("error", "info", value=value, error=str(error))
        return False
    return True


async def function_operates(place: Place) -> None:
    """Cancel and start jobs by their names in the lists, and pause the queue for a moment."""
    async with Connection(place.storage, replicas=1) as connection:
        # by a process that was killed
        cluster = OverRedis(connection.engine, ADMIN_EXTENSIONS)
        may_be_paused = True
        while may_be_paused or not place.stop.is_set():
            await asyncio.sleep(random.uniform(0, 2 * OPERATE_S))
            with contextlib.suppress(KafkaError):
                if may_be_paused:
                    await cluster.change_queue(FUNCTIONS, "resume")
                    may_be_paused = False
                elif may_be_paused := random.random() < 0.1:
                    await cluster.change_queue(FUNCTIONS, "pause")
                    place.history.add("pause", "ok")
                await change_a_job(cluster, place.history)


async def change_a_job(cluster: OverRedis, history: History) -> None:
    """Cancel or start one job of a list."""
    if jobs := await listed(cluster, random.choice(STATES)):
        value, row = random.choice(jobs)
        is_cancel = random.random() < 0.5
        action = "cancel" if is_cancel else "hurry"
        name = row[random.choice(["name", "id"])]
        history.add(action, "invoke", value=value, name=name)
        outcome = await cluster.change_queue(FUNCTIONS, "cancel" if is_cancel else "run", name)
        history.add(action, "ok" if outcome == "done" else "fail", value=value)


async def listed(cluster: OverRedis, state: str) -> list[tuple[str, dict[str, Any]]]:
    """The value and the row of the jobs in a state, without those of the schedule."""
    rows = (await list_jobs(cluster.engine, FUNCTIONS, state, limit=1_000))["jobs"]
    return [(orjson.loads(row["arguments"])["value"], row) for row in rows if row["function"] == "shout"]


async def describe_jobs(storage: str, history: History, ids: dict[str, str]) -> None:
    """End the schedule, and write down the status of each job, the counts and the lists. `ids`: by value."""
    app, _ = declared(storage, history)
    async with app.sending(), Connection(storage, replicas=1) as connection:
        await queues.cancel_job(cluster := OverRedis(connection.engine, ADMIN_EXTENSIONS), FUNCTIONS, "tick")
        await asyncio.sleep(1)
        for value, id in ids.items():
            status = await app.job(id).status()
            history.add("status", "ok", value=value, state=status and status.state, result=status and status.result)
        seen = await queues.queue_snapshot(cluster, FUNCTIONS)
        lists = {state: [value for value, _ in await listed(cluster, state)] for state in STATES}
        history.add("queue", "ok", counts={each: seen[each] for each in STATES}, lists=lists, dead=seen["dead_letters"])
