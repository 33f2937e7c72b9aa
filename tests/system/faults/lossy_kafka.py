"""Three brokers of Apache Kafka as the storage of a run, and their faults.

The topics that handlers read have two copies, on the first two brokers. So an unclean election can take their last
records while most controllers run. Groups, transactions, queues and outputs have three copies, and lose nothing.
"""

import contextlib
import time
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path

from confluent_kafka import ElectionType, KafkaException, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic, PartitionMetadata

from tests.support.kafka_brokers import START_S, Broker, kafka_brokers
from tests.support.kafka_jars import VERSION, jars
from tests.support.servers import Server, wait_until
from tests.system.faults.drawn_options import ServiceOptions
from tests.system.faults.nemesis import Begin, Fault, Nemesis
from tests.system.faults.place import QUIET
from tests.system.faults.services import stopped_services

REQUEST_S = 5.0
POLL_S = 0.5
NO_LEADER = -1


class LossyKafka:
    """The brokers. `topics` are those that an unclean election truncates."""

    nodes: Sequence[Server] = ()
    """It has no Redis servers."""
    name = f"Apache Kafka {VERSION}"

    def __init__(self, brokers: list[Broker]) -> None:
        self.brokers = brokers
        self.topics: list[str] = []
        self.url = "kafka://" + ",".join(broker.address for broker in brokers)

    @property
    def faults(self) -> dict[str, Begin]:
        """The faults of this storage, by name."""
        return {
            "kill-broker": self.kill_broker,
            "rolling-restart": self.restart_in_turn,
            "unclean-election": self.elect_uncleanly,
            "unclean-election-unseen": partial(self.elect_uncleanly, is_unseen=True),
        }

    def create_topics(self, services: Sequence[ServiceOptions]) -> None:
        """Create the topics that the handlers read."""
        node_ids = [broker.node_id for broker in self.brokers[:2]]
        topics = []
        for service in services:
            count = service.handler.partitions
            topics.append(NewTopic(service.name, count, replica_assignment=[node_ids] * count))
            self.topics.append(service.name)
        admin = self._connect()
        for creation in admin.create_topics(topics, request_timeout=START_S).values():
            creation.result()

    def heal(self) -> None:
        """Start the dead brokers, and wait until all copies of all partitions are in sync."""
        for broker in self.brokers:
            broker.start()
        for broker in self.brokers:
            broker.wait_ready()
        self._wait_for_partitions(lambda partition: len(partition.isrs) == len(partition.replicas), "are in sync")

    def kill_broker(self, nemesis: Nemesis) -> Fault:
        """kill -9; other brokers take over its partitions, groups and transactions."""
        victim = nemesis.random.choice(self.brokers)
        victim.kill()
        return Fault(victim.address, victim.start)

    def restart_in_turn(self, nemesis: Nemesis) -> Fault:
        """Each broker stops cleanly and starts again, when all copies are in sync."""
        self.heal()
        for broker in self.brokers:
            broker.shut_down()
            self.heal()
        return Fault("every broker")

    def elect_uncleanly(self, nemesis: Nemesis, *, is_unseen: bool = False) -> Fault:
        """One copy is dead while the other acknowledges records. That one dies, and the first becomes the leader.

        With `is_unseen`, half of the services are stopped meanwhile. So they find the loss when they start.
        """
        self.heal()
        stale, current = nemesis.random.sample(self.brokers[:2], 2)
        since_s = time.monotonic()
        stale.kill()
        self._wait_for_partitions(lambda partition: partition.isrs == [current.node_id], "have one copy", self.topics)
        time.sleep(nemesis.random.uniform(*nemesis.held_s))
        with stopped_services(nemesis) if is_unseen else contextlib.nullcontext():
            down_s = time.monotonic()
            current.kill()
            stale.start()
            stale.wait_ready()
            wait_until(lambda: self._try_election(stale), START_S, "the stale copies are elected")
            nemesis.history.add("went-back", "info", since=since_s, down=down_s, topics=self.topics, groups=[])
        return Fault(stale.address, current.start)

    def _try_election(self, leader: Broker) -> bool:
        """Return whether `leader` leads all partitions of `topics`. If not, request an unclean election of them."""
        partitions = self._load_partitions(self.topics)
        if partitions and all(partition.leader == leader.node_id for partition in partitions.values()):
            return True
        leaderless = [TopicPartition(*name) for name, partition in partitions.items() if partition.leader == NO_LEADER]
        if leaderless:
            admin = self._connect()
            with contextlib.suppress(KafkaException):
                # With `request_timeout`, confluent-kafka raises SystemError.
                admin.elect_leaders(ElectionType.UNCLEAN, leaderless).result()
        time.sleep(POLL_S)
        return False

    def _wait_for_partitions(
        self, condition: Callable[[PartitionMetadata], bool], what: str, topics: Sequence[str] | None = None
    ) -> None:
        """Wait until each partition of these topics, or of all topics, meets a condition."""

        def is_met() -> bool:
            time.sleep(POLL_S)
            partitions = self._load_partitions(topics)
            return bool(partitions) and all(map(condition, partitions.values()))

        wait_until(is_met, START_S, f"the partitions {what}")

    def _load_partitions(self, topics: Sequence[str] | None) -> dict[tuple[str, int], PartitionMetadata]:
        """Return the partitions of these topics, or of all topics. Return none if no broker responds."""
        try:
            metadata = self._connect().list_topics(timeout=REQUEST_S)
        except KafkaException:
            return {}
        partitions = {}
        for name, topic in metadata.topics.items():
            if topics is None or name in topics:
                partitions |= {(name, number): partition for number, partition in topic.partitions.items()}
        return partitions

    def _connect(self) -> AdminClient:
        """Return a new client of the running brokers. An older one could wait for a dead broker."""
        addresses = [broker.address for broker in self.brokers if broker.is_running]
        return AdminClient({"bootstrap.servers": ",".join(addresses)}, logger=QUIET)


@contextlib.contextmanager
def lossy_kafka(services: Sequence[ServiceOptions], history: Path) -> Iterator[LossyKafka]:
    """Start the brokers for these services, with logs beside `history`. Raises RuntimeError without Java or Maven."""
    folder = jars()
    if isinstance(folder, str):
        raise RuntimeError(f"Apache Kafka cannot run: {folder}; fix: install Java and Maven")
    with kafka_brokers(folder, log_stem=history) as brokers:
        kafka = LossyKafka(brokers)
        kafka.create_topics(services)
        yield kafka
