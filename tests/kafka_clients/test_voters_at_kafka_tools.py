"""Kafka's own tools show the voters, and report a missing copy. `make test-kafka-clients` runs it."""

import re
from collections.abc import Iterator

import pytest

from tests.support.kafka_jars import jars, tool
from tests.support.quorum import Quorum, a_quorum
from tests.support.servers import wait_until
from tests.support.tools import fetched
from tests.support.worker_process import WorkerProcess

pytestmark = [pytest.mark.matrix, pytest.mark.timeout(300)]


class Tools:
    """Runs Kafka's tools against a worker."""

    def __init__(self, quorum: Quorum) -> None:
        self.quorum = quorum
        self.worker = WorkerProcess(quorum.url, metadata_refresh_ms="500")
        self.bootstrap = f"127.0.0.1:{self.worker.wait_ready()}"

    def run(self, name: str, *words: str) -> str:
        """Return what a tool prints. It must succeed."""
        folder = fetched(jars(), "Java and Maven")
        done = tool(folder, f"org.apache.kafka.tools.{name}", "--bootstrap-server", self.bootstrap, *words)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    def topics_with(self, option: str) -> set[str]:
        """The topics that `kafka-topics.sh --describe` reports with an option."""
        return set(re.findall(r"Topic: (\S+)", self.run("TopicCommand", "--describe", option)))


@pytest.fixture(scope="module")
def tools() -> Iterator[Tools]:
    with a_quorum() as quorum:
        running = Tools(quorum)
        yield running
        running.worker.stop()


def test_kafka_metadata_quorum_shows_the_voters(tools: Tools) -> None:
    status = tools.run("MetadataQuorumCommand", "describe", "--status")
    leader = re.search(r"LeaderId: +1000[123]\n", status)
    assert leader and "MaxFollowerLag: " in status
    for voter in tools.quorum.voters:
        assert f'"VOTER://{voter.address}"' in status
    replication = tools.run("MetadataQuorumCommand", "describe", "--replication", "--human-readable")
    assert replication.count("Follower") == 2 and replication.count("Leader") == 1


def test_kafka_topics_reports_a_missing_copy(tools: Tools) -> None:
    for number in ("2", "3"):
        words = ("--topic", f"min{number}", "--config", f"min.insync.replicas={number}", "--replication-factor", "3")
        tools.run("TopicCommand", "--create", *words)
    assert "ReplicationFactor: 3" in tools.run("TopicCommand", "--describe", "--topic", "min2")
    assert not tools.topics_with("--under-replicated-partitions")
    tools.quorum.replicas()[0].kill()
    wait_until(lambda: len(tools.quorum.state().shards[0].in_sync) == 2, what="the copy is no longer in sync")
    wait_until(lambda: tools.topics_with("--under-replicated-partitions"), what="the worker has the new state")
    assert tools.topics_with("--under-replicated-partitions") == {"min2", "min3"}
    assert tools.topics_with("--under-min-isr-partitions") == {"min3"}
    assert tools.topics_with("--at-min-isr-partitions") == {"min2"}
    assert tools.topics_with("--unavailable-partitions") == set()
