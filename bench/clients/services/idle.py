"""What a service with ten handlers, two queues and a stream costs while no record arrives."""

import asyncio
import time
from typing import Any

import redis

from bench.clients import run
from redbroker import RedBroker

HANDLERS = 10
QUEUES = 2
SETTLE_S = 3.0
WINDOW_S = 5.0
"""Heartbeats and most other periodic calls repeat after this time."""
END_MARK = "end of the window"


async def ignore(value: dict[str, Any]) -> None:
    """The function of all handlers and jobs."""


def declare_service(storage: str) -> RedBroker:
    app = RedBroker(storage, application_id="idle")
    for number in range(HANDLERS):
        app.topic(f"topic-{number}", value=dict).subscribe(group=f"group-{number}")(ignore)
    for number in range(QUEUES):
        app.queue(f"queue-{number}", value=dict).worker(ignore)
    app.topic("orders", key=str, value=dict)
    app.stream("orders").group_by_key().count().to("counts")
    return app


def load_cpu_s(server: Any) -> float:
    cpu = server.info("cpu")
    return float(cpu["used_cpu_sys"] + cpu["used_cpu_user"])


def count_sent_commands(monitor: Any) -> int:
    """Count the commands before `END_MARK`, without those that scripts have called."""
    count = 0
    for command in monitor.listen():
        if END_MARK in command["command"]:
            break
        if command["client_type"] != "lua":
            count += 1
    return count


async def measure(storage: str) -> dict[str, float]:
    """Return the CPU time of the service and of Redis in percent of a core, and the commands per second."""
    server = redis.Redis.from_url(storage, encoding_errors="replace")
    async with declare_service(storage):
        await asyncio.sleep(SETTLE_S)
        redis_began_s = load_cpu_s(server)
        with server.monitor() as monitor:  # its lines wait in the socket, so they cost this process nothing
            service_began_s = time.process_time()
            await asyncio.sleep(WINDOW_S)
            service_s = time.process_time() - service_began_s
            server.echo(END_MARK)
            redis_s = load_cpu_s(server) - redis_began_s
            command_count = count_sent_commands(monitor)
    return {
        "idle_service_cpu": 100 * service_s / WINDOW_S,
        "idle_service_redis": 100 * redis_s / WINDOW_S,
        "idle_service_commands": command_count / WINDOW_S,
    }


if __name__ == "__main__":
    run(lambda storage: asyncio.run(measure(storage)))  # as `app.run`, without uvloop
