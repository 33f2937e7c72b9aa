"""Leader epochs while a Redis master is away and leaders move, with librdkafka as the client.

Clients ignore metadata with an older leader epoch than they know, including the new leader in it. A worker that cannot
reach the master returns the last epoch it knows. That may be older than another worker's, or -1 if it knows none.
"""

import asyncio
import logging
import re
import time
import urllib.request
from collections.abc import Iterator
from contextlib import closing
from typing import Any

import pytest
from confluent_kafka import Consumer, Producer, TopicPartition

from examples.clients import QUIET, create_topic
from examples.processes import Process, stop_all
from redbroker.app.wiring.engine import open_engine
from redbroker.base.types import TopicPartition as OwnPartition
from redbroker.broker.state.leader_epochs import UNKNOWN, LeaderEpochs
from redbroker.engine.metadata.rendezvous import Rendezvous, Worker
from redbroker.engine.slots import key_slot
from redbroker.settings.config import Settings
from tests.support.clusters import Cluster, a_cluster
from tests.support.servers import Server, wait_until
from tests.support.truncation import start_epoch
from tests.support.waiting import until
from tests.support.wire_client import WireClient

pytestmark = pytest.mark.slow


PARTITIONS = 12
SILENT_S = 8.0
"""How long the client's requests are counted while a master hangs."""
LEADERS_MOVE_S = 5.5
"""worker_timeout_ms, plus the client's pauses and reserve for a busy machine."""
METADATA_PER_S = 12
"""librdkafka requests metadata for a partition without a leader after at least 100 ms (retry.backoff.ms)."""
ONE_COPY = {"min.insync.replicas": "1"}


class Lines(logging.Handler):
    """The log lines of librdkafka."""

    def __init__(self) -> None:
        super().__init__()
        self.lines: list[str] = []
        self.logger = logging.Logger("librdkafka", logging.DEBUG)
        self.logger.addHandler(self)

    def emit(self, record: logging.LogRecord) -> None:
        self.lines.append(record.getMessage())

    def count(self, pattern: str) -> int:
        return sum(1 for line in self.lines if re.search(pattern, line))


class Pair:
    """Two workers, `first` and `second` by node id, on a cluster whose masters fail one by one.

    The second one runs from `start_second` on.
    """

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.workers: list[Process] = []
        self.owners = Rendezvous([Worker(0, "", 0), Worker(1, "", 0)])
        self.first = self._start()

    def start_second(self) -> None:
        self.second = self._start()

    def _start(self) -> Process:
        worker = Process("worker", "--storage", self.cluster.url, "--port", "0", "--http-port", "0")
        self.workers.append(worker)
        return worker

    def master(self, topic: str, partition: int) -> Server:
        return self.cluster.master_of(key_slot(f"rb:{{{topic}:{partition}}}:state".encode()))

    def led_by(self, node_id: int, topic: str) -> list[int]:
        return [index for index in range(PARTITIONS) if self.owners.owner(f"{topic}:{index}").node_id == node_id]

    @property
    def home(self) -> Server:
        """The master with the list of live workers."""
        return self.cluster.master_of(key_slot(b"rb:{meta}:workers"))

    def asked(self, worker: Process) -> float:
        """The number of Metadata requests that a worker has answered."""
        with urllib.request.urlopen(f"http://{worker.http}/metrics", timeout=5) as page:
            lines = page.read().decode().splitlines()
        counts = [line for line in lines if line.startswith("redbroker_requests_total") and 'api="Metadata"' in line]
        return sum(float(line.rsplit(" ", 1)[1]) for line in counts)


@pytest.fixture
def timeout_s() -> int:
    """storage_timeout_ms: how long a worker waits for a master that hangs."""
    return 8


@pytest.fixture
def pair(timeout_s: int, monkeypatch: pytest.MonkeyPatch) -> Iterator[Pair]:
    monkeypatch.setenv("REDBROKER_STORAGE_TIMEOUT_MS", str(timeout_s * 1_000))
    with a_cluster(3, 1, "--cluster-require-full-coverage", "no") as cluster:
        pair = Pair(cluster)
        try:
            yield pair
        finally:
            stop_all(pair.workers)


def read_epochs(worker: Process, topic: str) -> dict[int, int]:
    """Return a topic's leader epochs by partition, as a worker has them. librdkafka would choose the worker itself.

    If Redis is slow, the worker returns older epochs, or `UNKNOWN`.
    """

    async def ask() -> dict[int, int]:
        host, _, port = worker.address.rpartition(":")
        client = WireClient(host, int(port))
        response = await client.ask("Metadata", 9, topics=[{"name": topic}])
        client.close()
        return {partition.partition_index: partition.leader_epoch for partition in response.topics[0].partitions}

    return asyncio.run(ask())


def produce(address: str, topic: str, partition: int, values: list[bytes]) -> None:
    producer = Producer({"bootstrap.servers": address, "acks": 1}, logger=QUIET)
    delivered: list[Any] = []
    for value in values:
        producer.produce(topic, value, partition=partition, on_delivery=lambda error, _: delivered.append(error))
    assert producer.flush(20) == 0
    assert delivered == [None] * len(values)


def polled(consumer: Consumer, wanted: int, within_s: float = 20.0) -> list[tuple[int, bytes]]:
    """`count` records, by offset; errors that the client retries by itself are ignored."""
    found: list[tuple[int, bytes]] = []
    deadline = time.monotonic() + within_s
    while len(found) < wanted and time.monotonic() < deadline:
        message = consumer.poll(0.1)
        if message is not None and message.error() is None:
            found.append((message.offset() or 0, message.value() or b""))
    return found


async def test_new_epochs_of_healthy_masters_are_read_while_another_master_hangs() -> None:
    """A read that has begun before must not delay the next one until it times out."""
    timeout_s = 20
    with a_cluster(3, 0, "--cluster-node-timeout", "60000") as cluster:
        settings = Settings(storage_url=cluster.url, storage_timeout_ms=timeout_s * 1_000)
        async with open_engine(settings) as engine:
            topic = await engine.topics.create("orders", PARTITIONS, ONE_COPY)
            bounds = await engine.log.bounds([(topic, index) for index in range(PARTITIONS)])
            home = cluster.master_of(key_slot(b"rb:{meta}:workers"))
            masters = [cluster.master_of(key_slot(b"rb:{orders:%d}:state" % index)) for index in range(PARTITIONS)]
            served = masters.index(home)
            next(master for master in masters if master is not home).stop()
            epochs = LeaderEpochs(engine)

            async def load_epoch() -> int:
                [topic_epochs] = await epochs.load([topic])
                return topic_epochs[served]

            async def has_old_epoch() -> bool:
                return await load_epoch() == bounds[served].leader_epoch

            async def has_new_epoch() -> bool:
                return await load_epoch() > bounds[served].leader_epoch

            await until(has_old_epoch)
            await start_epoch(engine.storage, OwnPartition("orders", served))
            await until(has_new_epoch, timeout_s * 0.75)
            cluster.heal()


@pytest.mark.parametrize(
    ("timeout_s", "move_s_max"),
    [
        pytest.param(30, 25, id="before the timeout"),
        pytest.param(
            8,
            LEADERS_MOVE_S,
            id="soon",
            marks=[pytest.mark.long, pytest.mark.flaky(reruns=1, reason="measures a pause")],
        ),
    ],
)
def test_partitions_of_healthy_masters_move_while_another_master_hangs(pair: Pair, move_s_max: float) -> None:
    """Old epochs of the master that hangs must not cause a flood of metadata requests.

    The client chooses which worker it asks, and the first one would then read the new epochs. So until the master
    hangs, the client knows only another topic.
    """
    pair.start_second()
    for topic in ("moved", "other"):
        create_topic(pair.first.address, topic, PARTITIONS, ONE_COPY)
    wait_until(lambda: UNKNOWN not in read_epochs(pair.first, "moved").values(), what="the first worker has the epochs")
    old_epochs = read_epochs(pair.first, "moved")
    moving = pair.led_by(1, "moved")
    lost = next(index for index in moving if pair.master("moved", index) is not pair.home)
    silent = pair.master("moved", lost)
    served = next(index for index in moving if pair.master("moved", index) is not silent)
    near = next(index for index in pair.led_by(0, "other") if pair.master("other", index) is silent)
    far = next(index for index in pair.led_by(1, "other") if pair.master("other", index) is not silent)
    for index in (lost, served):
        pair.cluster.failover(key_slot(f"rb:{{moved:{index}}}:state".encode()))
    wait_until(pair.cluster.healthy, what="the old masters follow")

    def second_has_new_epochs() -> bool:
        """The first read starts a new epoch, which is replicated a moment later."""
        epochs = read_epochs(pair.second, "moved")
        return all(epochs[index] > old_epochs[index] for index in (lost, served))

    wait_until(second_has_new_epochs, what="the second worker has the new epochs")

    log_lines = Lines()
    settings = {"bootstrap.servers": pair.second.address, "debug": "topic,metadata"}
    producer = Producer(
        {**settings, "enable.idempotence": False, "message.timeout.ms": 60_000}, logger=log_lines.logger
    )
    acknowledged: list[Any] = []

    def send_one(partition: int, topic: str = "moved") -> None:
        producer.produce(topic, b"x", partition=partition, on_delivery=lambda error, _: acknowledged.append(error))

    def knows_new_epochs() -> bool:
        producer.list_topics("moved", 10)
        producer.poll(0)
        new = r"applying leader-id update -?1 -> 1 \(epoch \d{4,}\)"
        return all(log_lines.count(rf"moved \[{index}\]: {new}") for index in (lost, served))

    for index in (near, far):  # connects the client to both workers, and the first one to the master that will hang
        send_one(index, "other")
    assert producer.flush(10) == 0
    # The client asks the worker that it has used last, but it compares whole seconds, and breaks a tie at random.
    time.sleep(1.5)

    master = pair.master("moved", lost)
    for server in (pair.cluster.replica_of(master), master):
        server.stop()
    for index, topic in ((far, "other"), (served, "moved")):  # now it has used the second worker last
        send_one(index, topic)
        assert producer.flush(10) == 0
    wait_until(knows_new_epochs, what="the client has asked the second worker")
    asked = pair.asked(pair.first)
    began = time.monotonic()
    pair.second.kill()
    send_one(served)
    assert producer.flush(move_s_max) == 0
    taken_s = time.monotonic() - began
    send_one(lost)
    producer.flush(SILENT_S)
    asked_per_s = (pair.asked(pair.first) - asked) / (time.monotonic() - began)

    assert acknowledged == [None] * 5
    assert log_lines.count(rf"moved \[{lost}\]: ignoring outdated metadata update"), "nothing here was older"
    assert taken_s < move_s_max
    assert asked_per_s < METADATA_PER_S
    pair.cluster.heal()
    assert producer.flush(20) == 0
    assert acknowledged == [None] * 6


def test_a_consumer_of_a_worker_without_epochs_detects_lost_records(
    pair: Pair, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The master dies, and then the leader. The other worker started in between, so it returns epoch -1.

    Before the leader dies, the client must be connected to the other worker. Otherwise librdkafka forgets all workers
    and epochs, and connects to its bootstrap servers again (metadata.recovery.strategy).
    """
    create_topic(pair.first.address, "cut", PARTITIONS, ONE_COPY)
    partition = next(index for index in pair.led_by(0, "cut") if pair.master("cut", index) is not pair.home)
    master = pair.master("cut", partition)
    other = next(index for index in pair.led_by(1, "cut") if pair.master("cut", index) is not master)
    replica = pair.cluster.replica_of(master)
    kept, doomed, new = ([b"%s %d" % (what, i) for i in range(5)] for what in (b"kept", b"doomed", b"new"))
    produce(pair.first.address, "cut", partition, kept)
    wait_until(lambda: replica.info("master_repl_offset") == master.info("master_repl_offset"), what="replication")
    replica.stop()
    master.command("CLIENT", "KILL", "TYPE", "replica")
    produce(pair.first.address, "cut", partition, doomed)

    log_lines = Lines()
    settings = {"bootstrap.servers": pair.first.address, "group.id": "g", "auto.offset.reset": "earliest"}
    consumer = Consumer(
        {**settings, "enable.auto.commit": False, "topic.metadata.refresh.interval.ms": 200, "debug": "topic"},
        logger=log_lines.logger,
    )
    with closing(consumer):
        # The client will connect to the second worker for the other partition, which stays empty.
        consumer.assign([TopicPartition("cut", index, 0) for index in (partition, other)])
        assert [value for _, value in polled(consumer, 10)] == kept + doomed
        master.kill()
        monkeypatch.setenv("REDBROKER_STORAGE_TIMEOUT_MS", "1000")  # how long the start waits for the dead master
        pair.start_second()
        wait_until(lambda: pair.asked(pair.second), what="the client uses both workers")
        pair.first.kill()
        moved = rf"cut \[{partition}\]: applying leader-id update 0 -> 1 \(epoch (-?\d+)\)"
        wait_until(lambda: polled(consumer, 1, 0.2) == [] and log_lines.count(moved), what="the other worker leads")
        assert log_lines.count(moved.replace(r"(-?\d+)", "-1")), "the other worker knew an epoch"
        replica.cont()
        produce(pair.second.address, "cut", partition, new)
        assert polled(consumer, 5) == list(enumerate(new, 5))
