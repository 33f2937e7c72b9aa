"""kcat with two workers. Debian's contains librdkafka 2.0.2, which misreads tagged fields with default values."""

import json
import subprocess

import pytest

from tests.kafka_clients.conftest import Cluster
from tests.support.tools import need

pytestmark = [pytest.mark.slow, pytest.mark.needs("kcat")]


def kcat(cluster: Cluster, *words: str, stdin: bytes = b"") -> bytes:
    done = subprocess.run([need("kcat"), "-b", cluster.bootstrap, *words], input=stdin, capture_output=True, timeout=40)
    assert done.returncode == 0, done.stderr.decode()
    return done.stdout


def test_metadata_lists_both_workers_and_the_partitions(cluster: Cluster, topic: str) -> None:
    kcat(cluster, "-P", "-t", topic, stdin=b"v\n")
    output = json.loads(kcat(cluster, "-L", "-J", "-t", topic))
    assert {broker["name"] for broker in output["brokers"]} == {f"127.0.0.1:{port}" for port in cluster.ports}
    [described] = output["topics"]
    assert len(described["partitions"]) == 4
    assert {part["leader"] for part in described["partitions"]} <= {broker["id"] for broker in output["brokers"]}


def test_reading_begins_at_an_offset_an_end_or_a_timestamp(cluster: Cluster, topic: str) -> None:
    kcat(cluster, "-P", "-t", topic, "-p", "0", stdin=b"".join(b"%d\n" % number for number in range(10)))
    read = ("-C", "-t", topic, "-p", "0", "-e", "-q")
    assert kcat(cluster, *read, "-o", "7") == b"7\n8\n9\n"
    assert kcat(cluster, *read, "-o", "-2") == b"8\n9\n"
    assert kcat(cluster, *read, "-o", "s@1000") == b"".join(b"%d\n" % number for number in range(10))
    assert json.loads(kcat(cluster, "-Q", "-J", "-t", f"{topic}:0:1000"))[topic]["0"]["offset"] == 0


def test_idempotent_records_are_appended(cluster: Cluster, topic: str) -> None:
    kcat(cluster, "-P", "-t", topic, "-X", "enable.idempotence=true", stdin=b"a\nb\n")
    assert sorted(kcat(cluster, "-C", "-t", topic, "-o", "beginning", "-e", "-q").split()) == [b"a", b"b"]
