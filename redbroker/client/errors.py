"""Errors of the SDK's clients. Most of them carry the record."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.types import TopicPartition

__all__ = [
    "Aborted",
    "BrokenBatchError",
    "BufferFullError",
    "DeliveryError",
    "DeserializationError",
    "Fenced",
    "ProducerRecord",
    "SerializationError",
    "UndeclaredTypeError",
    "as_exception",
]


class ProducerRecord(NamedTuple):
    """A record to send. `partition` and `timestamp_ms` are None until the producer has set them."""

    topic: str
    value: Any = None
    key: Any = None
    headers: Sequence[tuple[str, bytes | None]] = ()
    partition: int | None = None
    timestamp_ms: int | None = None


class DeliveryError(KafkaError):
    """A record could not be stored. `.record` is the `ProducerRecord`, `.code` the reason.

    With REQUEST_TIMED_OUT and NOT_ENOUGH_REPLICAS_AFTER_APPEND, the record may still be stored.
    """

    def __init__(self, code: ErrorCode, message: str, record: ProducerRecord) -> None:
        super().__init__(code, message)
        self.record = record


class SerializationError(DeliveryError):
    """A key, value or header could not be encoded. The record was not sent."""


class UndeclaredTypeError(SerializationError, ValueError, TypeError):
    """The same for a topic that the app does not declare. Earlier versions raised ValueError or TypeError for it."""


class DeserializationError(KafkaError):
    """The key or value of a record could not be decoded. `.record` has topic, partition and offset."""

    def __init__(self, message: str, record: Any) -> None:
        super().__init__(ErrorCode.INVALID_RECORD, message)
        self.record = record


class BrokenBatchError(KafkaError):
    """A stored batch that cannot be decoded. `end` is the offset after it."""

    def __init__(self, error: KafkaError, partition: TopicPartition, batch: bytes, first: int, end: int) -> None:
        super().__init__(error.code, f"{partition}, offsets {first} to {end - 1}: {error.message}")
        self.partition = partition
        self.batch = batch
        self.first = first
        self.end = end


class BufferFullError(KafkaError):
    """`buffer_bytes` are in use, so the record was not sent. `await producer.ready()`, then send it again."""

    def __init__(self, message: str) -> None:
        super().__init__(ErrorCode.REQUEST_TIMED_OUT, message)


class Aborted(KafkaError):
    """A transaction was aborted: nothing of it is stored or visible. Repeat it."""

    def __init__(self, message: str) -> None:
        super().__init__(ErrorCode.TRANSACTION_ABORTABLE, message)


class Fenced(KafkaError):
    """Another producer uses the transactional id, so this one can store nothing more in transactions. Stop."""

    def __init__(self, name: str) -> None:
        super().__init__(
            ErrorCode.PRODUCER_FENCED,
            f"Another producer has begun to use transactional id {name!r}, so the transaction of this one is aborted."
            " Fix: stop this process, or give each process its own transactional_id.",
        )


def as_exception(error: BaseException) -> Exception:
    """The error itself. A RuntimeError for one that asyncio treats specially, such as KeyboardInterrupt."""
    if isinstance(error, Exception) and not isinstance(error, StopIteration):
        return error
    wrapped = RuntimeError(f"The handler raised {error!r}.")
    wrapped.__cause__ = error
    return wrapped
