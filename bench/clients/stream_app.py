"""One process of a stream application with RedBroker, for the benchmarks of streams. SIGTERM ends it.

It prints the time of each assignment of partitions, on a clock that all processes share.
"""

import asyncio
import gc
import json
import signal
import sys
import time
from collections.abc import Iterable
from datetime import timedelta
from typing import Any

import uvloop

from bench.clients.orders import WINDOW_MS
from redbroker import RedBroker, TopicPartition, tumbling
from redbroker.features.streams.app.runner import StreamRunner

SESSION_MS = 3_000
start_tasks = StreamRunner.on_assigned


async def print_and_start(runner: StreamRunner, partitions: Iterable[TopicPartition]) -> None:
    """Replaces `StreamRunner.on_assigned`."""
    if some := list(partitions):
        print(time.perf_counter(), flush=True)
        await start_tasks(runner, some)


async def convert(order: dict[str, Any]) -> dict[str, Any]:
    """The job `map` as a handler."""
    return {"user": order["user"], "cents": order["amount"] * 100}


def application(storage: str, job: str) -> RedBroker:
    """An application that reads `orders` and sends its results to `results`."""
    app = RedBroker(storage, application_id="bench", session_timeout_ms=SESSION_MS if job == "take-over" else None)
    if job in ("handler", "exactly_once"):
        app.topic("results", key=str, value=dict)
        topic = app.topic("orders", key=str, value=dict)
        topic.subscribe(group=job, to="results", exactly_once=job == "exactly_once")(convert)
        return app
    orders = app.stream("orders")
    if job == "map":
        orders.map(lambda order: {"user": order["user"], "cents": order["amount"] * 100}).to("results")
    elif job in ("count", "take-over"):
        orders.group_by_key().count().to("results")
    else:
        windows = tumbling(timedelta(milliseconds=WINDOW_MS), grace="0s")
        orders.group_by_key().windowed_by(windows).final().count().to("results")
    return app


async def serve(storage: str, job: str, **_: str) -> None:
    """Run until SIGTERM."""
    StreamRunner.on_assigned = print_and_start  # type: ignore[method-assign]
    ended = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, ended.set)
    app = application(storage, job)
    async with app:
        gc.freeze()  # as `app.run` does
        await ended.wait()
    if (failure := app.health()["failure"]) is not None:
        sys.exit(failure)


if __name__ == "__main__":
    uvloop.run(serve(**json.loads(sys.argv[1])))
