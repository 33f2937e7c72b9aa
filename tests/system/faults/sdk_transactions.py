"""Transactions of the SDK: a writer, and a chain from one topic to another."""

import asyncio
import contextlib
import random
from collections import defaultdict
from dataclasses import replace
from typing import Any

from redbroker import Aborted, Consumer, Producer
from redbroker.base.errors import KafkaError
from redbroker.client.consumer.work import Work
from tests.system.faults.history import payload, value_of
from tests.system.faults.place import (
    ABORTED_EVERY,
    DELIVERY_S,
    RECEIPTS,
    RECORDS_MAX,
    RETRY_S,
    SPREAD,
    TRANSACTION_TIMEOUT_S,
    Place,
)
from tests.system.faults.sdk_clients import Jumps, OptionsOf


class OnPurpose(Exception):
    """Aborts a transaction."""


async def sdk_transactions(place: Place, options_of: OptionsOf = lambda _: {}) -> None:
    """One or two batches in each of three partitions per transaction. Every third one is aborted on purpose.

    So batches of other producers come between them, and a read can begin inside a transaction.
    """
    place.writes(acks=-1, idempotent=True, transactional=True)
    settings: dict[str, Any] = {
        "transactional_id": place.name,
        "transaction_timeout_ms": TRANSACTION_TIMEOUT_S * 1_000,
        "delivery_timeout_ms": int(DELIVERY_S * 1_000),
    }
    turn = 0
    async with Producer(place.url, replicas=1, **settings) as producer:
        while not place.stop.is_set():
            turn += 1
            partitions = [(turn + index) % place.partitions for index in range(SPREAD)]
            rounds = random.randint(1, 2)
            values = {partition: place.next_values(partition, rounds) for partition in partitions}
            commit = turn % ABORTED_EVERY > 0
            offsets: dict[str, int] = {}
            outcome = "fail"  # until it asks to commit
            try:
                async with producer.transaction() as transaction:
                    for index in range(rounds):
                        sent = {}
                        for partition, some in values.items():
                            value = some[index]
                            options = options_of(value)
                            sent[value] = transaction.send(place.topic, payload(value), partition=partition, **options)
                        offsets |= {value: (await each).offset for value, each in sent.items()}
                        await asyncio.sleep(random.uniform(0, SPREAD / place.rate))
                    logs = {place.log(partition): some for partition, some in values.items()}
                    place.history.add("transaction", "invoke", commit=commit, values=logs)
                    if not commit:
                        raise OnPurpose
                    outcome = "info"
                outcome = "ok"
            except OnPurpose:
                pass
            except KafkaError as error:
                outcome = "fail" if isinstance(error, Aborted) else outcome
                place.history.add("error", "info", error=str(error))
            for partition, some in values.items():
                found = list(map(offsets.get, some))
                place.history.add("send", outcome, log=place.log(partition), values=some, offsets=found)
            await asyncio.sleep(SPREAD / place.rate)


async def sdk_chains(place: Place) -> None:
    """Write one record for each committed record, in a transaction with the offsets.

    If the group takes partitions away, the SDK aborts by itself, and reads the records again. So each outcome is
    unknown here; the checker compares the committed offsets with the results.
    """
    group_id = f"{place.topic}-sdk"
    place.reads(group_id)
    place.writes(acks=-1, idempotent=True, transactional=True)
    output = replace(place, topic=RECEIPTS, numbers=defaultdict(int))
    limits = {"transaction_timeout_ms": TRANSACTION_TIMEOUT_S * 1_000, "delivery_timeout_ms": int(DELIVERY_S * 1_000)}

    async def steadily() -> None:
        while True:
            try:
                async for work in consumer.transactions(producer, RECORDS_MAX):
                    await passed_on(place, output, group_id, work)
            except KafkaError as error:
                place.history.add("error", "info", error=str(error))
                await asyncio.sleep(RETRY_S)

    async with (
        Producer(place.url, replicas=1, **limits) as producer,
        Consumer(storage=place.url, group_id=group_id, auto_offset_reset="earliest") as consumer,
    ):
        consumer.subscribe([place.topic], listener=Jumps(place))
        working = asyncio.create_task(steadily())
        stopped = asyncio.create_task(place.stopped())
        await asyncio.wait({working, stopped}, return_when=asyncio.FIRST_COMPLETED)
        working.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await working


async def passed_on(place: Place, output: Place, group_id: str, work: Work) -> None:
    """One transaction of a chain, and its lines in the history."""
    records: dict[int, list[Any]] = defaultdict(list)
    for each in work:
        records[each.partition].append((each.offset, each.leader_epoch, value_of(each.value)))
    values = {}
    inputs = {}
    for partition, some in records.items():
        place.history.add("poll", "ok", log=place.log(partition), records=some)
        log = output.log(partition)
        values[log] = output.next_values(partition, len(some))
        inputs[log] = [place.log(partition), [offset for offset, *_ in some]]
        for value in values[log]:
            work.send(output.topic, payload(value), partition=partition)
    place.history.add("transaction", "invoke", commit=True, values=values, group=group_id, inputs=inputs)
    try:
        await work.commit()
    finally:
        for log, some in values.items():
            place.history.add("send", "info", log=log, values=some)
