"""A typed handler that turns each order into an invoice, with RedBroker and with FastStream.

`python -m bench.clients.typed.with_redbroker service URL` runs a handler of each kind. With `client` and the process id
of the service, it takes a turn for each line of its input, such as `rate async 3000`, and replies with one number.
"""

import asyncio
import os
import signal
import statistics
import sys
import time
from operator import attrgetter
from typing import Protocol

from pydantic import BaseModel

CUSTOMERS = 100
POLL_S = 0.01
PAUSE_S = 0.01
"""Before a lone event, so that the service has finished the previous one."""
TURN_SECONDS_MAX = 30


class Order(BaseModel):
    """The input of a handler."""

    number: int
    customer: str
    cents: int


class Invoice(BaseModel):
    """The result of a handler."""

    number: int
    customer: str
    total_cents: int


def bill(order: Order) -> Invoice:
    """Add the tax."""
    return Invoice(number=order.number, customer=order.customer, total_cents=order.cents * 119 // 100)


async def bill_async(order: Order) -> Invoice:
    """Add the tax, in the event loop."""
    return bill(order)


HANDLERS = {"async": bill_async, "def": bill}
"""The handlers that return their result."""
KINDS = (*HANDLERS, "send")
"""The last kind of handler sends its result itself, and awaits that."""


class Client(Protocol):
    """Sends to one handler, and reads its results."""

    async def send(self, order: Order) -> None: ...
    async def send_all(self, orders: list[Order]) -> None: ...
    async def receive(self) -> Invoice: ...
    async def count_stored(self) -> int: ...


async def take_turns(clients: dict[str, Client], service_pid: int) -> None:
    """Take the turns that the input asks for. Raises if a result is missing, wrong, repeated or out of order."""
    sent_count = 0
    while line := await asyncio.to_thread(sys.stdin.readline):
        measure, kind, count = line.split()
        numbers = range(sent_count, sent_count + int(count))
        orders = [Order(number=number, customer=f"c{number % CUSTOMERS}", cents=number) for number in numbers]
        sent_count += len(orders)
        async with asyncio.timeout(TURN_SECONDS_MAX):
            if measure == "rate":
                figure = await measure_rate(clients[kind], orders, service_pid)
            else:
                figure = await measure_p50_ms(clients[kind], orders)
        print(figure, flush=True)


async def measure_rate(client: Client, orders: list[Order], service_pid: int) -> float:
    """Send a backlog while the service is suspended, and return how many results it then stores in a second."""
    expected_count = await client.count_stored() + len(orders)
    os.kill(service_pid, signal.SIGSTOP)
    try:
        await client.send_all(orders)
    finally:
        os.kill(service_pid, signal.SIGCONT)
    began_s = time.perf_counter()
    while await client.count_stored() < expected_count:  # noqa: ASYNC110  another process stores them
        await asyncio.sleep(POLL_S)
    elapsed_s = time.perf_counter() - began_s
    check_invoices(orders, [await client.receive() for _ in orders])
    return len(orders) / elapsed_s


async def measure_p50_ms(client: Client, orders: list[Order]) -> float:
    """Send lone orders, and return the median time until the result is read."""
    times_s = []
    for order in orders:
        await asyncio.sleep(PAUSE_S)
        began_s = time.perf_counter()
        await client.send(order)
        invoice = await client.receive()
        times_s.append(time.perf_counter() - began_s)
        check_invoices([order], [invoice])
    return statistics.median(times_s) * 1e3


def check_invoices(orders: list[Order], invoices: list[Invoice]) -> None:
    """Raise RuntimeError unless each customer has exactly the invoices for their orders, in the same order."""
    by_customer = attrgetter("customer")
    if sorted(invoices, key=by_customer) != sorted(map(bill, orders), key=by_customer):
        raise RuntimeError("the invoices do not match the orders")
