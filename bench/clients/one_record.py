"""Sends produce requests with one record over raw sockets: many connections, each with a few requests in flight.

Every request has the same bytes, so the client needs little CPU time. Every error code is checked. Measures requests
per second.
"""

import asyncio
import time
from functools import partial
from typing import Any, cast

from bench.clients import PARTITIONS, create_topic, run
from bench.frames import produce_error_at, produce_request, record_batch

TOPIC = "one-record"
CONNECTIONS = 16
IN_FLIGHT = 4
WARM_UP_SECONDS = 0.5


class Connection(asyncio.Protocol):
    """Keeps `IN_FLIGHT` copies of a request in flight, and counts the responses."""

    def __init__(self, request: bytes) -> None:
        self.request = request
        self.error_at = produce_error_at(TOPIC)
        self.answers = 0
        self.failure: str | None = None
        self.rest = b""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)  # uvloop's class is not a subclass
        self.transport.write(self.request * IN_FLIGHT)

    def connection_lost(self, error: Exception | None) -> None:
        self.failure = self.failure or f"the broker closed a connection ({error})"

    def data_received(self, data: bytes) -> None:
        if self.rest:
            data = self.rest + data
        at = 0
        end = len(data)
        answers = 0
        while end - at >= 4:
            stop = at + 4 + int.from_bytes(data[at : at + 4], "big")
            if stop > end:
                break
            if data[at + self.error_at : at + self.error_at + 2] != b"\0\0":
                self.failure = f"error code {data[at + self.error_at + 1]} in an answer"
            at = stop
            answers += 1
        self.rest = data[at:]
        self.answers += answers
        if answers:
            self.transport.write(self.request * answers)


async def one_record(bootstrap: str, seconds: float) -> dict[str, Any]:
    """Open the connections, and count responses after a warm-up."""
    create_topic(bootstrap, TOPIC)
    port = int(bootstrap.rpartition(":")[2])
    batch = record_batch(b"x" * 100, 1)
    clients = []
    for number in range(CONNECTIONS):
        new = partial(Connection, produce_request(TOPIC, number % PARTITIONS, batch))
        clients.append((await asyncio.get_running_loop().create_connection(new, "127.0.0.1", port))[1])
    await asyncio.sleep(WARM_UP_SECONDS)
    before = sum(client.answers for client in clients)
    started = time.perf_counter()
    cpu = time.process_time()
    await asyncio.sleep(seconds)
    answers = sum(client.answers for client in clients) - before
    window = time.perf_counter() - started
    cpu_s = time.process_time() - cpu
    failures = [client.failure for client in clients if client.failure]
    if failures or min(client.answers for client in clients) == 0:
        raise RuntimeError(failures[0] if failures else "a connection got no answer")
    for client in clients:
        client.transport.abort()
    return {"requests_per_s": answers / window, "cpu_us": cpu_s / answers * 1e6, "served": before + answers}


if __name__ == "__main__":
    run(one_record)
