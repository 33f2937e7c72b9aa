"""The Kafka cluster that a mirror reads: its topics, records and committed offsets.

librdkafka reads them, with every kind of TLS and login that Kafka has. Its calls block, so they run in threads.
"""

from __future__ import annotations

import asyncio
import logging
import warnings
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any, NamedTuple, TypeVar

from redbroker.base.errors import ErrorCode, KafkaError, UsageError, install_fix, raised
from redbroker.base.types import TopicPartition, record_name, split_into_chunks
from redbroker.wire.record_set import Record

T = TypeVar("T")

TIMEOUT_S = 10.0
MESSAGES_MAX = 5_000
READ_S = 0.1
QUEUED_KIB_MAX = 32 * 1024
GROUPS_AT_ONCE = 20
# librdkafka's codes
PARTITION_EOF = -191
AUTO_OFFSET_RESET = -140
NO_LEADERS = -156

log = logging.getLogger(__name__)


class Written(NamedTuple):
    """What Kafka has got since the last read.

    `ends` has partitions whose records are all read, and their next offset. `failed` has those that cannot be read.
    OFFSET_OUT_OF_RANGE means that the next offset does not exist.
    """

    records: dict[TopicPartition, list[Record]]
    ends: dict[TopicPartition, int]
    failed: dict[TopicPartition, KafkaError]


class Source:
    """A connection to `servers`. `options` are librdkafka's, for example for TLS and logins."""

    def __init__(self, servers: str, options: Mapping[str, str]) -> None:
        try:
            import confluent_kafka.admin
        except ImportError:
            raise UsageError(f"a mirror needs the package confluent-kafka. fix: {install_fix('mirror')}") from None
        self.servers = servers
        self._kafka: Any = confluent_kafka
        self._error = ""  # the latest one that librdkafka has reported
        common: dict[str, Any] = {"client.id": "redbroker-mirror", **options, "bootstrap.servers": servers}
        common |= {"error_cb": self._failed, "log_level": 0}  # it would log a lost connection every second
        reading = {
            "group.id": "redbroker-mirror",  # required, but never used: the mirror assigns its partitions itself
            "enable.auto.commit": False,
            "enable.auto.offset.store": False,
            "isolation.level": "read_committed",
            "auto.offset.reset": "error",
            "enable.partition.eof": True,
            "queued.max.messages.kbytes": QUEUED_KIB_MAX,
        }
        try:
            self._admin: Any = confluent_kafka.admin.AdminClient(common)
            self._consumer: Any = confluent_kafka.Consumer({**common, **reading})
        except (confluent_kafka.KafkaException, TypeError, ValueError) as error:
            raise UsageError(f"librdkafka rejects an option: {_reason(error)}") from None
        self._thread = ThreadPoolExecutor(1, "mirror")  # a consumer may only be used by one thread at a time

    async def close(self) -> None:
        """Close the connection."""
        await self._in_thread(self._close)
        self._thread.shutdown(wait=False)

    def _close(self) -> None:
        self._consumer.close()
        # They refer to `_failed`, and so to each other. If the garbage collector deleted them in one of librdkafka's
        # threads, librdkafka would abort the process.
        self._consumer = None
        self._admin = None

    # --- topics ------------------------------------------------------------------------------------------------------

    async def list_topics(self) -> dict[str, int]:
        """All topics with their numbers of partitions. Raises KafkaError if Kafka does not know them at the moment."""
        found = await self._checked(asyncio.to_thread(self._admin.list_topics, timeout=TIMEOUT_S))
        for topic in found.topics.values():
            if topic.error is not None and _broker_error(topic.error).retriable:
                raise _broker_error(topic.error)
        return {name: len(topic.partitions) for name, topic in found.topics.items() if topic.error is None}

    async def load_topic_ids(self, names: Iterable[str]) -> dict[str, str | KafkaError]:
        """The ids of topics. A topic that is created again has another one. Kafka before 2.8 has none."""
        wanted = list(names)
        if not wanted:
            return {}
        answers = self._admin.describe_topics(self._kafka.TopicCollection(wanted), request_timeout=TIMEOUT_S)
        found = {name: await self._caught(answer) for name, answer in answers.items()}
        return {name: each if isinstance(each, KafkaError) else str(each.topic_id) for name, each in found.items()}

    async def configs(self, topic: str) -> dict[str, str]:
        """The configs of a topic that differ from Kafka's defaults: its own ones, and those of the brokers."""
        admin = self._kafka.admin
        resource = admin.ConfigResource(admin.ResourceType.TOPIC, topic)
        found = await self._answer(self._admin.describe_configs([resource])[resource])
        return {
            name: entry.value
            for name, entry in found.items()
            if entry.value is not None and entry.source != admin.ConfigSource.DEFAULT_CONFIG.value
        }

    async def load_start_offsets(self, partitions: Iterable[TopicPartition]) -> dict[TopicPartition, int]:
        """The first offset of each partition. Those that have no leader at the moment are missing."""
        return await self._offsets(partitions, self._kafka.admin.OffsetSpec.earliest())

    async def load_end_offsets(self, partitions: Iterable[TopicPartition]) -> dict[TopicPartition, int]:
        """The high watermark of each partition. Open transactions can begin before it. See also `starts`."""
        return await self._offsets(partitions, self._kafka.admin.OffsetSpec.latest())

    async def _offsets(self, partitions: Iterable[TopicPartition], which: Any) -> dict[TopicPartition, int]:
        wanted = {self._kafka.TopicPartition(*each): which for each in partitions}
        if not wanted:
            return {}
        level = self._kafka.IsolationLevel.READ_UNCOMMITTED
        found = self._admin.list_offsets(wanted, isolation_level=level, request_timeout=TIMEOUT_S)
        answers = await asyncio.gather(*map(self._caught, found.values()))
        offsets = {
            TopicPartition(at.topic, at.partition): each.offset
            for at, each in zip(found, answers, strict=True)
            if not isinstance(each, KafkaError)
        }
        if not offsets and any(each.code is ErrorCode.NETWORK_EXCEPTION for each in answers):
            raised(answers[0])
        return offsets

    # --- records -----------------------------------------------------------------------------------------------------

    async def read_from(self, positions: Mapping[TopicPartition, int]) -> None:
        """Read these partitions, from these offsets on, and no others."""
        wanted = [self._kafka.TopicPartition(*at, offset) for at, offset in positions.items()]
        await self._in_thread(self._consumer.assign, wanted)

    async def read(self) -> Written:
        """The next records of all partitions."""
        return await self._in_thread(self._read)

    def _read(self) -> Written:
        found = Written(defaultdict(list), {}, {})
        for message in self._consumer.consume(MESSAGES_MAX, READ_S):
            at = TopicPartition(message.topic(), message.partition())
            error = message.error()
            if error is None:
                try:
                    headers = message.headers() or ()
                except (SystemError, UnicodeDecodeError):
                    what = f"record {record_name(*at, message.offset())} has a header whose name is not UTF-8"
                    found.failed[at] = KafkaError(ErrorCode.INVALID_RECORD, what)
                    continue
                _, ms = message.timestamp()
                found.records[at].append(Record(message.offset(), ms, message.key(), message.value(), headers))
            elif error.code() == PARTITION_EOF:
                found.ends[at] = message.offset()
            elif error.code() == AUTO_OFFSET_RESET:
                found.failed[at] = KafkaError(ErrorCode.OFFSET_OUT_OF_RANGE, error.str())
            elif error.code() > 0 and at.topic:  # librdkafka itself handles errors without a partition
                found.failed[at] = _broker_error(error)
        return found

    # --- groups ------------------------------------------------------------------------------------------------------

    async def load_committed_offsets(self) -> dict[str, dict[TopicPartition, int] | KafkaError]:
        """The committed offsets of all groups. They have no metadata, because librdkafka returns it incorrectly."""
        listed = await self._answer(self._admin.list_consumer_groups(request_timeout=TIMEOUT_S))
        names = sorted({group.group_id for group in listed.valid} | await self._other_groups())
        found: dict[str, dict[TopicPartition, int] | KafkaError] = {}
        for some in split_into_chunks(names, GROUPS_AT_ONCE):
            found.update(zip(some, await asyncio.gather(*map(self._committed_by, some)), strict=True))
        return found

    async def _other_groups(self) -> set[str]:
        """The groups that do not use the classic protocol, which describes them as Dead.

        Streams groups (KIP-1071) are among them. `list_consumer_groups` leaves them out, but an older call finds them.
        """
        warnings.filterwarnings("ignore", r"list_groups\(\) is deprecated", DeprecationWarning)
        try:
            described = await self._checked(asyncio.to_thread(self._admin.list_groups, timeout=TIMEOUT_S))
        except KafkaError as error:  # one broker that is down must not stop the other groups
            log.warning("The offsets of streams groups are not copied this time: %s", error.message)
            return set()
        return {group.id for group in described if group.state == "Dead"}

    async def commit(self, group: str, offsets: Mapping[TopicPartition, int]) -> None:
        """Commit offsets for a group that has no members in Kafka."""
        wanted = [self._kafka.TopicPartition(*at, offset) for at, offset in offsets.items()]
        request = self._kafka.ConsumerGroupTopicPartitions(group, wanted)
        [answer] = self._admin.alter_consumer_group_offsets([request], request_timeout=TIMEOUT_S).values()
        for each in (await self._answer(answer)).topic_partitions:
            if each.error is not None:
                raise _broker_error(each.error)

    async def _committed_by(self, group: str) -> dict[TopicPartition, int] | KafkaError:
        request = self._kafka.ConsumerGroupTopicPartitions(group)
        [answer] = self._admin.list_consumer_group_offsets([request], request_timeout=TIMEOUT_S).values()
        found = await self._caught(answer)
        if isinstance(found, KafkaError):
            return {} if found.code is ErrorCode.GROUP_ID_NOT_FOUND else found  # a share group has no offsets
        return {
            TopicPartition(each.topic, each.partition): each.offset
            for each in found.topic_partitions
            if each.error is None and each.offset >= 0
        }

    # --- private -----------------------------------------------------------------------------------------------------

    def _in_thread(self, call: Callable[..., T], *args: Any) -> Awaitable[T]:
        return self._checked(asyncio.get_running_loop().run_in_executor(self._thread, call, *args))

    def _answer(self, future: Future[Any]) -> Awaitable[Any]:
        return self._checked(asyncio.wrap_future(future))

    async def _caught(self, future: Future[Any]) -> Any:
        """The answer or its KafkaError, so that one topic or group does not stop all others."""
        try:
            return await self._answer(future)
        except KafkaError as error:
            return error

    async def _checked(self, answer: Awaitable[T]) -> T:
        try:
            return await answer
        except self._kafka.KafkaException as error:
            if error.args[0].code() > 0:
                raise _broker_error(error.args[0]) from None
            if error.args[0].code() == NO_LEADERS:
                raise KafkaError(ErrorCode.LEADER_NOT_AVAILABLE, "Kafka has no leader for the partitions") from None
            self._admin.poll(0)  # calls `_failed`
            more = f" ({self._error})" if self._error else ""
            raise KafkaError(
                ErrorCode.NETWORK_EXCEPTION,
                f"Kafka at {self.servers} does not answer: {_reason(error)}{more}. fix: check the address, and --config"
                " for TLS and logins.",
            ) from None

    def _failed(self, error: Any) -> None:
        self._error = error.str()


def _broker_error(error: Any) -> KafkaError:
    """The error that a broker has returned."""
    code = error.code()
    known = code in ErrorCode.__members__.values()
    return KafkaError(ErrorCode(code) if known else ErrorCode.UNKNOWN_SERVER_ERROR, f"Kafka returned: {error.str()}")


def _reason(error: Exception) -> str:
    """The text of an exception of librdkafka."""
    [first, *_] = error.args or (error,)
    return str(first.str() if hasattr(first, "str") else first)
