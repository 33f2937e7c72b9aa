"""Errors of the SDK's clients. Most of them carry the record."""

import contextlib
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
    "to_ordinary_exception",
]


type RecordFields = tuple[str, Any, Any, Any, int | None, int | None]
"""The fields of a `ProducerRecord`. Each send needs them, and a plain tuple is made faster."""


class ProducerRecord(NamedTuple):
    """A record to send. `partition` and `timestamp_ms` are None until the producer has set them."""

    topic: str
    value: Any = None
    key: Any = None
    headers: Sequence[tuple[str, bytes | None]] = ()
    partition: int | None = None
    timestamp_ms: int | None = None


class DeliveryError(KafkaError):
    """Raised by a producer if a record could not be stored. `.record` is the `ProducerRecord`, `.code` the reason.

    With REQUEST_TIMED_OUT and NOT_ENOUGH_REPLICAS_AFTER_APPEND, the record may still be stored.

        try:
            await producer.send("orders", b"1 x tea")
        except DeliveryError as error:
            print(error.code, error.record.value)
    """

    def __init__(self, code: ErrorCode, message: str, record: ProducerRecord) -> None:
        super().__init__(code, message)
        self.record = record


class SerializationError(DeliveryError):
    """Raised by a send if a key, value or header could not be encoded. The record in `.record` was not sent."""


class DeserializationError(KafkaError):
    """Raised if the key or value of a record could not be decoded. `.record` has its topic, partition and offset."""

    def __init__(self, message: str, record: Any) -> None:
        super().__init__(ErrorCode.INVALID_RECORD, message)
        self.record = record


class BrokenBatchError(KafkaError):
    """Raised by a poll if a stored batch cannot be decoded.

    `first` is its first offset, and `end` the offset after it.
    """

    def __init__(self, error: KafkaError, partition: TopicPartition, batch: bytes, first: int, end: int) -> None:
        super().__init__(error.code, f"{partition}, offsets {first} to {end - 1}: {error.message}")
        self.partition = partition
        self.batch = batch
        self.first = first
        self.end = end


class BufferFullError(KafkaError):
    """Raised by a send if the producer's `buffer_bytes` are in use. The record was not sent.

    Wait with `await producer.ready()`, then send it again.
    """

    def __init__(self, message: str) -> None:
        super().__init__(ErrorCode.REQUEST_TIMED_OUT, message)


class Aborted(KafkaError):
    """Raised at the end of a transaction that was aborted: nothing of it is stored or visible. It can be repeated."""

    def __init__(self, message: str) -> None:
        super().__init__(ErrorCode.TRANSACTION_ABORTABLE, message)


class Fenced(KafkaError):
    """Raised by a transaction if another producer has begun to use the same transactional id.

    This producer can store nothing more in transactions. Stop the process, or give each one its own `transactional_id`.
    """

    def __init__(self, name: str) -> None:
        super().__init__(
            ErrorCode.PRODUCER_FENCED,
            f"Another producer has begun to use transactional id {name!r}, so the transaction of this one is aborted."
            " Fix: stop this process, or give each process its own transactional_id.",
        )


def to_ordinary_exception(error: BaseException) -> Exception:
    """Return the error of a handler in a form that can safely be raised in an asyncio task or set on a future.

    asyncio treats StopIteration specially, and also errors that are no `Exception`, such as KeyboardInterrupt. These
    are wrapped in a RuntimeError. Other errors are returned as they are.
    """
    if isinstance(error, Exception) and not isinstance(error, StopIteration):
        return error
    description = type(error).__name__
    with contextlib.suppress(Exception):  # if its `__repr__` raised here, the future of a thread would never end
        description = repr(error)
    wrapped = RuntimeError(f"The handler raised {description}.")
    wrapped.__cause__ = error
    return wrapped
