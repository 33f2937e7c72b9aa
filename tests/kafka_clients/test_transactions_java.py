"""Apache Kafka's own programs that use transactions: Kafka Streams, the message copier and the command line."""

import re
import time
from contextlib import AbstractContextManager
from pathlib import Path

import pytest
from confluent_kafka import OFFSET_BEGINNING, Consumer, KafkaException, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic

from tests.kafka_clients.conftest import Cluster
from tests.support import apache_kafka
from tests.support.kafka_jars import running
from tests.support.servers import Server
from tests.support.worker_process import WorkerProcess

pytestmark = [pytest.mark.matrix, pytest.mark.timeout(300)]

PARTITIONS = 2
WORDS = ("tea", "milk", "salt")


def create(cluster: Cluster, *topics: str) -> None:
    admin = AdminClient({"bootstrap.servers": cluster.bootstrap})
    for future in admin.create_topics([NewTopic(name, PARTITIONS) for name in topics]).values():
        future.result(10)


class Reader:
    """Reads the committed records of a topic as they arrive."""

    def __init__(self, cluster: Cluster, topic: str) -> None:
        self.consumer = Consumer(
            {"bootstrap.servers": cluster.bootstrap, "group.id": "unused", "isolation.level": "read_committed"}
        )
        self.consumer.assign([TopicPartition(topic, number, OFFSET_BEGINNING) for number in range(PARTITIONS)])
        self.records: list[tuple[str, str]] = []

    def wait_for(self, count: int, timeout_s: float) -> None:
        """Read until there are `count` records in total."""
        deadline = time.monotonic() + timeout_s
        while len(self.records) < count:
            assert time.monotonic() < deadline, f"{len(self.records)} of {count} records: {self.records[-5:]}"
            for each in self.consumer.consume(500, 0.2):
                assert each.error() is None, each.error()
                self.records.append(((each.key() or b"").decode(), each.value().decode()))


def test_kafka_streams_counts_each_word_once_although_it_is_killed(
    cluster: Cluster, jars: Path, topic: str, tmp_path: Path
) -> None:
    """`exactly_once_v2`: each word produces one result, and the results of a word are 1, 2, 3, …"""
    lines = 300
    log = tmp_path / "log"
    create(cluster, f"{topic}-lines", f"{topic}-counts")
    producer = Producer({"bootstrap.servers": cluster.bootstrap})
    reader = Reader(cluster, f"{topic}-counts")
    source = str(Path(apache_kafka.__file__).with_name("WordCount.java"))
    words = (source, cluster.bootstrap, topic, str(tmp_path / "state"))

    def write() -> None:
        for number in range(lines):
            producer.produce(f"{topic}-lines", " ".join(WORDS), key=str(number))
        assert producer.flush(30) == 0

    for round_number in range(3):
        with running(jars, log, *words):
            write()
            reader.wait_for((round_number * lines + lines // 3) * len(WORDS), 90)
    with running(jars, log, *words):
        reader.wait_for(3 * lines * len(WORDS), 90)
    for word in WORDS:
        counts = [int(count) for found, count in reader.records if found == word]
        assert counts == list(range(1, 3 * lines + 1))


def test_copied_records_arrive_once_although_copiers_and_a_worker_are_killed(
    jars: Path, topic: str, tmp_path: Path
) -> None:
    """Two members of a group copy a topic in transactions, and abort a third of them."""
    count = 2_000
    log = tmp_path / "log"
    with Server() as storage:
        workers = [WorkerProcess(storage.unix_url) for _ in range(3)]
        try:
            cluster = Cluster(storage.unix_url, tuple(worker.wait_ready() for worker in workers))
            source = f"{topic}-source"
            target = f"{topic}-target"
            create(cluster, source, target)
            producer = Producer({"bootstrap.servers": cluster.bootstrap})
            reader = Reader(cluster, target)
            for number in range(count):
                producer.produce(source, str(number), partition=number % PARTITIONS)
            assert producer.flush(30) == 0

            def copier(number: int) -> AbstractContextManager[object]:
                words = (
                    f"--input-topic {source} --input-partition -1 --output-topic {target} --consumer-group {topic}"
                    f" --broker-list {cluster.bootstrap} --transactional-id {topic}-{number} --transaction-size 20"
                    " --enable-random-aborts --group-mode --use-group-metadata"
                )
                return running(jars, log, "org.apache.kafka.tools.TransactionalMessageCopier", *words.split())

            with copier(0):
                with copier(1):
                    reader.wait_for(count // 5, 90)
                reader.wait_for(count // 3, 90)
                workers[0].process.kill()
                reader.wait_for(count // 2, 90)
            with copier(0), copier(1):
                reader.wait_for(count, 90)
        finally:
            for worker in workers:
                worker.stop()
    copied = [int(value) for _, value in reader.records]
    for partition in range(PARTITIONS):
        assert [each for each in copied if each % PARTITIONS == partition] == [*range(partition, count, PARTITIONS)]


def test_the_command_line_lists_and_ends_transactions(cluster: Cluster, jars: Path, topic: str) -> None:
    def run(*words: str) -> str:
        name = "org.apache.kafka.tools.TransactionsCommand"
        done = apache_kafka.tool(jars, name, "--bootstrap-server", cluster.bootstrap, *words)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    outlasts_the_tools = {"transaction.timeout.ms": 600_000}
    producer = Producer({"bootstrap.servers": cluster.bootstrap, "transactional.id": topic, **outlasts_the_tools})
    producer.init_transactions(10)
    producer.begin_transaction()
    producer.produce(topic, b"a", partition=0)
    producer.flush(10)
    partition = ("--topic", topic, "--partition", "0")
    assert re.search(rf"{topic}.*Ongoing", run("list"))
    assert re.search(rf"{topic}.*Ongoing.*{topic}-0", run("describe", "--transactional-id", topic))
    assert re.search(r"\d+\s+0\s+-1\s+0\s+\d+\s+0\s", run("describe-producers", *partition))
    assert topic not in run("find-hanging", "--topic", topic, "--max-transaction-timeout", "0")
    run("abort", *partition, "--start-offset", "0")
    assert "None" in run("describe-producers", *partition)
    run("forceTerminateTransaction", "--transactionalId", topic)
    assert re.search(rf"{topic}.*Empty", run("describe", "--transactional-id", topic))
    with pytest.raises(KafkaException, match="fenced"):
        producer.commit_transaction(10)
