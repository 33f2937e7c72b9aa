"""The scenario of the group tests of all clients: a topic with a constant load, and members that join and leave.

No record may be missing. A record may only be processed twice if its member crashed before the commit, or if the commit
was rejected. In the end, the group must have committed the high watermark of every partition.
"""

import asyncio
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from confluent_kafka import Consumer, ConsumerGroupTopicPartitions, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic

from examples.clients import QUIET
from redbroker.app.wiring.engine import open_engine
from redbroker.settings.config import Settings
from tests.kafka_clients.conftest import Cluster
from tests.support.group_members import Member

PARTITIONS = 6
SESSION_MS = 3_000
HEARTBEAT_MS = 300
SETTLE_S = 60.0


class Load:
    """Produces about 120 numbered records a second to all partitions, until it is stopped."""

    def __init__(self, cluster: Cluster, topic: str) -> None:
        self.sent = 0
        self.failed: list[str] = []
        self._stopping = threading.Event()
        self._topic = topic
        self._producer = Producer({"bootstrap.servers": cluster.bootstrap, "enable.idempotence": True}, logger=QUIET)
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def _run(self) -> None:
        while not self._stopping.wait(0.1):  # each turn is a request to each worker, and a commit of each member
            for _ in range(2 * PARTITIONS):
                self._producer.produce(
                    self._topic, b"%d" % self.sent, partition=self.sent % PARTITIONS, on_delivery=self._count_error
                )
                self.sent += 1
            self._producer.poll(0)

    def _count_error(self, error: Any, _message: Any) -> None:
        if error is not None:
            self.failed.append(str(error))

    def stop(self) -> None:
        """Wait until all records are acknowledged."""
        self._stopping.set()
        self._thread.join()
        assert self._producer.flush(30) == 0
        assert not self.failed


class Scene:
    """A topic and a group with its members."""

    def __init__(self, cluster: Cluster, client: str, topic: str, **config: Any) -> None:
        self.cluster = cluster
        self.client = client
        self.topic = topic
        self.config = config
        self.group = f"group of {topic}"
        self.members: list[Member] = []
        self.load: Load | None = None

    def join(self, **config: Any) -> Member:
        """Start another member."""
        given = {
            "bootstrap": self.cluster.bootstrap,
            "group": self.group,
            "topic": self.topic,
            "storage": self.cluster.storage_url,
            "session_timeout_ms": SESSION_MS,
            "heartbeat_ms": HEARTBEAT_MS,
            **self.config,
            **config,
        }
        client = given.pop("client", self.client)
        self.members.append(Member(client, **given))
        return self.members[-1]

    def settled(self, *members: Member, within_s: float = SETTLE_S) -> float:
        """Wait until these members have all partitions, and return the seconds."""

        def shared_out() -> bool:
            held = sorted(partition for each in members for partition in each.assigned)
            return held == list(range(PARTITIONS)) and all(each.assigned for each in members)

        return self.wait(shared_out, "the partitions are shared out", within_s)

    def wait_for_commits(self) -> None:
        """Wait until each partition has a committed offset. Call this before a worker is killed.

        Without one, librdkafka (2.16) asks the leader where to begin. If that is dead, a rebalance makes it ask again.
        When the earlier request fails at last, it applies auto.offset.reset again, although it has read records since.
        """
        self.wait(lambda: min(self.committed()) >= 0, "each partition has a committed offset")

    def wait(self, condition: Callable[[], bool], what: str, within_s: float = SETTLE_S) -> float:
        """Wait for a condition, and return the seconds."""
        began = time.monotonic()
        while not condition():
            assert time.monotonic() - began < within_s, f"not within {within_s} s: {what}: {self.members}"
            time.sleep(0.02)
        return time.monotonic() - began

    def processed(self) -> Counter[int]:
        """Return how often each number was processed."""
        return Counter(number for each in self.members for _, _, number in each.records)

    def history_of(self, numbers: set[int]) -> str:
        """Return who processed these numbers, between all changes of assignments. Two offsets: it was stored twice."""
        events: list[tuple[float, int, str]] = []
        for place, each in enumerate(self.members):
            events += [(at, place, f"has {partitions}") for at, partitions in each.assignment_history]
            events += [
                (at, place, f"number {number}, partition {partition}, offset {offset}")
                for at, (partition, offset, number) in zip(each.times, each.records, strict=False)
                if number in numbers
            ]
        lines = [f"{at:.3f} member {place}: {what}" for at, place, what in sorted(events)]
        return "\n".join(lines + [f"member {place}: {each}" for place, each in enumerate(self.members)])

    def committed(self) -> list[int]:
        """Return the committed offsets by partition."""
        admin = AdminClient({"bootstrap.servers": self.cluster.bootstrap}, logger=QUIET)
        [answer] = admin.list_consumer_group_offsets([ConsumerGroupTopicPartitions(self.group)]).values()
        offsets = {each.partition: each.offset for each in answer.result(20).topic_partitions}
        return [offsets.get(partition, -1) for partition in range(PARTITIONS)]

    def epochs(self) -> tuple[int, dict[str, int]]:
        """Return the generation or epoch of the group, and those of its members (-1 in classic groups), from Redis."""

        async def read() -> tuple[int, dict[str, int]]:
            async with open_engine(Settings(storage_url=self.cluster.storage_url)) as engine:
                group = await engine.groups.get(self.group)
                assert group is not None
                return group.epoch, {member_id: each.epoch for member_id, each in group.build_sessions().items()}

        return asyncio.run(read())

    def ends(self) -> list[int]:
        """Return the high watermark of each partition."""
        consumer = Consumer({"bootstrap.servers": self.cluster.bootstrap, "group.id": "observer"}, logger=QUIET)
        try:
            partitions = [TopicPartition(self.topic, partition) for partition in range(PARTITIONS)]
            return [consumer.get_watermark_offsets(each, 20)[1] for each in partitions]
        finally:
            consumer.close()

    def finish(self, *members: Member) -> None:
        """Stop the load, wait until these members have read all records and left, and check the result."""
        assert self.load
        self.load.stop()
        sent = self.load.sent
        self.wait(lambda: len(self.processed()) == sent, "everything is processed")
        for each in members:
            each.leave()
        times = self.processed()
        assert set(times) == set(range(sent))
        doubtful = {number for each in self.members for number in each.doubtful}
        repeated = {number for number, count in times.items() if count > 1}
        assert repeated <= doubtful, f"processed twice:\n{self.history_of(repeated - doubtful)}"
        assert self.ends() == [len(range(partition, sent, PARTITIONS)) for partition in range(PARTITIONS)]
        for partition, (offset, end) in enumerate(zip(self.committed(), self.ends(), strict=True)):
            assert offset <= end  # a rebalance can reject the last commit, and no later record repeats it
            assert set(range(partition, sent, PARTITIONS)[max(0, offset) :]) <= doubtful


@contextmanager
def a_scene(cluster: Cluster, client: str, topic: str, **config: Any) -> Iterator[Scene]:
    """Run a load and members during the block."""
    admin = AdminClient({"bootstrap.servers": cluster.bootstrap}, logger=QUIET)
    admin.create_topics([NewTopic(topic, PARTITIONS, -1)])[topic].result(20)
    scene = Scene(cluster, client, topic, **config)
    scene.load = Load(cluster, topic)
    try:
        yield scene
    finally:
        if not scene.load.failed:
            scene.load._stopping.set()
        for each in scene.members:
            each.close()


def members_come_and_go(cluster: Cluster, client: str, topic: str, **config: Any) -> None:
    """Three members join, one leaves, one crashes, and both return, during a constant load."""
    with a_scene(cluster, client, topic, **config) as scene:
        first = scene.join()
        scene.settled(first)
        second = scene.join(session_timeout_ms=SESSION_MS, will_crash=True)
        third = scene.join()
        scene.settled(first, second, third)
        third.leave()
        scene.settled(first, second)
        second.kill()
        scene.settled(first)
        fourth = scene.join()
        fifth = scene.join()
        scene.settled(first, fourth, fifth)
        scene.finish(first, fourth, fifth)
