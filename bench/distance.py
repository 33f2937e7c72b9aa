"""Contenders with a round trip of 1 ms (─) between their processes. All write files.

    far-redis    app ─ Valkey
    far-worker   app or Kafka client ─ worker ─ Valkey
    far-kafka    app or Kafka client ─ Apache Kafka
    far-celery   Celery ─ Valkey

Each ─ is a proxy, see delay.py. The requests of Apache Kafka to itself, such as markers, are not delayed.
"""

import contextlib
import functools
import socket
import statistics
import sys
import time
from collections.abc import Callable, Iterator
from dataclasses import replace

from bench import delay
from bench.contenders import HEARTBEATS, Running, Worker, valkey, worker_on
from bench.kafka import Kafka
from bench.libraries import Celery
from bench.measures import FAR_CELERY, FAR_KAFKA, FAR_REDIS, FAR_WORKER
from bench.servers import Server, ServerError, ask_api_versions, ask_ping
from tests.support.servers import free_port

ROUND_TRIP_S = 0.001
PINGS = 300


def port_of(address: str) -> int:
    """The port at the end of an address or URL."""
    return int(address.rpartition(":")[2])


@contextlib.contextmanager
def proxy(port: int, target_port: int, each_way_s: float, ready: Callable[[int], bool]) -> Iterator[None]:
    """Run a proxy for a running server."""
    command = [sys.executable, "-I", delay.__file__, str(port), str(target_port), str(each_way_s)]
    with contextlib.closing(Server(command)) as server:
        server.wait_until(port, ready)
        yield


@contextlib.contextmanager
def far_valkey(each_way_s: float) -> Iterator[Running]:
    """Run Valkey behind a proxy. It calls fsync every second, as that of `redbroker dev`."""
    near = free_port()
    with contextlib.closing(valkey(near, "--appendonly", "yes")) as server:
        server.wait_until(near, ask_ping)
        with proxy(far := free_port(), near, each_way_s, ask_ping):
            yield Running(storage_url=f"redis://127.0.0.1:{far}", pids={"storage": server.pid})


def round_trip_s(storage: Running) -> float:
    """The median time of a PING."""
    times = []
    with socket.create_connection(("127.0.0.1", port_of(storage.storage_url)), 5.0) as connection:
        for _ in range(PINGS):
            began = time.perf_counter()
            connection.sendall(b"PING\r\n")
            if connection.recv(64) != b"+PONG\r\n":
                raise ServerError("Valkey did not reply to PING")
            times.append(time.perf_counter() - began)
    return statistics.median(times)


@functools.cache
def delay_s() -> float:
    """The delay of all proxies: half a round trip, less the time that this machine adds."""
    with far_valkey(ROUND_TRIP_S / 2) as storage:
        return max(0.0, ROUND_TRIP_S - min(round_trip_s(storage) for _ in range(3)) / 2)


class FarRedis(Worker):
    """Apps use Redis. The worker only stores their backlog, and returns their results for the check."""

    name = FAR_REDIS
    title = "Valkey with AOF, 1 ms away"

    @contextlib.contextmanager
    def storage(self) -> Iterator[Running]:
        with far_valkey(delay_s()) as storage:
            yield storage

    @contextlib.contextmanager
    def run(self) -> Iterator[Running]:
        with self.storage() as storage:
            far = f"127.0.0.1:{free_port()}"
            with (
                worker_on(storage, {**HEARTBEATS, "REDBROKER_ADVERTISE": far}) as near,
                proxy(port_of(far), port_of(near.bootstrap), delay_s(), ask_api_versions),
            ):
                yield replace(near, bootstrap=far)


class FarWorker(FarRedis):
    """Apps use the worker."""

    name = FAR_WORKER
    title = "a worker 1 ms away, and Valkey with AOF 1 ms from it"


class FarCelery(FarRedis, Celery):
    """Celery uses the same Valkey."""

    name = FAR_CELERY
    title = "Celery on Valkey with AOF, 1 ms away"


class FarKafka(Kafka):
    """Apache Kafka with a second listener, behind a proxy."""

    name = FAR_KAFKA
    title = "Apache Kafka 4.4, one server, warmed up, 1 ms away"

    def listeners(self, port: int) -> dict[str, tuple[int, int]]:
        self._near, self._far = free_port(), free_port()
        return {**super().listeners(port), "FAR": (self._near, self._far)}

    def near(self) -> contextlib.AbstractContextManager[Running]:
        """Run it without the distance. It then gets more requests per second, and warms up sooner."""
        return super().run()

    @contextlib.contextmanager
    def run(self) -> Iterator[Running]:
        each_way_s = delay_s()
        with self.near() as running, proxy(self._far, self._near, each_way_s, ask_api_versions):
            yield replace(running, bootstrap=f"127.0.0.1:{self._far}")
