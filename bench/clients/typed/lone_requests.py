"""Counts the requests that the sender and the handler make for one event, up to its commit."""

import asyncio
import contextlib
import socket
from typing import BinaryIO

from bench.clients import READY_SECONDS_MAX, run
from bench.clients.typed import TURN_SECONDS_MAX, Order, check_invoices
from bench.clients.typed.with_redbroker import Shop
from redbroker import RedBroker

EVENTS = 12
PAUSE_S = 0.35
"""Longer than a handler waits before it commits."""
END_MARK = b"the-end"


def read_requests(monitor: BinaryIO, port: int) -> list[bytes]:
    """Return the lines of MONITOR since the last call, without the commands inside scripts."""
    with socket.create_connection(("127.0.0.1", port), READY_SECONDS_MAX) as connection:
        connection.sendall(b"ECHO %b\r\n" % END_MARK)
        connection.recv(100)
    requests = []
    for line in monitor:
        if END_MARK in line:
            break
        if b' lua] "' not in line:
            requests.append(line)
    return requests


async def check_results(storage: str, orders: list[Order]) -> None:
    """Wait for the invoices of all orders so far, and check them."""
    shop = Shop(RedBroker(storage), storage, "async")
    async with shop.consumer:
        shop.consumer.assign(shop.partitions)
        check_invoices(orders, [await shop.receive() for _ in orders])


async def count_requests(storage: str, master_ports: list[int]) -> dict[str, int]:
    """Send lone orders to a service that runs. Heartbeats only add requests, so the lowest count is returned."""
    app = RedBroker(storage)
    shop = Shop(app, storage, "async")
    orders = [Order(number=-1, customer="lone", cents=cents) for cents in range(EVENTS)]
    counts = []
    async with asyncio.timeout(TURN_SECONDS_MAX), app.sending(), contextlib.AsyncExitStack() as stack:
        await shop.send(orders[0])
        await check_results(storage, orders[:1])  # so the service has started
        monitors = {}
        for port in master_ports:
            connection = stack.enter_context(socket.create_connection(("127.0.0.1", port), READY_SECONDS_MAX))
            connection.sendall(b"MONITOR\r\n")
            monitors[port] = stack.enter_context(connection.makefile("rb"))
            monitors[port].readline()
        for order in orders[1:]:
            await shop.send(order)
            await asyncio.sleep(PAUSE_S)
            counts.append(sum(len(read_requests(monitor, port)) for port, monitor in monitors.items()))
        await check_results(storage, orders)
    return {"requests": min(counts)}


if __name__ == "__main__":
    run(count_requests)
