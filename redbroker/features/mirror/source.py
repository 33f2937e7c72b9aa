"""The Kafka cluster that a mirror reads: its topics, records and committed offsets.

librdkafka reads them, with every kind of TLS and login that Kafka has. Its calls block, so they run in threads.
"""

import asyncio
import logging
import warnings
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any, NamedTuple

from redbroker.base.errors import ErrorCode, KafkaError, UsageError, format_install_advice, value_or_raise
from redbroker.base.types import TopicPartition, format_record_position, split_into_chunks
from redbroker.wire.record_set import Record

TIMEOUT_S = 10.0
MESSAGES_MAX = 5_000
READ_S = 0.1
QUEUED_KIB_MAX = 32 * 1024
GROUPS_AT_ONCE = 20

# librdkafka's own error codes. They are negative, and those of brokers are positive.
PARTITION_EOF = -191
AUTO_OFFSET_RESET = -140
NO_LEADERS = -156

log = logging.getLogger(__name__)


class Polled(NamedTuple):
    """What one read has received from Kafka."""

    records: dict[TopicPartition, list[Record]]
    ends: dict[TopicPartition, int]
    """The partitions whose records are all read, and their next offset."""
    errors: dict[TopicPartition, KafkaError]
    """The partitions that cannot be read. OFFSET_OUT_OF_RANGE means that the next offset does not exist."""


class Source:
    """A connection to `servers`. `options` are librdkafka's, for example for TLS and logins."""

    def __init__(self, servers: str, options: Mapping[str, str]) -> None:
        try:
            import confluent_kafka.admin
        except ImportError:
            raise UsageError(
                f"a mirror needs the package confluent-kafka. fix: {format_install_advice('mirror')}"
            ) from None
        self.servers = servers
        self._kafka: Any = confluent_kafka
        self._last_error = ""  # the latest one that librdkafka has reported
        common_options: dict[str, Any] = {
            "client.id": "redbroker-mirror",
            **options,
            "bootstrap.servers": servers,
            "error_cb": self._remember_error,
            "log_level": 0,  # it would log a lost connection every second
        }
        consumer_options = {
            "group.id": "redbroker-mirror",  # required, but never used: the mirror assigns its partitions itself
            "enable.auto.commit": False,
            "enable.auto.offset.store": False,
            "isolation.level": "read_committed",
            "auto.offset.reset": "error",
            "enable.partition.eof": True,
            "queued.max.messages.kbytes": QUEUED_KIB_MAX,
        }
        try:
            self._admin: Any = confluent_kafka.admin.AdminClient(common_options)
            self._consumer: Any = confluent_kafka.Consumer({**common_options, **consumer_options})
        except (confluent_kafka.KafkaException, TypeError, ValueError) as error:
            raise UsageError(f"librdkafka rejects an option: {_get_message(error)}") from None
        # A consumer may only be used by one thread at a time.
        self._consumer_thread = ThreadPoolExecutor(max_workers=1, thread_name_prefix="mirror")

    async def close(self) -> None:
        """Close the connection."""
        await self._run_in_consumer_thread(self._close_clients)
        self._consumer_thread.shutdown(wait=False)

    def _close_clients(self) -> None:
        """Close the consumer, and release both clients in this thread.

        The clients and this object refer to each other through the callback `_remember_error`, so only the garbage
        collector would free them. If it did that in one of librdkafka's threads, librdkafka would abort the process.
        """
        self._consumer.close()
        self._consumer = None
        self._admin = None

    # --- topics ------------------------------------------------------------------------------------------------------

    async def list_topics(self) -> dict[str, int]:
        """Return all topics with their numbers of partitions.

        Raises `KafkaError` if a topic has a retriable error. Topics with another error are left out.
        """
        metadata = await self._translate_errors(asyncio.to_thread(self._admin.list_topics, timeout=TIMEOUT_S))
        partition_counts = {}
        for name, topic in metadata.topics.items():
            if topic.error is None:
                partition_counts[name] = len(topic.partitions)
                continue
            error = _convert_broker_error(topic.error)
            if error.retriable:
                raise error
        return partition_counts

    async def load_topic_ids(self, names: Iterable[str]) -> dict[str, str | KafkaError]:
        """Return the id or the error of each topic.

        An id is Base64 without padding. librdkafka writes it with `+` and `/`, where Kafka's tools have `-` and `_`.
        A topic that is created again has another id. Kafka before 2.8 has no ids.
        """
        names = list(names)
        if not names:
            return {}
        futures = self._admin.describe_topics(self._kafka.TopicCollection(names), request_timeout=TIMEOUT_S)
        ids: dict[str, str | KafkaError] = {}
        for name, future in futures.items():
            result = await self._await_result_or_error(future)
            ids[name] = result if isinstance(result, KafkaError) else str(result.topic_id)
        return ids

    async def load_configs(self, topic: str) -> dict[str, str]:
        """Return the configs of a topic that are not Kafka's defaults: its own ones, and those of the brokers."""
        admin = self._kafka.admin
        resource = admin.ConfigResource(admin.ResourceType.TOPIC, topic)
        futures = self._admin.describe_configs([resource])
        entries = await self._await_result(futures[resource])
        return {
            name: entry.value
            for name, entry in entries.items()
            if entry.value is not None and entry.source != admin.ConfigSource.DEFAULT_CONFIG.value
        }

    async def load_start_offsets(self, partitions: Iterable[TopicPartition]) -> dict[TopicPartition, int]:
        """Return the first offset of each partition. Those that have no leader at the moment are missing."""
        return await self._list_offsets(partitions, self._kafka.admin.OffsetSpec.earliest())

    async def load_end_offsets(self, partitions: Iterable[TopicPartition]) -> dict[TopicPartition, int]:
        """Return the high watermark of each partition. Those that have no leader at the moment are missing.

        This is not the last stable offset, so records before it can belong to open transactions.
        """
        return await self._list_offsets(partitions, self._kafka.admin.OffsetSpec.latest())

    async def _list_offsets(self, partitions: Iterable[TopicPartition], offset_spec: Any) -> dict[TopicPartition, int]:
        """Return the offset that librdkafka's `OffsetSpec` names in each partition, and omit those that fail.

        If all fail, and Kafka could not be reached for one of them, the first error is raised.
        """
        requests = {self._kafka.TopicPartition(*partition): offset_spec for partition in partitions}
        if not requests:
            return {}
        isolation_level = self._kafka.IsolationLevel.READ_UNCOMMITTED
        futures = self._admin.list_offsets(requests, isolation_level=isolation_level, request_timeout=TIMEOUT_S)
        results = await asyncio.gather(*map(self._await_result_or_error, futures.values()))
        offsets = {}
        errors = []
        for key, result in zip(futures, results, strict=True):
            if isinstance(result, KafkaError):
                errors.append(result)
            else:
                offsets[TopicPartition(key.topic, key.partition)] = result.offset
        if not offsets and any(error.code is ErrorCode.NETWORK_EXCEPTION for error in errors):
            # This always raises.
            value_or_raise(errors[0])
        return offsets

    # --- records -----------------------------------------------------------------------------------------------------

    async def read_from(self, positions: Mapping[TopicPartition, int]) -> None:
        """Let later reads return these partitions, from these offsets on, and no others."""
        assignment = [self._kafka.TopicPartition(*partition, offset) for partition, offset in positions.items()]
        await self._run_in_consumer_thread(self._consumer.assign, assignment)

    async def read(self) -> Polled:
        """Wait up to `READ_S` for the next records of all assigned partitions, and return them."""
        return await self._run_in_consumer_thread(self._poll)

    def _poll(self) -> Polled:
        """Take the next messages of the consumer, and sort them into records, ends and errors. This blocks."""
        polled = Polled(records=defaultdict(list), ends={}, errors={})
        for message in self._consumer.consume(MESSAGES_MAX, READ_S):
            partition = TopicPartition(message.topic(), message.partition())
            error = message.error()
            if error is None:
                try:
                    headers = message.headers() or ()
                except SystemError, UnicodeDecodeError:
                    position = format_record_position(*partition, message.offset())
                    reason = f"record {position} has a header whose name is not UTF-8"
                    polled.errors[partition] = KafkaError(ErrorCode.INVALID_RECORD, reason)
                    continue
                _, time_ms = message.timestamp()
                record = Record(message.offset(), time_ms, message.key(), message.value(), headers)
                polled.records[partition].append(record)
            elif error.code() == PARTITION_EOF:
                polled.ends[partition] = message.offset()
            elif error.code() == AUTO_OFFSET_RESET:
                polled.errors[partition] = KafkaError(ErrorCode.OFFSET_OUT_OF_RANGE, error.str())
            elif error.code() > 0 and partition.topic:  # from a broker; librdkafka handles all others itself
                polled.errors[partition] = _convert_broker_error(error)
        return polled

    # --- groups ------------------------------------------------------------------------------------------------------

    async def load_committed_offsets(self) -> dict[str, dict[TopicPartition, int] | KafkaError]:
        """Return the committed offsets of each group, or its error.

        The metadata of the offsets is left out, because librdkafka returns it incorrectly.
        """
        listing = await self._await_result(self._admin.list_consumer_groups(request_timeout=TIMEOUT_S))
        names = {group.group_id for group in listing.valid}
        names |= await self._list_non_classic_groups()
        offsets_by_group: dict[str, dict[TopicPartition, int] | KafkaError] = {}
        for chunk in split_into_chunks(sorted(names), GROUPS_AT_ONCE):
            results = await asyncio.gather(*map(self._load_group_offsets, chunk))
            offsets_by_group.update(zip(chunk, results, strict=True))
        return offsets_by_group

    async def _list_non_classic_groups(self) -> set[str]:
        """Return the names of the groups that do not use the classic protocol, such as streams groups (KIP-1071).

        `list_consumer_groups` leaves streams groups out. The deprecated `list_groups` finds them, and reports every
        group that is not a classic one with the state Dead. After an error, this logs a warning and returns no groups.
        """
        warnings.filterwarnings("ignore", r"list_groups\(\) is deprecated", DeprecationWarning)
        try:
            groups = await self._translate_errors(asyncio.to_thread(self._admin.list_groups, timeout=TIMEOUT_S))
        except KafkaError as error:  # one broker that is down must not stop the other groups
            log.warning("The offsets of streams groups are not copied this time: %s", error.message)
            return set()
        return {group.id for group in groups if group.state == "Dead"}

    async def commit(self, group: str, offsets: Mapping[TopicPartition, int]) -> None:
        """Commit offsets in Kafka for a group that has no members there. Raises the first error of a partition."""
        partitions = [self._kafka.TopicPartition(*partition, offset) for partition, offset in offsets.items()]
        request = self._kafka.ConsumerGroupTopicPartitions(group, partitions)
        [future] = self._admin.alter_consumer_group_offsets([request], request_timeout=TIMEOUT_S).values()
        response = await self._await_result(future)
        for result in response.topic_partitions:
            if result.error is not None:
                raise _convert_broker_error(result.error)

    async def _load_group_offsets(self, group: str) -> dict[TopicPartition, int] | KafkaError:
        """Return the committed offsets of a group, or its error. Partitions with an error are left out."""
        request = self._kafka.ConsumerGroupTopicPartitions(group)
        [future] = self._admin.list_consumer_group_offsets([request], request_timeout=TIMEOUT_S).values()
        response = await self._await_result_or_error(future)
        if isinstance(response, KafkaError):
            return {} if response.code is ErrorCode.GROUP_ID_NOT_FOUND else response  # a share group has no offsets
        return {
            TopicPartition(result.topic, result.partition): result.offset
            for result in response.topic_partitions
            if result.error is None and result.offset >= 0
        }

    # --- private -----------------------------------------------------------------------------------------------------

    def _run_in_consumer_thread[T](self, function: Callable[..., T], *args: Any) -> Awaitable[T]:
        """Start a blocking call of the consumer in its thread. Awaiting it raises its errors as `KafkaError`."""
        future = asyncio.get_running_loop().run_in_executor(self._consumer_thread, function, *args)
        return self._translate_errors(future)

    def _await_result(self, future: Future[Any]) -> Awaitable[Any]:
        """Make a future of the admin client awaitable. Awaiting it raises librdkafka's errors as `KafkaError`."""
        return self._translate_errors(asyncio.wrap_future(future))

    async def _await_result_or_error(self, future: Future[Any]) -> Any:
        """Return the result of a future, or its `KafkaError`, so that one topic or group does not stop all others."""
        try:
            return await self._await_result(future)
        except KafkaError as error:
            return error

    async def _translate_errors[T](self, call: Awaitable[T]) -> T:
        """Await a call of librdkafka, and raise its errors as `KafkaError`.

        An error of a broker keeps its code. librdkafka's own errors mean that Kafka has no leader or cannot be reached.
        """
        try:
            return await call
        except self._kafka.KafkaException as exception:
            error = exception.args[0]
            if error.code() > 0:  # codes of brokers are positive, and librdkafka's own are negative
                raise _convert_broker_error(error) from None
            if error.code() == NO_LEADERS:
                raise KafkaError(ErrorCode.LEADER_NOT_AVAILABLE, "Kafka has no leader for the partitions") from None
            # Run pending callbacks without waiting, so that `_remember_error` gets the latest error.
            self._admin.poll(0)
            details = f" ({self._last_error})" if self._last_error else ""
            raise KafkaError(
                ErrorCode.NETWORK_EXCEPTION,
                f"Kafka at {self.servers} does not answer: {_get_message(exception)}{details}. fix: check the address,"
                " and --config for TLS and logins.",
            ) from None

    def _remember_error(self, error: Any) -> None:
        """Keep an error that librdkafka reports to its callback. It often says why a later call fails."""
        self._last_error = error.str()


def _convert_broker_error(error: Any) -> KafkaError:
    """Convert an error that a broker has returned to librdkafka. An unknown code becomes UNKNOWN_SERVER_ERROR."""
    try:
        code = ErrorCode(error.code())
    except ValueError:
        code = ErrorCode.UNKNOWN_SERVER_ERROR
    return KafkaError(code, f"Kafka returned: {error.str()}")


def _get_message(exception: Exception) -> str:
    """Return the message of an exception of librdkafka. Its first argument is an error object, or a string."""
    cause = exception.args[0] if exception.args else exception
    return str(cause.str() if hasattr(cause, "str") else cause)
