"""Kafka's clients: confluent-kafka (librdkafka) and aiokafka, as producers, readers and members of groups."""

import asyncio
import contextlib
import time
from collections import defaultdict
from typing import Any

from tests.system.faults.history import payload, value_of
from tests.system.faults.place import DELIVERY_S, END_S, FRESH_MS, IN_FLIGHT_MAX, QUIET, RETRY_S, Place

COMMIT_S = 0.5

# --- confluent-kafka ------------------------------------------------------------------------------------------


def confluent_writes(place: Place, acks: int = -1) -> None:
    """librdkafka, idempotent with acks=all; a producer with a fatal error is replaced."""
    from confluent_kafka import KafkaException, Producer

    place.writes(acks=acks, idempotent=acks == -1)
    idempotence = {"enable.idempotence": True} if acks == -1 else {"acks": acks, "retries": 0}
    settings = {
        "bootstrap.servers": place.bootstrap,
        "linger.ms": 5,
        "message.timeout.ms": int(DELIVERY_S * 1_000) if acks == -1 else 5_000,
        "retry.backoff.max.ms": 200,
        "reconnect.backoff.max.ms": 500,
        "socket.timeout.ms": 10_000,
        **idempotence,
    }
    answers: dict[int, list[tuple[str, int]]] = defaultdict(list)
    waiting = 0
    broken: list[str] = []

    def delivered(value: str, partition: int, error: Any, message: Any) -> None:
        nonlocal waiting
        waiting -= 1
        if error is None:
            answers[partition].append((value, message.offset()))
        else:
            place.history.add("send", "info", log=place.log(partition), values=[value], error=str(error))

    def write_down() -> None:
        for partition, some in answers.items():
            if some:
                values, offsets = zip(*some, strict=True)
                place.history.add("send", "ok", log=place.log(partition), values=values, offsets=offsets)
                some.clear()

    def failed(error: Any) -> None:
        if error.fatal():
            broken.append(str(error))

    def steadily(producer: Any) -> None:
        """Send to every partition in turn until the end, or until a fatal error."""
        nonlocal waiting
        due = time.monotonic()
        while not (place.stop.is_set() or broken):
            for partition in range(place.partitions):
                if waiting < IN_FLIGHT_MAX:
                    (value,) = place.next_values(partition)
                    waiting += 1
                    producer.produce(
                        place.topic,
                        payload(value),
                        partition=partition,
                        on_delivery=lambda e, m, v=value, p=partition: delivered(v, p, e, m),
                    )
            due = max(due + place.partitions / place.rate, time.monotonic() - 1)
            producer.poll(max(0.001, due - time.monotonic()))
            while time.monotonic() < due:
                producer.poll(max(0.001, due - time.monotonic()))
            write_down()

    while not place.stop.is_set():
        producer = Producer({**settings, "error_cb": failed}, logger=QUIET)
        try:
            steadily(producer)
        except KafkaException as error:  # a sequence error is fatal for an idempotent producer
            broken.append(str(error))
        with contextlib.suppress(KafkaException):
            producer.flush(0.5 if broken else DELIVERY_S)
        write_down()
        if broken:
            place.history.add("error", "info", error=broken[0], fatal=True)
            broken.clear()
            waiting = 0


def confluent_reads(place: Place, group: bool = False) -> None:
    """librdkafka: all partitions assigned manually, or as a member of a group that commits.

    It waits for each commit. With automatic commits, librdkafka repeats one whose connection has closed, also after it
    has sent later ones. So the client itself would move the committed offsets back.
    """
    from confluent_kafka import OFFSET_BEGINNING, Consumer, KafkaError, KafkaException, TopicPartition

    group_id = f"{place.topic}-confluent"
    place.reads(group_id if group else None)
    consumer = Consumer(
        {
            "bootstrap.servers": place.bootstrap,
            "group.id": group_id,
            "enable.auto.commit": False,
            "auto.offset.reset": "earliest",
            "check.crcs": True,
            "fetch.wait.max.ms": 100,
            "session.timeout.ms": 10_000,
            "reconnect.backoff.max.ms": 500,
        },
        logger=QUIET,
    )

    def jumped(_: Any, partitions: list[Any]) -> None:
        for each in partitions:
            place.history.add("jump", "info", log=place.log(each.partition), why="rebalance")

    def commit(*_: Any) -> None:
        try:
            consumer.commit(asynchronous=False)
        except KafkaException as error:
            if error.args[0].code() != KafkaError._NO_OFFSET:
                place.history.add("error", "info", error=str(error))

    due = time.monotonic()
    if group:
        consumer.subscribe([place.topic], on_assign=jumped, on_revoke=commit)
    else:
        consumer.assign([TopicPartition(place.topic, each, OFFSET_BEGINNING) for each in range(place.partitions)])
    while not place.stop.is_set():
        records: dict[int, list[Any]] = defaultdict(list)
        for message in consumer.consume(1_000, timeout=0.1):
            if error := message.error():
                place.history.add("error", "info", error=str(error))
                continue
            epoch = message.leader_epoch()
            records[message.partition() or 0].append(
                (message.offset(), -1 if epoch is None else epoch, value_of(message.value()))
            )
        for partition, some in records.items():
            place.history.add("poll", "ok", log=place.log(partition), records=some)
        if group and time.monotonic() >= due:
            commit()
            due = time.monotonic() + COMMIT_S
    consumer.close()


# --- aiokafka -------------------------------------------------------------------------------------------------


async def aiokafka_writes(place: Place) -> None:
    """aiokafka, idempotent; a producer with a failed send is replaced, because its sequence has a gap."""
    from aiokafka import AIOKafkaProducer

    place.writes(acks=-1, idempotent=True)
    while not place.stop.is_set():
        try:
            producer = AIOKafkaProducer(
                bootstrap_servers=place.bootstrap,
                enable_idempotence=True,
                acks="all",
                request_timeout_ms=20_000,
                metadata_max_age_ms=FRESH_MS,
            )
            await producer.start()
        except Exception as error:
            place.history.add("error", "info", error=repr(error))
            await asyncio.sleep(RETRY_S)
            continue
        waiting: set[asyncio.Future[Any]] = set()
        broken = asyncio.Event()

        def acknowledged(future: asyncio.Future[Any], value: str, partition: int) -> None:
            waiting.discard(future)  # noqa: B023 - this round's
            log = place.log(partition)
            if future.cancelled() or future.exception():
                why = "cancelled" if future.cancelled() else repr(future.exception())
                place.history.add("send", "info", log=log, values=[value], error=why)
                broken.set()  # noqa: B023
            else:
                place.history.add("send", "ok", log=log, values=[value], offsets=[future.result().offset])

        while not (place.stop.is_set() or broken.is_set()):
            for partition in range(place.partitions):
                if len(waiting) >= IN_FLIGHT_MAX:
                    continue
                (value,) = place.next_values(partition)
                try:
                    async with asyncio.timeout(20):
                        future = await producer.send(place.topic, payload(value), partition=partition)
                except Exception as error:
                    place.history.add("send", "info", log=place.log(partition), values=[value], error=repr(error))
                    broken.set()
                    break
                waiting.add(future)
                future.add_done_callback(lambda f, v=value, p=partition: acknowledged(f, v, p))
            await asyncio.sleep(place.partitions / place.rate)
        try:
            async with asyncio.timeout(END_S):
                await producer.stop()
        except Exception as error:
            place.history.add("error", "info", error=repr(error))


async def aiokafka_reads(place: Place) -> None:
    """aiokafka as a member of a group."""
    from aiokafka import AIOKafkaConsumer, ConsumerRebalanceListener

    class Listener(ConsumerRebalanceListener):  # type: ignore[misc]
        async def on_partitions_revoked(self, revoked: Any) -> None:
            pass

        async def on_partitions_assigned(self, assigned: Any) -> None:
            for each in assigned:
                place.history.add("jump", "info", log=place.log(each.partition), why="rebalance")

    group_id = f"{place.topic}-aiokafka"
    place.reads(group_id)
    consumer = AIOKafkaConsumer(
        bootstrap_servers=place.bootstrap,
        group_id=group_id,
        auto_offset_reset="earliest",
        auto_commit_interval_ms=500,
        fetch_max_wait_ms=100,
        metadata_max_age_ms=FRESH_MS,
    )
    consumer.subscribe([place.topic], listener=Listener())
    await consumer.start()
    while not place.stop.is_set():
        try:
            found = await consumer.getmany(timeout_ms=100, max_records=1_000)
        except Exception as error:
            place.history.add("error", "info", error=repr(error))
            await asyncio.sleep(RETRY_S)
            continue
        for partition, some in found.items():
            records = [(each.offset, -1, value_of(each.value)) for each in some]
            place.history.add("poll", "ok", log=place.log(partition.partition), records=records)
    async with asyncio.timeout(END_S):
        await consumer.stop()


def acks_one_writes(place: Place) -> None:
    """librdkafka with acks=1: it shows losses, and when a master accepts writes again."""
    confluent_writes(place, acks=1)


def confluent_joins(place: Place) -> None:
    """librdkafka in a group."""
    confluent_reads(place, group=True)
