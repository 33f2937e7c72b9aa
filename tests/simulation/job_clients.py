"""Clients of job functions: a sender with delays, `unique`, results and cancellations, and processes that run the jobs.

`job_checker.py` compares what they write down.
"""

from __future__ import annotations

import asyncio
import random
from typing import Any

from redbroker import Job, JobError, RedBroker, Retry
from redbroker.base.errors import KafkaError
from tests.support.apps import instance_of
from tests.system.faults.history import History
from tests.system.faults.place import ATTEMPTS, LOCK_S, Place
from tests.system.faults.queue_clients import OnPurpose, is_poison

FUNCTIONS = "functions"
TICK_S = 2
KEYS = 3
RESULT_S = 30.0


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

    @queue.function(every=f"{TICK_S}s")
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
        for number in range(1 << 30):
            if place.stop.is_set():
                break
            sending.create_task(one_job(place.history, shout, f"{place.name}:{number}"))
            await asyncio.sleep(1 / place.rate)


async def one_job(history: History, function: Any, value: str) -> None:
    """One job, and its lines in the history."""
    delay_s = random.choice([0, 0, 1, 4, 12])
    key = f"key-{random.randrange(KEYS)}" if random.random() < 0.4 else None
    history.add("job", "invoke", value=value, delay_s=delay_s, key=key)
    try:
        sent = await function.options(delay=delay_s or None, unique=key).send(value)
        history.add("job", "ok" if sent.is_new else "fail", value=value, id=sent.id)
        if sent.is_new and random.random() < 0.3:
            await asyncio.sleep(random.uniform(0, 3))
            history.add("cancel", "invoke", value=value)
            history.add("cancel", "ok" if await sent.cancel() else "fail", value=value)
        if sent.is_new:
            history.add("result", "ok", value=value, result=await sent.result(RESULT_S))
    except JobError as error:
        history.add("result", "fail", value=value, error=str(error))
    except (KafkaError, TimeoutError) as error:
        history.add("error", "info", value=value, error=str(error))


async def describe_jobs(storage: str, history: History, ids: dict[str, str]) -> None:
    """Write down the status of each job. `ids`: by value."""
    app, _ = declared(storage, history)
    async with app.sending():
        for value, id in ids.items():
            status = await app.job(id).status()
            history.add("status", "ok", value=value, state=status and status.state, result=status and status.result)
