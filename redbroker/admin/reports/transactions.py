"""Reports about transactions, and how to end one that holds up consumers."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import TYPE_CHECKING, Any
from uuid import UUID

from redbroker.admin.reports.topics import records_in_ranges
from redbroker.base.errors import ErrorCode, KafkaError, did_you_mean, raised
from redbroker.machines.transaction import LATER_STATE, Transaction
from redbroker.security.permissions import Permission

if TYPE_CHECKING:
    from redbroker.admin.reports import Question
    from redbroker.engine import Engine
    from redbroker.engine.metadata.topic import Topic

ATTEMPTS = 5
PRODUCERS_MAX = 100_000


async def rows(engine: Engine, asked: Question) -> list[dict[str, Any]]:
    """The `row` of each visible transactional id."""
    names = list(filter(asked.sees_transaction, await engine.transactions.names()))
    found = await engine.transactions.get_all(names)
    return [_visible(row(engine, name, each), asked) for name, each in found.items()]


async def snapshot(engine: Engine, asked: Question) -> dict[str, Any]:
    """The `row` of a transactional id, with its `partitions`. As in DescribeProducers, their offsets need Read."""
    found = await existing(engine, asked.name, asked.sees_transaction)
    visible = [
        each if asked.allows(Permission.READ_TOPIC, each["topic"]) else each | {"first_offset": None, "withheld": None}
        for each in await partitions(engine, found)
        if asked.sees_topic(each["topic"])
    ]
    return _visible(row(engine, asked.name, found), asked) | {"partitions": visible}


async def abortable(engine: Engine, asked: Question) -> dict[str, Any]:
    """{number, open_s} of a transaction that can be aborted. Raises `KafkaError` for others."""
    found = await existing(engine, asked.name, asked.sees_transaction)
    check_abortable(asked.name, found)
    return {"number": found.number, "open_s": row(engine, asked.name, found)["open_s"]}


def _visible(seen: dict[str, Any], asked: Question) -> dict[str, Any]:
    topics = filter(asked.sees_topic, seen["topics"])
    groups = filter(asked.sees_group, seen["groups"])
    return seen | {"topics": [*topics], "groups": [*groups]}


def check_abortable(name: str, found: Transaction) -> None:
    """Raise `KafkaError` if the transaction is not open, or if its outcome is decided."""
    if not found.is_known:
        raise LATER_STATE
    if found.deadline_ms is None:
        raise KafkaError(ErrorCode.INVALID_TXN_STATE, f"{name} has no open transaction; its state is {found.state}")


async def finish(engine: Engine, name: str) -> None:
    """Wait until consumers can continue. A worker writes the markers that are still missing then."""
    for _ in range(ATTEMPTS):
        try:
            await engine.transactions.finish(name)
            return
        except KafkaError as error:
            if error.code is not ErrorCode.CONCURRENT_TRANSACTIONS:
                raise
            await asyncio.sleep(0.2)


async def existing(engine: Engine, name: str, visible: Callable[[str], bool] = bool) -> Transaction:
    """The last transaction of an id. Raises TRANSACTIONAL_ID_NOT_FOUND, with a similar id that is `visible`."""
    found = await engine.transactions.get(name)
    if found is None:
        others = list(filter(visible, await engine.transactions.names()))
        meant = did_you_mean(name, others, "; `redbroker transaction list` shows all.")
        raise KafkaError(ErrorCode.TRANSACTIONAL_ID_NOT_FOUND, f"there is no transactional id {name}{meant}")
    return found


def row(engine: Engine, name: str, found: Transaction) -> dict[str, Any]:
    """A transaction as one JSON value. `open_s` is null if it has ended."""
    topics = {engine.topics.by_id(UUID(topic_id)) for topic_id, _ in found.partitions}
    return {
        "transactional_id": name,
        "state": found.state,
        "open_s": found.open_ms(engine.transactions.now_ms(name)) / 1000 if found.is_open else None,
        "timeout_s": found.timeout_ms / 1000,
        "producer_id": found.producer.id,
        "producer_epoch": found.producer.epoch,
        "topics": sorted(topic.name for topic in topics if topic is not None),
        "groups": sorted(found.groups),
    }


async def first_offsets(engine: Engine, found: Transaction) -> list[tuple[Topic, int, int | None]]:
    """The partitions of an open transaction, and where it begins in each: None before its first record there."""
    topics = ((engine.topics.by_id(UUID(topic_id)), number) for topic_id, number in found.partitions)
    wanted = sorted(
        ((topic, number) for topic, number in topics if topic is not None), key=lambda each: (each[0].name, each[1])
    )
    places = []
    for (topic, number), known in zip(wanted, await engine.log.producers(wanted, PRODUCERS_MAX), strict=True):
        offsets = [each.first_open_offset for each in raised(known) if each.id == found.producer.id]
        places.append((topic, number, offsets[0] if offsets and offsets[0] >= 0 else None))
    return places


async def partitions(engine: Engine, found: Transaction) -> list[dict[str, Any]]:
    """A row for each partition of an open transaction, without those of deleted topics.

    `first_offset` is where the transaction begins there, and null before its first record. `withheld` is the number of
    records from there on.
    """
    places = await first_offsets(engine, found)
    bounds = await engine.log.bounds([(topic, number) for topic, number, _ in places])
    rows = []
    for (topic, number, first), bound in zip(places, bounds, strict=True):
        end = raised(bound).high_watermark
        withheld = sum(await records_in_ranges(engine, topic, [] if first is None else [(number, first, end)]))
        rows.append({"topic": topic.name, "partition": number, "first_offset": first, "withheld": withheld})
    return rows
