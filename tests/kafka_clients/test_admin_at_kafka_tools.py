"""Kafka's tools for reassignments, features and the quorum end with a true answer.

`make test-kafka-clients` runs it.
"""

import json
import re
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.kafka_clients.conftest import Cluster
from tests.support.kafka_jars import tool

pytestmark = [pytest.mark.matrix, pytest.mark.timeout(600)]

Run = Callable[..., str]


@pytest.fixture
def run(jars: Path, cluster: Cluster) -> Run:
    """Runs a tool against two workers, and returns what it prints."""

    def printed(name: str, *words: str, fails: bool = False) -> str:
        done = tool(jars, f"org.apache.kafka.tools.{name}", "--bootstrap-server", cluster.bootstrap, *words)
        assert bool(done.returncode) == fails, done.stdout + done.stderr
        return done.stdout + done.stderr

    return printed


def test_kafka_reassign_partitions(run: Run, topic: str, tmp_path: Path) -> None:
    def reassign(node: int, directory: str, *words: str, fails: bool = False) -> str:
        wanted = {"topic": topic, "partition": 0, "replicas": [node], "log_dirs": [directory]}
        (path := tmp_path / "plan.json").write_text(json.dumps({"version": 1, "partitions": [wanted]}))
        return run("reassign.ReassignPartitionsCommand", "--reassignment-json-file", str(path), *words, fails=fails)

    def throttles() -> list[str]:
        return re.findall(r"^ +(\S+\.rate=\d+)", run("ConfigCommand", "--describe", "--broker", "0"), re.MULTILINE)

    run("TopicCommand", "--create", "--topic", topic, "--partitions", "1")
    brokers = json.loads(run("LogDirsCommand", "--describe", "--topic-list", topic).splitlines()[-1])["brokers"]
    other, leader = sorted(brokers, key=lambda each: len(each["logDirs"][0]["partitions"]))
    node = leader["broker"]
    directory = leader["logDirs"][0]["logDir"]

    assert "Successfully started moving log directory" in reassign(node, directory, "--execute")
    assert reassign(node, directory, "--verify").count("completed") == 2
    assert "LogDirNotFoundException" in reassign(node, "/other", "--execute", fails=True)

    rejected = reassign(other["broker"], "any", "--execute", "--throttle", "1000", fails=True)
    assert f"The replicas stay [{node}]" in rejected
    assert len(throttles()) == 2
    assert f"replica set is {node} rather than {other['broker']}" in reassign(other["broker"], "any", "--verify")
    assert not throttles()
    assert "None of the specified partition reassignments are active" in reassign(node, "any", "--cancel")


def test_kafka_features(run: Run) -> None:
    described = run("FeatureCommand", "describe")
    assert re.search(r"transaction.version .* FinalizedVersionLevel: 2 ", described)
    assert re.search(r"metadata.version .* 3.3-IV3 .* FinalizedVersionLevel: 4.4-IV2", described)
    assert "was upgraded to 33" in run("FeatureCommand", "upgrade", "--feature", "metadata.version=33")
    assert "was upgraded to 2" in run("FeatureCommand", "upgrade", "--feature", "transaction.version=2")
    assert "can be upgraded" in run("FeatureCommand", "upgrade", "--feature", "group.version=1", "--dry-run")
    assert "levels 0-1" in run("FeatureCommand", "upgrade", "--feature", "group.version=2", fails=True)
    assert "stays 2" in run("FeatureCommand", "downgrade", "--feature", "transaction.version=1", fails=True)
    assert "stays 2" in run("FeatureCommand", "disable", "--feature", "share.version", "--dry-run", fails=True)
    assert "does not have this feature" in run("FeatureCommand", "upgrade", "--release-version", "4.4", fails=True)


def test_kafka_metadata_quorum_without_voters(run: Run) -> None:
    status = run("MetadataQuorumCommand", "describe", "--status")
    assert re.search(r"LeaderId: +10000\n", status) and re.search(r"MaxFollowerLag: +0\n", status)
    assert '"REDIS://' in status
    [_, row] = run("MetadataQuorumCommand", "describe", "--replication", "--human-readable").splitlines()
    assert row.startswith("10000") and "Leader" in row
