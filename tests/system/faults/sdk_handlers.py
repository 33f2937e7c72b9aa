"""An app with a handler that sometimes fails: its records go through retry topics, and then become dead letters.

It uses only what 0.12.0 has. `handler_checker.py` compares what it has handled.
"""

import asyncio
import random
import time

from redbroker import Context, RedBroker, Retry
from redbroker.base.errors import KafkaError
from tests.support.apps import instance_of
from tests.system.faults.history import value_of
from tests.system.faults.place import BURIED, HANDLER_ATTEMPTS, KEYS, RETRY_S, TASKS, Place
from tests.system.faults.sdk_clients import sdk_writes

POISON_EVERY = 50
"""Each such record fails at every attempt."""
SLOW_RECORDS = 8
"""Some calls last until up to so many more records were sent. So handlers run when a fault begins."""
IDLE_S = 5.0
"""After this time without a record, all are handled."""


def key_of(value: str) -> bytes:
    """The key of a value."""
    return b"%d" % (int(value.rpartition(":")[2]) % KEYS)


async def tasks_writes(place: Place) -> None:
    """The producer of the SDK, with keys."""
    await sdk_writes(place, key_of)


async def sdk_handlers(place: Place) -> None:
    """Handle records until the end of the run, and then those that are left."""
    place.reads(TASKS)
    app = RedBroker(place.url, replicas=1)
    tasks = app.topic(TASKS, value=bytes, partitions=place.partitions)
    last = time.monotonic()
    retry = Retry(attempts=HANDLER_ATTEMPTS, backoff_s=0.2, keep_order=False)

    @tasks.subscribe(group=TASKS, parallel_by_key=4, retry=retry, dlq=BURIED)
    async def handle(stored: bytes, ctx: Context) -> None:
        nonlocal last
        last, value = time.monotonic(), value_of(stored)
        words = {"log": place.log(ctx.origin.partition), "value": value, "attempt": ctx.attempt}
        place.history.add("handle", "invoke", **words)
        await asyncio.sleep(random.uniform(0, SLOW_RECORDS / place.rate if random.random() < 0.3 else 0.02))
        if int(value.rpartition(":")[2]) % POISON_EVERY == 0 or random.random() < 0.05:
            place.history.add("handle", "fail", **words)
            raise ValueError("on purpose")
        place.history.add("handle", "ok", **words)

    while not place.stop.is_set():
        try:
            await app.__aenter__()
            break
        except KafkaError as error:  # Redis may be down when a killed process starts again
            place.history.add("error", "info", error=str(error))
            await asyncio.sleep(RETRY_S)
    else:
        return
    try:
        await place.stopped()
        while time.monotonic() < last + IDLE_S:
            if place.replaced or instance_of(app).failure is not None:
                break
            await asyncio.sleep(RETRY_S)
    finally:
        await app.__aexit__(None, None, None)
    if instance_of(app).failure is not None:
        raise instance_of(app).failure
