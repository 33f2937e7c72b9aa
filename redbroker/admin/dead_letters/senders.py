"""Sends dead letters, and stores which were sent: over Redis, or through the Kafka port."""

from functools import partial
from typing import TYPE_CHECKING, Protocol

from redbroker.admin.cluster import DELIVERY_TIMEOUT_MS
from redbroker.admin.dead_letters.partitions import choose_resend_partition
from redbroker.admin.letter_closers import LetterCloser, PortLetterCloser, RedisLetterCloser
from redbroker.admin.over_redis import OverRedis
from redbroker.admin.remote.producer import PortProducer
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.client.producer.producer import Producer
from redbroker.engine.interface import require_redis

if TYPE_CHECKING:
    from redbroker.admin.caller import Caller
    from redbroker.admin.dead_letters.letters import DeadLetter
    from redbroker.admin.extensions import AdminExtensions
    from redbroker.admin.remote.through_port import ThroughPort
    from redbroker.client.connection import Connection
    from redbroker.engine.metadata.topic import Topic


class Sender(LetterCloser, Protocol):
    """Sends the dead letters of one topic to their original topics, and stores which were sent."""

    @property
    def producer(self) -> Producer | PortProducer: ...

    async def send(self, dead_letter: DeadLetter) -> str:
        """Send a dead letter; a job keeps its unique string. Return why it was not sent, or an empty string."""


class RedisSender(RedisLetterCloser):
    """A `Sender` with the SDK's producer."""

    def __init__(
        self, connection: Connection, extensions: AdminExtensions, topic: Topic, caller: Caller | None = None
    ) -> None:
        super().__init__(OverRedis(require_redis(connection.engine), extensions, caller), topic)
        self.producer = Producer(connection, delivery_timeout_ms=DELIVERY_TIMEOUT_MS)

    async def send(self, dead_letter: DeadLetter) -> str:
        """Send a dead letter to its original topic. Return why it was not sent, or an empty string.

        A job with a unique string is added to its queue, unless an unfinished job has that string. A job that was sent
        with `result=` and has failed keeps its id, and its stored result says that it waits again.
        """
        engine = self._engine
        history = dead_letter.history
        record = dead_letter.record._replace(headers=dead_letter.headers)
        topic = await engine.topics.find(history.topic)
        if topic is None:
            raise KafkaError(ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, f"there is no topic {history.topic}")
        partition = choose_resend_partition(dead_letter, topic)
        append = partial(
            self.producer.send, topic.name, record.value, key=record.key, headers=record.headers, partition=partition
        )
        jobs = self.cluster.extensions.job_resender
        if jobs.has_stored_state(record):
            return await jobs.resend_over_redis(engine, topic, record, history, append)
        await append()
        return ""


class PortSender(PortLetterCloser):
    """A `Sender` with Kafka's requests. The worker writes the audit log in `mark_resent`."""

    def __init__(self, port: ThroughPort, topic: Topic) -> None:
        super().__init__(port, topic)
        self.producer = PortProducer(port, skip_rejected=True)

    async def send(self, dead_letter: DeadLetter) -> str:
        """Send a dead letter to its original topic. Return why it was not sent, or an empty string.

        Through the Kafka port, a job with a unique string always gets a new id. A job that was also sent with `result=`
        needs its old id, under which its result is stored. So such a job is not sent.
        """
        record = dead_letter.record._replace(headers=dead_letter.headers)
        topic = self.cluster.get_topics()[dead_letter.history.topic]
        jobs = self.cluster.extensions.job_resender
        if jobs.is_unique(record):
            return await jobs.resend_through_port(self.cluster.connection, topic, record, dead_letter.history)
        partition = choose_resend_partition(dead_letter, topic)
        await self.producer.send(topic.name, record.value, key=record.key, headers=record.headers, partition=partition)
        return ""
