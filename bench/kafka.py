"""Apache Kafka 4.4 after a warm-up: one server, which all workloads share.

A new JVM interprets its code, and compiles only what it has called often. So a new server is several times slower than
one that has run for a minute. Each workload therefore first runs without being measured (`warm_up` in harness.py), and
the same server goes on. While others are measured, it is suspended with SIGSTOP.

It also compiles in the background for some seconds after a load, so the server is suspended only when it is idle.

The options of the JVM are those of `kafka-server-start.sh`, with a heap of 1 GB. The page cache has the rest of the
memory. Maven downloads Apache Kafka at the first use.
"""

import contextlib
import os
import shutil
import signal
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

from confluent_kafka.admin import AdminClient  # type: ignore[attr-defined]

from bench.contenders import Contender, Running
from bench.servers import Server, ServerError
from tests.support.kafka_jars import jars, tool
from tests.support.servers import free_port

KAFKA = "kafka"
CLUSTER_ID = "MkU3OEVBNTcwNTJENDM2Qk"
JVM = [
    "-Xms1g",
    "-Xmx1g",
    "-server",
    "-XX:+UseG1GC",
    "-XX:MaxGCPauseMillis=20",
    "-XX:InitiatingHeapOccupancyPercent=35",
]
PROPERTIES = """\
process.roles=broker,controller
node.id=1
controller.quorum.bootstrap.servers=127.0.0.1:{controller}
listeners={listeners},CONTROLLER://127.0.0.1:{controller}
advertised.listeners={advertised}
listener.security.protocol.map=PLAINTEXT:PLAINTEXT,FAR:PLAINTEXT,CONTROLLER:PLAINTEXT
controller.listener.names=CONTROLLER
log.dirs={data}/logs
offsets.topic.replication.factor=1
transaction.state.log.replication.factor=1
transaction.state.log.min.isr=1
# A group starts without a delay, and its members send heartbeats as often as with a worker.
group.initial.rebalance.delay.ms=0
group.consumer.min.heartbeat.interval.ms=100
group.consumer.heartbeat.interval.ms=100
# The controller must not remove a broker that was suspended.
broker.session.timeout.ms=86400000
# The files of deleted topics go at once, so that the system does not write them while others are measured.
log.initial.task.delay.ms=100
log.segment.delete.delay.ms=100
"""
DELETE_SECONDS_MAX = 20.0


class Kafka(Contender):
    """One server of Apache Kafka."""

    name = KAFKA
    title = "Apache Kafka 4.4, one server, warmed up, heap of 1 GB"
    warms_up = True

    def __init__(self) -> None:
        self._kept = contextlib.ExitStack()
        self._running: Running | None = None

    def available(self) -> bool:
        return bool(shutil.which("java") and shutil.which("mvn"))

    @property
    def started(self) -> bool:
        """Whether `run` continues with a server that has run before."""
        return self._running is not None

    def listeners(self, port: int) -> dict[str, tuple[int, int]]:
        """The port and the advertised port of each listener of a new server."""
        return {"PLAINTEXT": (port, port)}

    @contextlib.contextmanager
    def start(self) -> Iterator[Running]:
        folder = jars()
        port = free_port()
        controller = free_port()
        if isinstance(folder, str):
            raise ServerError(folder)
        with tempfile.TemporaryDirectory(prefix="redbroker-bench-") as data:
            file = Path(data) / "server.properties"
            ports = self.listeners(port).items()
            own, advertised = (",".join(f"{name}://127.0.0.1:{both[n]}" for name, both in ports) for n in (0, 1))
            file.write_text(PROPERTIES.format(listeners=own, advertised=advertised, controller=controller, data=data))
            tool(folder, "kafka.tools.StorageTool", "format", "--standalone", "-t", CLUSTER_ID, "-c", str(file))
            logging = f"-Dlog4j2.configurationFile={folder}/log4j2.properties"
            with contextlib.closing(
                Server(["java", *JVM, logging, "-cp", f"{folder}/lib/*", "kafka.Kafka", str(file)])
            ) as server:
                seconds = server.wait_until(port)
                yield Running(f"127.0.0.1:{port}", f"file://{data}/logs", {"broker": server.pid}, seconds)

    @contextlib.contextmanager
    def run(self) -> Iterator[Running]:
        if self._running is None:
            self._running = self._kept.enter_context(self.start())
        os.kill(self._running.pids["broker"], signal.SIGCONT)
        try:
            yield self._running
            delete_topics(self._running)
            self._running.settle()
        except BaseException:
            self.close()  # a workload that failed may leave it busy
            raise
        os.kill(self._running.pids["broker"], signal.SIGSTOP)

    def close(self) -> None:
        if self._running:
            os.kill(self._running.pids["broker"], signal.SIGCONT)
            self._running = None
            self._kept.close()


def delete_topics(running: Running) -> None:
    """Delete all topics, and wait until their files are deleted, too."""
    admin = AdminClient({"bootstrap.servers": running.bootstrap})
    logs = Path(running.storage_url.removeprefix("file://"))
    names = [name for name in admin.list_topics(timeout=DELETE_SECONDS_MAX).topics if not name.startswith("__")]
    if names:
        for deleted in admin.delete_topics(names).values():
            deleted.result(DELETE_SECONDS_MAX)
    deadline = time.monotonic() + DELETE_SECONDS_MAX
    while any(folder.name.rpartition("-")[0].startswith(tuple(names)) for folder in logs.iterdir()):
        if time.monotonic() > deadline:
            raise ServerError(f"Apache Kafka did not delete {', '.join(names)} within {DELETE_SECONDS_MAX:g} s")
        time.sleep(0.05)
