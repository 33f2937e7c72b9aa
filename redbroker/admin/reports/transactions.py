"""Reports about transactions, and the checks for aborting one that holds up consumers."""

import asyncio
from collections.abc import Callable
from typing import TYPE_CHECKING, NamedTuple, TypedDict
from uuid import UUID

from redbroker.admin.reports.topics import count_records_in_ranges
from redbroker.base.errors import ErrorCode, KafkaError, suggest_similar_name, value_or_raise
from redbroker.engine.rules.transaction import LATER_STATE, Transaction
from redbroker.security.permissions import Permission

if TYPE_CHECKING:
    from redbroker.admin.reports import ReportRequest
    from redbroker.engine import Engine
    from redbroker.engine.metadata.topic import Topic

FINISH_ATTEMPTS = 5
FINISH_DELAY_S = 0.2
PRODUCERS_MAX = 100_000
"""At most so many producers of a partition are searched for that of a transaction."""


class TransactionRow(TypedDict):
    """The last transaction of a transactional id."""

    transactional_id: str
    state: str
    open_s: float | None
    """For how long it has been open. None if it has ended."""
    timeout_s: float
    producer_id: int
    producer_epoch: int
    topics: list[str]
    groups: list[str]
    """The groups whose offsets it commits."""


class TransactionPartitionRow(TypedDict):
    """A partition of an open transaction. Its offsets are None unless the reader may read the topic."""

    topic: str
    partition: int
    first_offset: int | None
    """Where the transaction begins in this partition. None before its first record there."""
    withheld: int | None
    """The number of records from there on, which consumers with read_committed do not receive yet."""


class TransactionSnapshot(TransactionRow):
    """A transaction with its partitions."""

    partitions: list[TransactionPartitionRow]


class AbortableTransaction(TypedDict):
    """An open transaction whose outcome is not decided yet."""

    number: int
    """Pass it to `Cluster.abort_transaction`, so that no later transaction of the same id is aborted."""
    open_s: float | None


class TransactionStart(NamedTuple):
    """Where a transaction begins in a partition. `offset` is None before its first record there."""

    topic: Topic
    partition: int
    offset: int | None


async def load_all_rows(engine: Engine, request: ReportRequest) -> list[TransactionRow]:
    """Return a row for each transactional id that the reader may see."""
    names = await engine.transactions.list_ids()
    visible_names = [name for name in names if request.sees_transaction(name)]
    transactions = await engine.transactions.get_all(visible_names)
    return [_build_visible_row(engine, name, transaction, request) for name, transaction in transactions.items()]


async def load_snapshot(engine: Engine, request: ReportRequest) -> TransactionSnapshot:
    """Return the last transaction of the requested id, with the partitions that the reader may see.

    As in DescribeProducers, their offsets need the permission Read. Raises TRANSACTIONAL_ID_NOT_FOUND.
    """
    transaction = await load_transaction(engine, request.name, request.sees_transaction)
    visible_partitions = []
    for partition_row in await load_partition_rows(engine, transaction):
        if not request.sees_topic(partition_row["topic"]):
            continue
        if not request.allows(Permission.READ_TOPIC, partition_row["topic"]):
            partition_row["first_offset"] = None
            partition_row["withheld"] = None
        visible_partitions.append(partition_row)
    row = _build_visible_row(engine, request.name, transaction, request)
    return {**row, "partitions": visible_partitions}


async def load_abortable(engine: Engine, request: ReportRequest) -> AbortableTransaction:
    """Return the number and the age of the requested transaction. Raises `KafkaError` unless it can be aborted."""
    transaction = await load_transaction(engine, request.name, request.sees_transaction)
    check_abortable(request.name, transaction)
    row = build_transaction_row(engine, request.name, transaction)
    return {"number": transaction.number, "open_s": row["open_s"]}


def _build_visible_row(engine: Engine, name: str, transaction: Transaction, request: ReportRequest) -> TransactionRow:
    """Return the row of a transaction, without the topics and groups that the reader may not see."""
    row = build_transaction_row(engine, name, transaction)
    row["topics"] = [topic for topic in row["topics"] if request.sees_topic(topic)]
    row["groups"] = [group for group in row["groups"] if request.sees_group(group)]
    return row


def check_abortable(name: str, transaction: Transaction) -> None:
    """Raise `KafkaError` unless a transaction is open, and neither its commit nor its abort has begun.

    It also raises for a state that a newer release has stored, and that this one does not know.
    """
    if not transaction.is_known:
        raise LATER_STATE
    if transaction.deadline_ms is None:  # only an open, undecided transaction has a deadline
        message = f"{name} has no open transaction; its state is {transaction.state}"
        raise KafkaError(ErrorCode.INVALID_TXN_STATE, message)


async def wait_until_finished(engine: Engine, name: str) -> None:
    """Write the markers of a transaction whose outcome is decided, so that consumers can continue.

    CONCURRENT_TRANSACTIONS is retried. After `FINISH_ATTEMPTS` attempts, this returns without an error, and a worker
    writes the missing markers later.
    """
    for _ in range(FINISH_ATTEMPTS):
        try:
            await engine.transactions.finish(name)
            return
        except KafkaError as error:
            if error.code is not ErrorCode.CONCURRENT_TRANSACTIONS:
                raise
            await asyncio.sleep(FINISH_DELAY_S)


async def load_transaction(engine: Engine, name: str, is_visible: Callable[[str], bool] = bool) -> Transaction:
    """Return the last transaction of a transactional id.

    Raises TRANSACTIONAL_ID_NOT_FOUND, whose message suggests a similar id among those that `is_visible` accepts. The
    default, `bool`, accepts every id.
    """
    transaction = await engine.transactions.get(name)
    if transaction is None:
        visible_names = list(filter(is_visible, await engine.transactions.list_ids()))
        suggestion = suggest_similar_name(name, visible_names, "; `redbroker transaction list` shows all.")
        raise KafkaError(ErrorCode.TRANSACTIONAL_ID_NOT_FOUND, f"there is no transactional id {name}{suggestion}")
    return transaction


def build_transaction_row(engine: Engine, name: str, transaction: Transaction) -> TransactionRow:
    """Return the row of a transaction, with all its groups, and all its topics that still exist."""
    topics = {engine.topics.by_id(UUID(topic_id)) for topic_id, _ in transaction.partitions}
    open_s = None
    if transaction.is_open:
        open_s = transaction.open_ms(engine.transactions.now_ms(name)) / 1000
    return {
        "transactional_id": name,
        "state": transaction.state,
        "open_s": open_s,
        "timeout_s": transaction.timeout_ms / 1000,
        "producer_id": transaction.producer.id,
        "producer_epoch": transaction.producer.epoch,
        "topics": sorted(topic.name for topic in topics if topic is not None),
        "groups": sorted(transaction.groups),
    }


async def load_transaction_starts(engine: Engine, transaction: Transaction) -> list[TransactionStart]:
    """Return where an open transaction begins in each of its partitions, in their order. Deleted topics are omitted."""
    partitions = []
    for topic_id, partition in transaction.partitions:
        topic = engine.topics.by_id(UUID(topic_id))
        if topic is not None:
            partitions.append((topic, partition))
    partitions.sort(key=lambda pair: (pair[0].name, pair[1]))
    results = await engine.log.load_producers(partitions, PRODUCERS_MAX)
    starts = []
    for (topic, partition), producers in zip(partitions, results, strict=True):
        producer = next(
            (producer for producer in value_or_raise(producers) if producer.id == transaction.producer.id), None
        )
        first_offset = None
        if producer is not None and producer.first_open_offset >= 0:
            first_offset = producer.first_open_offset
        starts.append(TransactionStart(topic, partition, first_offset))
    return starts


async def load_partition_rows(engine: Engine, transaction: Transaction) -> list[TransactionPartitionRow]:
    """Return a row for each partition of an open transaction. Partitions of deleted topics are left out.

    A row has the transaction's first offset there, and the number of records from that offset on, which read_committed
    consumers cannot receive until the transaction ends.
    """
    starts = await load_transaction_starts(engine, transaction)
    results = await engine.log.bounds([(start.topic, start.partition) for start in starts])
    rows: list[TransactionPartitionRow] = []
    for (topic, partition, first_offset), bounds in zip(starts, results, strict=True):
        high_watermark = value_or_raise(bounds).high_watermark
        ranges = [] if first_offset is None else [(partition, first_offset, high_watermark)]
        withheld = sum(await count_records_in_ranges(engine, topic, ranges))
        rows.append({"topic": topic.name, "partition": partition, "first_offset": first_offset, "withheld": withheld})
    return rows
