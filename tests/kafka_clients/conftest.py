"""Two workers with one Valkey. The tests connect real clients to them."""

import os
import uuid
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.support import apache_kafka
from tests.support.apache_kafka import ApacheKafka
from tests.support.certificates import Authority
from tests.support.secure_servers import SecureServers
from tests.support.servers import Server
from tests.support.tokens import Issuer
from tests.support.tools import fetched
from tests.support.worker_process import WorkerProcess

QUICK = {
    "group_consumer_heartbeat_interval_ms": "500",
    "group_consumer_session_timeout_ms": "3000",
    "group_min_session_timeout_ms": "1000",
}
"""Members send two heartbeats a second and time out after three seconds."""


@dataclass(frozen=True)
class Cluster:
    """Running workers. `bootstrap` contains the addresses for clients."""

    storage_url: str
    ports: tuple[int, ...]

    @property
    def bootstrap(self) -> str:
        return ",".join(f"127.0.0.1:{port}" for port in self.ports)


@contextmanager
def two_workers(storage_url: str, **settings: str) -> Iterator[Cluster]:
    """Run two workers with one storage."""
    with WorkerProcess(storage_url, **settings) as one, WorkerProcess(storage_url, **settings) as two:
        yield Cluster(storage_url, (one.wait_ready(), two.wait_ready()))


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    """Two workers with their own Valkey. They create unknown topics with four partitions.

    Each module has its own: idle workers in every process would need more processor time than new ones.
    KAFKA_PORTS=9092 replaces them with Apache Kafka, to check the tests themselves. Then there is no storage.
    """
    if ports := os.environ.get("KAFKA_PORTS"):
        yield Cluster("", tuple(map(int, ports.split(","))))
        return
    with Server() as storage, two_workers(storage.unix_url) as cluster:
        yield cluster


@pytest.fixture(scope="module", params=["embedded", "cluster of 3 + 3"])
def each_storage(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> str:
    """The URL of an empty storage. Its workers must stop after the module: others count those of the Redis Cluster."""
    if request.param == "embedded":
        return f"embedded:{tmp_path_factory.mktemp('data')}"
    nodes = request.getfixturevalue("cluster_nodes")
    nodes.heal()
    nodes.flush()
    return str(nodes.url)


@pytest.fixture(scope="module")
def group_cluster(each_storage: str) -> Iterator[Cluster]:
    """Two workers that allow short session timeouts."""
    with two_workers(each_storage, group_min_session_timeout_ms="1000") as cluster:
        yield cluster


@pytest.fixture(scope="module")
def consumer_cluster() -> Iterator[Cluster]:
    """Two workers with one Valkey, and the settings in QUICK."""
    with Server() as storage, two_workers(storage.unix_url, **QUICK) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def jars() -> Path:
    """The folder with Apache Kafka."""
    return fetched(apache_kafka.jars(), "Java and Maven")


@pytest.fixture(scope="module")
def kafka(jars: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[SecureServers]:
    """Apache Kafka."""
    with Issuer() as issuer, ApacheKafka(jars, Authority(tmp_path_factory.mktemp("certificates")), issuer) as server:
        yield server


@pytest.fixture
def topic() -> str:
    """A unique topic name."""
    return f"t-{uuid.uuid4().hex[:12]}"
