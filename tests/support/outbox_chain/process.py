"""One process of the chain, written as users write it."""

import asyncio
import contextlib
import functools
import logging
import os
import sys
from collections.abc import AsyncIterator, Callable, Iterator
from typing import Any

from redbroker import Context, RedBroker
from tests.support.outbox_chain.checker import Row
from tests.support.outbox_chain.faults import Faults
from tests.support.outbox_chain.libraries import Library, Transaction
from tests.support.outbox_chain.plans import Block, draw_transactions
from tests.support.outbox_chain.setup import SERVICE_BY_PART, TABLE_BY_SERVICE, Setup

log = logging.getLogger(__name__)

CONCURRENT_TRANSACTIONS = 3
PARTITIONS = 2
LIFETIME_S = 600


class Rollback(Exception):
    """Ends a transaction or savepoint that the plan rolls back."""


class Process:
    """A writer or a relay of the shop, or a process of billing or mailing."""

    def __init__(self, setup: Setup, part: str) -> None:
        service = SERVICE_BY_PART[part]
        url = setup.urls[service]
        self._setup = setup
        self._part = part
        self._table = TABLE_BY_SERVICE[service]
        self._faults = Faults(setup.faults.get(part, []), setup.folder, part, url.port, url.database)
        if setup.pgbouncer_port:
            url = url.set(port=setup.pgbouncer_port)
        self._library = Library(setup.library, url, has_pgbouncer=bool(setup.pgbouncer_port))
        # Short times replace a killed process quickly. Without faults, they would only expire on a busy machine.
        times = {"session_timeout_ms": 2_000, "heartbeat_interval_ms": 200} if setup.faults else {}
        self._app = RedBroker(setup.storage, **times)
        self._orders = self._app.topic("orders", key=str, value=int, partitions=PARTITIONS)
        self._invoices = self._app.topic("invoices", key=str, value=int, partitions=PARTITIONS)
        options: dict[str, Any] = {"lock": "1s" if setup.faults else "10s"}
        if service != setup.polling_service:
            options["poll"] = None
        self._outbox = self._app.outbox(self._library.source, **options)

    async def write(self, writer: int) -> None:
        """Run the transactions of a writer, several at a time. Its app does not run, so it has no relay."""
        blocks = iter(draw_transactions(self._setup.seed, writer))
        async with asyncio.TaskGroup() as tasks:
            for _ in range(CONCURRENT_TRANSACTIONS):
                tasks.create_task(self._write_transactions(blocks))
        if self._library.is_async:
            await self._library.source.dispose()

    async def serve(self) -> None:
        """Run the relay and the handler of this part, until the process is killed."""
        self._faults.watch_relay()
        if self._part != "relay":
            subscribe = self._subscribe_with_option if self._setup.style == "option" else self._subscribe_with_is_new
            subscribe()
        async with self._app:
            (self._setup.folder / f"{self._part}.ready").touch()
            await asyncio.sleep(LIFETIME_S)

    async def _write_transactions(self, blocks: Iterator[Block]) -> None:
        for block in blocks:
            try:
                await self._library.run_transaction(functools.partial(self._write_block, block))
                self._faults.reach("committed")
            except Rollback:
                pass
            except Exception:
                log.exception("A transaction has failed.")  # the table of orders shows whether it was committed

    def _write_block(self, block: Block, transaction: Transaction) -> None:
        for item in block.content:
            if isinstance(item, Block):
                with contextlib.suppress(Rollback), transaction.begin_savepoint():
                    self._write_block(item, transaction)
            else:
                # With this lock, the ids of a customer's orders are in the order of their commits.
                transaction.execute(f"UPDATE customers SET orders = orders + 1 WHERE key = '{item.key}'")
                self._insert(transaction, item)
                self._add(transaction, item)
                self._faults.reach("added")
        transaction.sleep(block.open_s)
        if block.rolls_back:
            raise Rollback

    def _subscribe_with_is_new(self) -> None:
        inbox = self._app.inbox(self._library.source)

        async def handle(number: int, ctx: Context) -> None:
            def store_if_new(transaction: Transaction) -> None:
                if transaction.resolve(inbox.is_new(transaction.db, ctx)):
                    self._store(transaction, Row(ctx.key, number), lambda row: self._add(transaction, row))

            await self._library.run_transaction(store_if_new)

        self._subscribe(handle)

    def _subscribe_with_option(self) -> None:
        def store(number: int, ctx: Context) -> None:
            sender = ctx if self._library.is_async else ctx.blocking
            transaction = Transaction(ctx.db)

            def send(row: Row) -> None:
                transaction.resolve(sender.send("invoices", row.number, key=row.key))

            self._store(transaction, Row(ctx.key, number), send)

        async def store_async(number: int, ctx: Context) -> None:
            await ctx.db.run_sync(lambda _: store(number, ctx))

        handler = store_async if self._library.is_async else store
        self._subscribe(handler, inbox=self._app.inbox(self._library.source))

    def _subscribe(self, handler: Callable[..., Any], **options: Any) -> None:
        @self._app.around_handler
        async def reach_handled() -> AsyncIterator[None]:
            yield
            self._faults.reach("handled")

        topic = self._orders if self._part == "billing" else self._invoices
        topic.subscribe(group=self._part, auto_offset_reset="earliest", parallel_by_key=3, **options)(handler)

    def _store(self, transaction: Transaction, row: Row, send: Callable[[Row], None]) -> None:
        """Store the effect of an event. Billing also sends it on, and a wrong one in a savepoint that it rolls back."""
        self._insert(transaction, row)
        if self._part == "billing":
            with contextlib.suppress(Rollback), transaction.begin_savepoint():
                send(Row(row.key, -row.number))
                raise Rollback
            send(row)
        self._faults.reach("stored")

    def _add(self, transaction: Transaction, row: Row) -> None:
        topic = self._invoices if self._part == "billing" else self._orders
        transaction.resolve(self._outbox.add(transaction.db, topic, row.number, key=row.key))

    def _insert(self, transaction: Transaction, row: Row) -> None:
        transaction.execute(f"INSERT INTO {self._table} (key, number) VALUES ('{row.key}', {row.number})")


def run_process(setup: Setup, part: str, number: int) -> None:
    """Run a process of a part, and append its output to the part's log. `number` is that of a writer."""
    with (setup.folder / f"{part}.log").open("a") as log_file:
        os.dup2(log_file.fileno(), sys.stderr.fileno())
    logging.basicConfig(format="%(levelname)s %(asctime)s %(process)d %(message)s", force=True)
    process = Process(setup, part)
    asyncio.run(process.write(number) if part == "writer" else process.serve())
