"""Real clients that send as fast as they can get their quota from three workers together, and no more."""

import threading
import time
from collections.abc import Iterator

import pytest
from confluent_kafka import Consumer, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic
from kafka import KafkaProducer

from tests.kafka_clients.conftest import Cluster, WorkerProcess
from tests.support.command import command
from tests.support.repetitions import quick_and_long
from tests.support.servers import Server, wait_until

pytestmark = pytest.mark.slow


RATE = 2_000_000
VALUE = bytes(10_000)
ATTEMPTS = 4
"""A rate is measured again if the machine has stalled meanwhile. A wrong quota is wrong each time."""


@pytest.fixture(scope="module")
def three() -> Iterator[Cluster]:
    """Three workers with a topic of 12 partitions."""
    with Server() as storage:
        workers = [WorkerProcess(storage.unix_url) for _ in range(3)]
        try:
            cluster = Cluster(storage.unix_url, tuple(worker.wait_ready() for worker in workers))
            admin = AdminClient({"bootstrap.servers": cluster.bootstrap})
            admin.create_topics([NewTopic("load", 12, 1)])["load"].result(10)
            set_quota(cluster, "--client-id", "limited", "--produce", str(RATE), "--fetch", str(RATE))
            yield cluster
        finally:
            for worker in workers:
                worker.stop()


def set_quota(cluster: Cluster, *words: str) -> None:
    result = command("quota", "set", *words, "--storage", cluster.storage_url)
    assert result.code == 0, result.err


class Load:
    """Sends records to `partitions` as fast as possible, in a thread. `sent` has the time and size of each."""

    def __init__(self, cluster: Cluster, client_id: str) -> None:
        self.partitions: list[int] = []
        self.sent: list[tuple[float, int]] = []
        self._stopped = False
        self._producer = Producer(
            {
                "bootstrap.servers": cluster.bootstrap,
                "client.id": client_id,
                "linger.ms": 5,
                "queue.buffering.max.messages": 20,
            }
        )
        self._thread = threading.Thread(target=self._run)

    def _run(self) -> None:
        number = 0
        while not self._stopped:
            number += 1
            try:
                self._producer.produce(
                    "load", VALUE, partition=self.partitions[number % len(self.partitions)], on_delivery=self._delivered
                )
            except BufferError:
                self._producer.poll(0.01)
            self._producer.poll(0)

    def _delivered(self, error: object, _message: object) -> None:
        if error is None:
            self.sent.append((time.monotonic(), len(VALUE)))

    def share(self, duration_s: float) -> float:
        """Return the share of the quota that was used in the last seconds."""
        begin_s = time.monotonic() - duration_s
        return sum(size for at_s, size in self.sent if at_s >= begin_s) / duration_s / RATE

    def __enter__(self) -> Load:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stopped = True
        self._thread.join()
        self._producer.purge()
        self._producer.flush(1)


def leaders(cluster: Cluster) -> list[list[int]]:
    """Return the partitions of each worker."""
    topic = AdminClient({"bootstrap.servers": cluster.bootstrap}).list_topics("load").topics["load"]
    by_worker: dict[int, list[int]] = {}
    for partition in topic.partitions.values():
        by_worker.setdefault(partition.leader, []).append(partition.id)
    return list(by_worker.values())


@pytest.mark.long
def test_the_quota_holds_on_three_workers_and_moves_with_the_load(three: Cluster) -> None:
    first, second, *_ = leaders(three)
    load = Load(three, "limited")
    load.partitions = list(range(12))
    with load:
        time.sleep(5)
        wait_until(lambda: 0.8 < load.share(3) < 1.15, 3 * ATTEMPTS, what="the quota on three workers")
        for _ in range(ATTEMPTS):
            load.partitions = first
            time.sleep(3.5)
            load.partitions = second
            time.sleep(3.5)
            on_one_worker = load.share(2.5)
            while_it_moves = load.share(7)
            if 0.8 < on_one_worker < 1.15 and 0.85 < while_it_moves < 1.1:
                return
            load.partitions = list(range(12))
            time.sleep(3)
        pytest.fail(f"shares of the quota: {on_one_worker=}, {while_it_moves=}")


@pytest.mark.long
def test_a_consumer_gets_its_quota(three: Cluster) -> None:
    """A response can contain the quota of one second."""
    producer = Producer({"bootstrap.servers": three.bootstrap, "client.id": "free", "linger.ms": 5})
    for number in range(8 * RATE // len(VALUE)):
        producer.produce("load", VALUE, partition=number % 12)
    assert producer.flush(20) == 0
    for _ in range(ATTEMPTS):
        if 2 < (received := quotas_in_three_seconds(three)) < (3 + 1) * 1.05:
            return
    pytest.fail(f"it received the quota of {received} s in 3 s")


def quotas_in_three_seconds(cluster: Cluster) -> float:
    """Consume for 5 s. Return the bytes of the last 3 s, in quotas of a second."""
    consumer = Consumer(
        {
            "bootstrap.servers": cluster.bootstrap,
            "client.id": "limited",
            "group.id": "g",
            "auto.offset.reset": "earliest",
            "fetch.wait.max.ms": 50,
        }
    )
    consumer.assign([TopicPartition("load", partition, 0) for partition in range(12)])
    sizes: list[tuple[float, int]] = []
    end_s = time.monotonic() + 5
    while time.monotonic() < end_s:
        sizes += [(time.monotonic(), len(each.value())) for each in consumer.consume(100, 0.1)]
    consumer.close()
    return sum(size for at_s, size in sizes if at_s > end_s - 3) / RATE


def test_only_the_client_with_a_quota_is_throttled(three: Cluster) -> None:
    set_quota(three, "--client-id", "slow", "--produce", "100kB")

    def is_throttled(client_id: str) -> bool:
        pauses: list[object] = []
        producer = Producer(
            {"bootstrap.servers": three.bootstrap, "client.id": client_id, "throttle_cb": pauses.append}
        )
        for _ in range(30):
            producer.produce("load", VALUE, partition=0)
        assert producer.flush(30) == 0
        return bool(pauses)

    wait_until(lambda: is_throttled("slow"), what="the worker knows the quota")
    assert not is_throttled("free")


@pytest.mark.long
def test_another_client_is_not_limited(three: Cluster) -> None:
    load = Load(three, "free")
    load.partitions = list(range(12))
    with load:
        wait_until(lambda: load.share(1) > 2, what="twice the quota of others")


@pytest.mark.parametrize("count", quick_and_long(500, 800))
def test_a_client_that_does_not_pause_is_limited_too(three: Cluster, count: int) -> None:
    """kafka-python ignores throttle times."""
    producer = KafkaProducer(bootstrap_servers=three.bootstrap, client_id="limited", batch_size=50_000, linger_ms=5)
    begin_s = time.monotonic()
    futures = [producer.send("load", VALUE, partition=number % 12) for number in range(count)]
    for future in futures:
        future.get(20)
    duration_s = time.monotonic() - begin_s
    producer.close()
    assert duration_s > (count * len(VALUE) / RATE - 1) * 0.8
