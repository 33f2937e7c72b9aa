"""librdkafka with transactions, which speaks the first protocol: a writer, and a chain from one topic to another.

Each transaction of a writer has one value in each of three partitions. Every third one is aborted on purpose.

A chain reads committed records, writes one record for each, and stores its offsets in the same transaction. Several
chains share a group, so a chain that was paused meets another one that has its partitions now.
"""

import contextlib
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Mapping
from concurrent.futures import Future
from dataclasses import replace
from functools import partial
from typing import Any

from tests.system.faults.history import payload, value_of
from tests.system.faults.place import (
    ABORTED_EVERY,
    DELIVERY_S,
    QUIET,
    RECEIPTS,
    RECORDS_MAX,
    RETRY_S,
    SPREAD,
    TRANSACTION_TIMEOUT_S,
    Place,
)

CALL_S = 10.0
HANGS_S = 20.0


class OneTransaction:
    """A transaction of a librdkafka producer, and its lines in the history."""

    def __init__(self, place: Place, producer: Any) -> None:
        self.place = place
        self.producer = producer
        self.values: dict[str, list[str]] = defaultdict(list)
        self.offsets: dict[str, int] = {}
        producer.begin_transaction()

    def write(self, partition: int, count: int = 1) -> None:
        """Write the next values."""
        values = self.place.next_values(partition, count)
        self.values[self.place.log(partition)] += values

        def delivered(value: str, error: Any, message: Any) -> None:
            if error is None:
                self.offsets[value] = message.offset()

        for value in values:
            acknowledged = partial(delivered, value)
            self.producer.produce(self.place.topic, payload(value), partition=partition, on_delivery=acknowledged)

    def end(self, *, commit: bool, **chain: Any) -> bool:
        """Commit or abort. Returns whether it is committed; raises KafkaException if the producer cannot continue."""
        self.place.history.add("transaction", "invoke", commit=commit, values=self.values, **chain)
        outcome = "info"
        try:
            if commit and repeated(self.producer.commit_transaction):
                outcome = "ok"
            else:
                repeated(self.producer.abort_transaction)
                outcome = "fail"
        finally:
            for log, values in self.values.items():
                offsets = [self.offsets.get(value) for value in values]
                self.place.history.add("send", outcome, log=log, values=values, offsets=offsets)
        return outcome == "ok"


def repeated(call: Callable[..., Any], *words: Any) -> bool:
    """Call until it succeeds. False if the transaction must be aborted; raises KafkaException after a fatal error."""
    from confluent_kafka import KafkaException

    deadline = time.monotonic() + DELIVERY_S
    while True:
        try:
            call(*words, CALL_S)
            return True
        except KafkaException as error:
            why = error.args[0]
            if why.txn_requires_abort():
                return False
            if not why.retriable() or time.monotonic() > deadline:
                raise
            time.sleep(RETRY_S)


def in_time(call: Callable[..., Any], *words: Any) -> bool:
    """The same for a call that ignores its time-out if a worker is gone: raises KafkaException if it hangs.

    The call goes on in its thread, so its producer becomes one that has been replaced, and must be fenced.
    """
    from confluent_kafka import KafkaError, KafkaException

    result: Future[bool] = Future()

    def run() -> None:
        try:
            result.set_result(repeated(call, *words))
        except BaseException as error:
            result.set_exception(error)

    threading.Thread(target=run, daemon=True).start()
    try:
        return result.result(HANGS_S)
    except TimeoutError:
        raise KafkaException(KafkaError(KafkaError._TIMED_OUT, "The call ignores its time-out.")) from None


def a_producer(place: Place) -> Any:
    """A producer that has fenced its predecessor."""
    from confluent_kafka import Producer

    producer = Producer(
        {
            "bootstrap.servers": place.bootstrap,
            "transactional.id": place.name,
            "transaction.timeout.ms": TRANSACTION_TIMEOUT_S * 1_000,
            "message.timeout.ms": TRANSACTION_TIMEOUT_S * 1_000,
            "socket.timeout.ms": 4_000,
            "linger.ms": 0,
            "retry.backoff.max.ms": 200,
            "reconnect.backoff.max.ms": 500,
        },
        logger=QUIET,
    )
    repeated(producer.init_transactions)
    return producer


def replaced_after_errors(place: Place, work: Callable[[Any], None]) -> None:
    """Call `work` with a producer, and again with a new one if it has ended with an error."""
    from confluent_kafka import KafkaException

    while not place.stop.is_set():
        try:
            work(a_producer(place))
        except (KafkaException, SystemError) as error:
            # `flush` raises SystemError if the producer is fenced while it calls back.
            if isinstance(error, SystemError) and not isinstance(error.__cause__, KafkaException):
                raise
            place.history.add("error", "info", error=str(error))
            time.sleep(RETRY_S)


def confluent_transactions(place: Place) -> None:
    """Write transactions at a steady rate."""

    def steadily(producer: Any) -> None:
        turn = 0
        while not place.stop.is_set():
            turn += 1
            transaction = OneTransaction(place, producer)
            for index in range(SPREAD):
                transaction.write((turn + index) % place.partitions)
            commit = turn % ABORTED_EVERY > 0
            if not commit:
                producer.flush(CALL_S)  # otherwise the records would never be sent
            transaction.end(commit=commit)
            place.stop.wait(SPREAD / place.rate)

    place.writes(acks=-1, idempotent=True, transactional=True)
    replaced_after_errors(place, steadily)


def confluent_chains(place: Place) -> None:
    """Read the topic as a member of a group, and write to `RECEIPTS`."""
    from confluent_kafka import Consumer, TopicPartition

    group = f"{place.topic}-confluent"
    place.reads(group)
    place.writes(acks=-1, idempotent=True, transactional=True)
    output = replace(place, topic=RECEIPTS, numbers=defaultdict(int))
    consumer = Consumer(
        {
            "bootstrap.servers": place.bootstrap,
            "group.id": group,
            "isolation.level": "read_committed",
            "enable.auto.commit": False,
            "auto.offset.reset": "earliest",
            "fetch.wait.max.ms": 100,
            "session.timeout.ms": 10_000,
            "reconnect.backoff.max.ms": 500,
        },
        logger=QUIET,
    )

    def jumped(partitions: list[Any], why: str) -> None:
        for each in partitions:
            place.history.add("jump", "info", log=place.log(each.partition), why=why)

    def rewind() -> None:
        """Go back to the committed offsets."""
        for each in consumer.committed(consumer.assignment(), CALL_S):
            consumer.seek(TopicPartition(each.topic, each.partition, max(0, each.offset)))
            jumped([each], "abort")

    def polled() -> Mapping[int, list[int]]:
        """Read some records. Returns their offsets by partition."""
        records: dict[int, list[Any]] = defaultdict(list)
        for message in consumer.consume(RECORDS_MAX, timeout=0.1):
            if not message.error():
                records[message.partition()].append((message.offset(), -1, value_of(message.value())))
        for partition, some in records.items():
            place.history.add("poll", "ok", log=place.log(partition), records=some)
        return {partition: [offset for offset, *_ in some] for partition, some in records.items()}

    def steadily(producer: Any) -> None:
        rewind()  # another producer may have ended before it committed
        while not place.stop.is_set():
            if not (read := polled()):
                continue
            transaction = OneTransaction(output, producer)
            for partition, offsets in read.items():
                transaction.write(partition, len(offsets))
            positions = [TopicPartition(place.topic, partition, each[-1] + 1) for partition, each in read.items()]
            stored = in_time(producer.send_offsets_to_transaction, positions, consumer.consumer_group_metadata())
            inputs = {output.log(partition): [place.log(partition), offsets] for partition, offsets in read.items()}
            if not transaction.end(commit=stored, group=group, inputs=inputs):
                rewind()

    consumer.subscribe([place.topic], on_assign=lambda _, partitions: jumped(partitions, "rebalance"))
    with contextlib.closing(consumer):
        replaced_after_errors(place, steadily)
