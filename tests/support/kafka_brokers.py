"""A cluster of Apache Kafka without logins, whose brokers tests can kill, stop and start again."""

import contextlib
import socket
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

from tests.support.kafka_jars import java, tool
from tests.support.servers import free_port, wait_until

BROKERS = 3
CLUSTER_ID = "MkU3OEVBNTcwNTJENDM2Qg"
MEMORY_MB = 256
START_S = 300.0
STOP_S = 120.0
PROPERTIES = {
    "process.roles": "broker,controller",
    "controller.listener.names": "CONTROLLER",
    "listener.security.protocol.map": "CONTROLLER:PLAINTEXT,PLAINTEXT:PLAINTEXT",
    "default.replication.factor": BROKERS,
    "offsets.topic.num.partitions": BROKERS,
    "transaction.state.log.num.partitions": BROKERS,
    "share.coordinator.state.topic.num.partitions": BROKERS,
    "group.initial.rebalance.delay.ms": 0,
    # The defaults of these need more than a small heap.
    "log.cleaner.dedupe.buffer.size": 4_000_000,
    "num.io.threads": 2,
    "num.network.threads": 1,
}


class Broker:
    """One process, which is a broker and a controller. It has the same ports and data after a restart."""

    def __init__(self, jars: Path, folder: Path, node_id: int, log: Path) -> None:
        self.node_id = node_id
        self.port = free_port()
        self.address = f"127.0.0.1:{self.port}"
        self.controller_address = f"127.0.0.1:{free_port()}"
        self._jars = jars
        self._data = folder / f"data-{node_id}"
        self._properties = folder / f"{node_id}.properties"
        self._log = log
        self._process: subprocess.Popen[bytes] | None = None

    def configure(self, properties: dict[str, object]) -> None:
        """Write the configuration, and format the storage."""
        own_properties = {
            "node.id": self.node_id,
            "log.dirs": self._data,
            "listeners": f"PLAINTEXT://{self.address},CONTROLLER://{self.controller_address}",
            "advertised.listeners": f"PLAINTEXT://{self.address}",
        }
        lines = [f"{name}={value}\n" for name, value in (properties | own_properties).items()]
        self._properties.write_text("".join(lines))
        done = tool(self._jars, "kafka.tools.StorageTool", "format", "-t", CLUSTER_ID, "-c", str(self._properties))
        assert done.returncode == 0, done.stdout + done.stderr

    @property
    def is_running(self) -> bool:
        """Whether the process exists."""
        return self._process is not None and self._process.poll() is None

    def start(self) -> None:
        """Start the process unless it runs. It serves clients only once most controllers run."""
        if self.is_running:
            return
        words = java(self._jars, "kafka.Kafka", str(self._properties), memory_mb=MEMORY_MB)
        with self._log.open("ab") as output:
            self._process = subprocess.Popen(words, stdin=subprocess.DEVNULL, stdout=output, stderr=output)

    def wait_ready(self) -> None:
        """Wait until the broker accepts connections. Raises RuntimeError with its log if it has ended."""

        def is_ready() -> bool:
            if not self.is_running:
                raise RuntimeError(f"broker {self.node_id} did not start:\n{self._log.read_text()[-3000:]}")
            with socket.socket() as client:
                return client.connect_ex(("127.0.0.1", self.port)) == 0

        wait_until(is_ready, START_S, f"broker {self.node_id} starts")

    def shut_down(self) -> None:
        """Stop the process with SIGTERM. It first hands its partitions over to other brokers."""
        assert self._process is not None
        self._process.terminate()
        self._process.wait(STOP_S)

    def kill(self) -> None:
        """Kill the process with SIGKILL."""
        if self._process is not None:
            self._process.kill()
            self._process.wait()


@contextlib.contextmanager
def kafka_brokers(jars: Path, log_stem: Path) -> Iterator[list[Broker]]:
    """Start three brokers, and kill them after the block. Their logs are `log_stem` with `.broker-1.log` and so on."""
    with tempfile.TemporaryDirectory(prefix="rb-kafka-") as folder, contextlib.ExitStack() as stack:
        brokers = []
        for node_id in range(1, BROKERS + 1):
            log = log_stem.with_suffix(f".broker-{node_id}.log")
            log.unlink(missing_ok=True)
            brokers.append(Broker(jars, Path(folder), node_id, log))
        voters = ",".join(f"{broker.node_id}@{broker.controller_address}" for broker in brokers)
        for broker in brokers:
            broker.configure({**PROPERTIES, "controller.quorum.voters": voters})
        for broker in brokers:
            stack.callback(broker.kill)
            broker.start()
        for broker in brokers:
            broker.wait_ready()
        yield brokers
