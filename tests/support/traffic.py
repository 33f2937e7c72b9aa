"""Programs that work with default options while a test changes their Redis: `python -m tests.support.traffic NAME`.

Each prints one line of JSON for each thing that it has done. The senders end at the end of their input.
"""

import asyncio
import contextlib
import json
import logging
import random
import select
import sys
import time
from collections.abc import Awaitable, Callable, Iterator

from confluent_kafka import Consumer, Producer

from redbroker import Context, RedBroker, Retry

PARTITIONS = 6
ROUND_DELAY_S = 0.2
FAILS_EVERY = 5
ABORTS_EVERY = 4
CUSTOMERS = 24
FILLER_BYTES = 100_000
LARGE_TOPIC = "clicks-6"
"""Its only partition has a low slot, and a rebalance takes the lowest slots of a master."""

app = RedBroker(application_id="shop")
orders = app.topic("orders", key=str, value=str, partitions=PARTITIONS)
invoices = app.topic("invoices", value=str, partitions=PARTITIONS)
clicks = app.topic(LARGE_TOPIC, value=bytes, partitions=1)
mails = app.queue("mails")
order_stream = app.stream("orders", value=str)
order_stream.group_by(lambda order: str(int(order) % CUSTOMERS), name="by-customer").count(store="counts").to("counts")


def report(event: str, value: object) -> None:
    print(json.dumps([event, value]), flush=True)


@contextlib.contextmanager
def report_wait(write: str) -> Iterator[None]:
    start_s = time.monotonic()
    yield
    report("wait", [write, start_s, time.monotonic()])


def has_input_ended() -> bool:
    readable, _, _ = select.select([sys.stdin], [], [], 0)
    return bool(readable)


def build_filler(number: int) -> bytes:
    """Return a record of the large partition. It cannot be compressed."""
    return random.Random(number).randbytes(FILLER_BYTES)


@orders.subscribe(group="billing", retry=Retry(attempts=3, backoff_s=1))
async def bill(order: str, ctx: Context) -> None:
    if int(order) % FAILS_EVERY == 0 and ctx.attempt == 1:
        report("order failed", int(order))
        raise ValueError("a planned failure")
    with report_wait("invoice"):
        await ctx.send(invoices, order)
    report("order handled", int(order))


@clicks.subscribe(group="counting")
async def count_click(click: bytes) -> None:
    if len(click) < FILLER_BYTES:
        report("click handled", int(click))


@mails.function()
async def send_mail(number: int) -> None:
    report("job handled", number)


async def fill(count: int) -> None:
    filling_app = RedBroker(compression="none")  # attempts to compress would take most of the time
    topic = filling_app.topic(LARGE_TOPIC, value=bytes, partitions=1)
    async with filling_app.sending():
        for number in range(count):
            await topic.send(build_filler(number))


async def keep_sending(kind: str, send: Callable[[int], Awaitable[object]], per_round: int) -> None:
    first = 0
    while not has_input_ended():
        numbers = range(first, first + per_round)
        with report_wait(kind):
            await asyncio.gather(*map(send, numbers))
        for number in numbers:
            report(f"{kind} sent", number)
        first += per_round
        await asyncio.sleep(ROUND_DELAY_S)


async def send_with_sdk() -> None:
    async with app.sending():
        await asyncio.gather(
            keep_sending("order", lambda number: orders.send(str(number), partition=number % PARTITIONS), PARTITIONS),
            keep_sending("click", lambda number: clicks.send(b"%d" % number), per_round=1),
            keep_sending("job", send_mail.send, per_round=2),
        )


def send_payments(worker: str) -> None:
    """Write to all partitions in each transaction, and abort some transactions."""
    producer = Producer({"bootstrap.servers": worker, "transactional.id": "payer"})
    producer.init_transactions()
    transaction = 0
    while not has_input_ended():
        transaction += 1
        numbers = range(transaction * PARTITIONS, (transaction + 1) * PARTITIONS)
        producer.begin_transaction()
        with report_wait("payment"):
            for number in numbers:
                producer.produce("payments", b"%d" % number, partition=number % PARTITIONS)
            producer.flush()
        if transaction % ABORTS_EVERY == 0:
            with report_wait("abort"):
                producer.abort_transaction()
        else:
            with report_wait("commit"):
                producer.commit_transaction()
            for number in numbers:
                report("payment sent", number)
        time.sleep(ROUND_DELAY_S)


def copy_payments(worker: str) -> None:
    """Write a receipt for each payment, in one transaction with the offsets."""
    consumer = Consumer(
        {
            "bootstrap.servers": worker,
            "group.id": "copier",
            "auto.offset.reset": "earliest",
            "enable.auto.commit": False,
        }
    )
    consumer.subscribe(["payments"])
    producer = Producer({"bootstrap.servers": worker, "transactional.id": "copier"})
    producer.init_transactions()
    while not has_input_ended():
        payments = consumer.consume(500, ROUND_DELAY_S)
        if not payments:
            continue
        producer.begin_transaction()
        with report_wait("receipt"):
            for payment in payments:
                assert not payment.error(), payment.error()
                producer.produce("receipts", payment.value(), partition=payment.partition())
            producer.flush()
        with report_wait("offsets"):
            positions = consumer.position(consumer.assignment())
            producer.send_offsets_to_transaction(positions, consumer.consumer_group_metadata())
        with report_wait("commit"):
            producer.commit_transaction()
        for payment in payments:
            report("payment handled", int(payment.value()))


if __name__ == "__main__":
    logging.basicConfig(level=logging.WARNING, format="%(asctime)s %(levelname)s %(name)s %(message)s")
    match sys.argv[1:]:
        case ["fill", count]:
            asyncio.run(fill(int(count)))
        case ["service"]:
            app.run()
        case ["sender"]:
            asyncio.run(send_with_sdk())
        case ["payer", worker]:
            send_payments(worker)
        case ["copier", worker]:
            copy_payments(worker)
