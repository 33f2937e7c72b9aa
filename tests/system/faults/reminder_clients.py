"""Clients that send delayed events, alone and in transactions, and their readers.

Workers append the due events of all partitions. The reader on Redis competes with them for half of the partitions.
"""

import random
import time
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

from redbroker import Consumer, TopicPartition
from tests.system.faults.history import read_history, value_of
from tests.system.faults.place import REMINDERS, Place
from tests.system.faults.sdk_clients import sdk_writes, written_down
from tests.system.faults.sdk_transactions import sdk_transactions

DELAYS_S = ((0.0, 0.0), (0.0, 0.2), (0.2, 3.0), (3.0, 8.0))
"""Some events are due before their transaction ends, and some wait through a whole fault."""
ORDINARY_SHARE = 0.2
"""So many records of transactions have no delay."""
ARRIVAL_S = 60.0
SURPLUS_S = 3.0
"""For so long after the last due time, an aborted or doubled event has its chance to appear."""


def draw_start(place: Place, value: str) -> dict[str, Any]:
    """Return `delay` or `at` for a send, and write to the history before which time no reader may get it."""
    delay_s = round(random.uniform(*random.choice(DELAYS_S)), 3)
    place.history.add("remind", "invoke", value=value, due=time.monotonic() + delay_s)
    delay = timedelta(seconds=delay_s)
    return random.choice([{"delay": delay}, {"at": datetime.now(UTC) + delay}])


async def reminders_writes(place: Place) -> None:
    await sdk_writes(place, options_of=lambda value: draw_start(place, value))


async def reminders_transactions(place: Place) -> None:
    def draw_options(value: str) -> dict[str, Any]:
        return {} if random.random() < ORDINARY_SHARE else draw_start(place, value)

    await sdk_transactions(place, options_of=draw_options)


async def reminders_reads(place: Place) -> None:
    """Read every second partition on Redis, or all of them through the workers."""
    place.reads()
    partitions = range(0, place.partitions, 2 if place.direct else 1)
    async with Consumer(storage=place.url, auto_offset_reset="earliest") as consumer:
        consumer.assign([TopicPartition(place.topic, partition) for partition in partitions])
        await written_down(place, consumer)


async def wait_for_reminders(url: str, history: Path, partitions: int) -> None:
    """Read until all events are due and the acknowledged ones have arrived, or until `ARRIVAL_S` later."""
    last_due = time.monotonic()
    missing = set()
    for op in read_history(history):
        if op["f"] == "remind":
            last_due = max(last_due, op["due"])
        elif (op["f"], op["type"]) == ("send", "ok") and op["log"].startswith(f"{REMINDERS}:"):
            missing.update(op["values"])
    async with Consumer(storage=url, auto_offset_reset="earliest") as consumer:
        consumer.assign([TopicPartition(REMINDERS, partition) for partition in range(partitions)])
        while time.monotonic() < last_due + (ARRIVAL_S if missing else SURPLUS_S):
            records = await consumer.getmany(1_000, timeout_ms=100)
            missing -= {value_of(record.value) for record in records}
