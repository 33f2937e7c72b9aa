"""An app with streams as a client of a run. Several processes share its work, and faults kill and pause them, too.

    orders ─┬─► copies                                         the same values in the same order
            └─► internal topic, by key ─┬─► counts             1, 2, 3 … for each key
                                        │     └─► recounts     the same behind a second internal topic
                                        ├─► windows            the same for each key and second
                                        └─► finals, and late   together the last value of each closed window

    events ─► internal topics, by key ──► joined, rows, visits   as if one process had all events in the order of time

`find_anomalies` compares these topics at the end. Each record must have each of its effects exactly once.
"""

import asyncio
import time
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Iterator
from datetime import timedelta
from random import Random

import orjson

from redbroker import Producer, RedBroker, tumbling
from redbroker.base.errors import KafkaError
from redbroker.engine import Engine
from redbroker.engine.log.log import Read, ReadResult
from redbroker.wire.records import Record, iter_records, read_header
from tests.features.streams.flows import END, Event, add_flows, expected_results
from tests.support.apps import instance_of
from tests.support.streams import until_settled
from tests.system.faults.history import History
from tests.system.faults.place import COPIES, DELIVERY_S, EVENTS, ORDERS, RETRY_S, Place

COUNTS = "counts"
RECOUNTS = "recounts"
WINDOWS = "windows"
FINALS = "finals"
LATE = "late"
KEYS = 50
SECOND_MS = 1_000
USERS = 50
STEP_MS = 8_000
BEFORE_MS = 1_800_000
FINISH_S = 45.0
READ_S = 30.0


def orders_app(storage: str) -> RedBroker:
    """The app of all processes."""
    app = RedBroker(storage, application_id="faults", replicas=1, session_timeout_ms=6_000)
    for name in (COPIES, COUNTS, RECOUNTS, WINDOWS, FINALS, LATE):
        app.topic(name, key=str, value=bytes if name in (COPIES, LATE) else int, partitions=4)
    orders = app.stream(ORDERS, key=bytes, value=bytes)
    orders.map(lambda value: value).to(COPIES)
    keyed = orders.select_key(lambda value: str(hash_of(value) % KEYS)).repartition().group_by_key()
    counts = keyed.count(store=COUNTS)
    counts.to(COUNTS)
    counts.to_stream().repartition(name=RECOUNTS).to(RECOUNTS)
    second = timedelta(milliseconds=SECOND_MS)
    keyed.windowed_by(tumbling(second, grace=timedelta(hours=1))).count(store=WINDOWS).to(WINDOWS)
    keyed.windowed_by(tumbling(second, grace=second), late=LATE).final().count(store=FINALS).to(FINALS)
    add_flows(app, EVENTS, partitions=4)
    return app


def hash_of(value: bytes) -> int:
    """The number in a value: `<writer>:<log>:<number>|…`."""
    return int(value.partition(b"|")[0].rpartition(b":")[2])


async def streams(place: Place) -> None:
    """Run one process of the app."""
    while not place.stop.is_set():
        app = orders_app(place.storage)
        try:
            await app.__aenter__()
        except KafkaError as error:  # Redis may be down when a killed process starts again
            place.history.add("error", "info", error=str(error))
            await asyncio.sleep(RETRY_S)
            continue
        try:
            while not place.stop.is_set() and instance_of(app).failure is None:
                streams = instance_of(app).streams
                if streams and any(task.commits.number for task in streams.tasks.values()):
                    place.history.add("ready", "ok")
                await asyncio.sleep(1)
        finally:
            await app.__aexit__(None, None, None)
        if instance_of(app).failure is not None:
            raise instance_of(app).failure
        return


async def events_writes(place: Place) -> None:
    """Send events in steps of 8 s: quickly those of the last half hour, and then live ones.

    Each step is stored before the next one begins. Events of one key are so far apart that their order is certain.
    """
    dice = Random(place.name)
    now_ms = int(time.time() * 1_000) - BEFORE_MS
    step = 0

    async def send(events: list[Event]) -> None:
        async with asyncio.TaskGroup() as sending:
            for each in sorted(events):
                value = orjson.dumps([*each.value, each.kind])
                sending.create_task(producer.send(EVENTS, value, partition=each.partition, timestamp_ms=each.time_ms))

    async with Producer(place.storage, replicas=1, delivery_timeout_ms=int(DELIVERY_S * 1_000)) as producer:
        while not place.stop.is_set():
            await send(
                [
                    Event(now_ms + dice.randrange(1_000), dice.choice("ab"), dice.randrange(4), f"{user}-{step // 10}")
                    for user in range(USERS)
                    if dice.random() < 0.7
                ]
            )
            place.history.add("ready", "ok")
            now_ms = now_ms + STEP_MS
            step = step + 1
            await asyncio.sleep(max(USERS / place.rate, now_ms / 1_000 - time.time()))
        await send([Event(now_ms + 10 * STEP_MS, kind, partition, END) for kind in "ab" for partition in range(4)])


# --- after the run -------------------------------------------------------------------------------------------------


async def finish_streams(storage: str) -> None:
    """Process everything that the processes of the run have left."""
    async with orders_app(storage) as app:
        await until_settled(app, FINISH_S)


async def find_anomalies(engine: Engine, history: History) -> None:
    """Compare the outputs with the orders, and with the events. Each anomaly becomes a line of the history."""

    def anomaly(name: str, example: str) -> None:
        history.add("anomaly", "ok", name=name, example=example)

    orders = await read(engine, ORDERS)
    copies = await read(engine, COPIES)
    for partition, sent in enumerate(orders):
        expected = [each.value for each in sent]
        found = [each.value for each in copies[partition]]
        if expected != found:
            lost = Counter(expected) - Counter(found)
            more = Counter(found) - Counter(expected)
            kind = "stream-lost" if lost else "stream-duplicate" if more else "stream-reordered"
            anomaly(kind, f"{COPIES}:{partition}: {lost.total()} lost, {more.total()} too many of {len(expected)}")

    totals: dict[str, Counter[str]] = {}
    for name in (COUNTS, WINDOWS, RECOUNTS):
        values = defaultdict[str, list[int]](list)
        for key, record in keyed(await read(engine, name)):
            values[key].append(int(record.value or b""))
        for key, some in values.items():
            if some != list(range(1, len(some) + 1)):
                anomaly("stream-miscount", f"{name} of {key}: {some[:20]}")
        totals[name] = Counter({key: len(some) for key, some in values.items()})
    keys = Counter(str(hash_of(each.value or b"") % KEYS) for some in orders for each in some)
    for name in sorted(totals.keys() - {WINDOWS}):
        if totals[name] != keys:
            anomaly("stream-miscount", f"{name}: {totals[name].total()} of {keys.total()}")
    if totals[WINDOWS].total() != keys.total():
        anomaly("stream-miscount", f"{WINDOWS}: {totals[WINDOWS].total()} of {keys.total()}")

    late = Counter[str]()
    for key, record in keyed(await read(engine, LATE)):
        start = record.timestamp // SECOND_MS * SECOND_MS
        late[f"{key}@{start}/{start + SECOND_MS}"] += 1
    finals = Counter[str]()
    for key, record in keyed(await read(engine, FINALS)):
        if finals[key]:
            anomaly("stream-duplicate", f"{FINALS}: two results of {key}")
        finals[key] = int(record.value or b"")
        if finals[key] + late[key] != totals[WINDOWS][key]:
            anomaly("stream-miscount", f"{FINALS} of {key}: {finals[key]} + {late[key]} of {totals[WINDOWS][key]}")
    history.add("note", "info", name="streams", error=f"{keys.total()} orders, {len(finals)} finals, {len(late)} late")
    async for example in wrong_results(engine):
        anomaly("stream-wrong", example)


async def wrong_results(engine: Engine) -> AsyncIterator[str]:
    """Compare the results of `add_flows` with the model."""
    events = []
    for partition, some in enumerate(await read(engine, EVENTS)):
        for record in some:
            key, time_ms, kind = orjson.loads(record.value or b"")
            events.append(Event(time_ms, kind, partition, key))
    for output, wanted in expected_results(events).items():
        assert wanted
        values = Counter((record.value or b"").decode() for _, record in keyed(await read(engine, output)))
        found = Counter({value: count for value, count in values.items() if f'"{END}"' not in value})
        if found != wanted:
            missing = wanted - found
            wrong = found - wanted
            example = f"{missing.total()} missing: {sorted(missing)[:5]}; {wrong.total()} wrong: {sorted(wrong)[:5]}"
            yield f"{output}, {wanted.total()} results: {example}"


def keyed(partitions: list[list[Record]]) -> Iterator[tuple[str, Record]]:
    """All records with their keys."""
    return (((record.key or b"").decode(), record) for some in partitions for record in some)


async def read(engine: Engine, name: str) -> list[list[Record]]:
    """All records of a topic, by partition."""
    topic = await engine.topics.ensure(name)
    found: list[list[Record]] = []
    async with asyncio.timeout(READ_S):
        for partition in range(topic.partitions):
            records: list[Record] = []
            offset = 0
            while True:
                [result] = await engine.log.read([Read(topic, partition, offset, 1 << 22)], max_bytes=1 << 22)
                if isinstance(result, ReadResult) and not result.batches:
                    break
                for stored in result.batches if isinstance(result, ReadResult) else ():
                    offset = stored.next_offset
                    if not read_header(stored.batch).control:
                        records += iter_records(stored.batch)
            found.append(records)
    return found
