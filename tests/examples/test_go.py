"""The service in Go exchanges events with a Python service that has an outbox and an inbox, through a worker."""

import asyncio
import contextlib
import re
import shutil
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal

import pytest
import sqlalchemy as sa

from redbroker import Admin, Consumer, Context, Producer, RedBroker, Retry, outbox_tables
from tests.support.command import own_process
from tests.support.programs import ROOT
from tests.support.servers import Server
from tests.support.tools import need
from tests.support.waiting import until
from tests.support.worker_process import WorkerProcess

EXAMPLE = ROOT / "examples" / "go"
CUSTOMERS = ("ann", "ben", "zoë", "李", "customer-with-a-long-name", "eve", "7", "kim")
"""The customer of each order. They have all lengths that murmur2 treats differently."""
REJECTED_ORDERS = (0, len(CUSTOMERS))
"""They become dead letters: one from the outbox, and one without an id."""
METADATA = sa.MetaData()
outbox_tables(METADATA)
PAYMENTS = sa.Table("payments", METADATA, sa.Column("customer", sa.String), sa.Column("order_id", sa.Integer))


@dataclass
class Placed:
    order: int
    type: Literal["placed"] = "placed"


@dataclass
class Cancelled:
    order: int
    type: Literal["cancelled"] = "cancelled"


@dataclass
class Paid:
    order: int
    type: Literal["paid"] = "paid"


@dataclass
class Refunded:
    order: int
    type: Literal["refunded"] = "refunded"


class Shop:
    """The Python service."""

    def __init__(self, url: str, database: Path) -> None:
        self.engine = sa.create_engine(f"sqlite:///{database}", poolclass=sa.NullPool)
        METADATA.create_all(self.engine)
        self.app = RedBroker(url)
        self.orders = self.app.topic("orders", key=str, value=Placed | Cancelled, partitions=6)
        self.outbox = self.app.outbox(self.engine)

    def add_handlers(self) -> None:
        payments = self.app.topic("payments", key=str, value=Refunded | Paid, partitions=6)

        @self.orders.subscribe(group="audit", retry=Retry(attempts=1), dlq="orders.dlq")
        async def audit(event: Placed | Cancelled) -> None:
            if event.order in REJECTED_ORDERS:
                raise ValueError("rejected")

        @payments.group("shop", inbox=self.app.inbox(self.engine)).on(Paid)
        def store_payment(event: Paid, ctx: Context) -> None:
            ctx.db.execute(PAYMENTS.insert().values(customer=ctx.key, order_id=event.order))

    def place_orders(self) -> None:
        with self.engine.begin() as db:
            for order, customer in enumerate(CUSTOMERS):
                self.outbox.add(db, self.orders, Placed(order), key=customer)
                self.outbox.add(db, self.orders, Cancelled(100 + order), key=customer)

    async def send_orders(self, first: int) -> None:
        """Send an order of each customer without the outbox, and so without an id."""
        for order, customer in enumerate(CUSTOMERS, start=first):
            await self.orders.send(Placed(order), key=customer)

    def list_payments(self) -> list[tuple[int, str]]:
        with self.engine.connect() as db:
            return sorted((row.order_id, row.customer) for row in db.execute(PAYMENTS.select()))


@pytest.fixture
def program(tmp_path: Path) -> Path:
    """The compiled example."""
    path = tmp_path / "payments"
    subprocess.run([need("go"), "build", "-buildvcs=false", "-o", path], cwd=EXAMPLE, check=True)
    return path


@contextlib.contextmanager
def running(program: Path, port: int) -> Iterator[None]:
    with subprocess.Popen([program, f"127.0.0.1:{port}"]) as process:
        try:
            yield
        finally:
            process.terminate()
    assert process.returncode == 0


async def read_until(url: str, topic: str, count: int) -> list[Any]:
    """Return the records of a topic when it has at least so many."""
    records: list[Any] = []
    async with Consumer(topic, storage=url, auto_offset_reset="earliest") as consumer:
        while len(records) < count:
            records += await consumer.getmany(timeout_ms=30_000) or pytest.fail(f"{topic} has only {records}")
    return records


def test_the_page_shows_the_code_of_the_example() -> None:
    page = (ROOT / "docs" / "guides" / "other-languages.md").read_text()
    [code] = re.findall(r"^```go\n(.*?)^```", page, re.M | re.S)
    assert code in (EXAMPLE / "main.go").read_text()


@pytest.mark.slow
@pytest.mark.timeout(600)  # the first run compiles Go's standard library
@pytest.mark.parametrize("command", ["gofmt -l .", "go vet ./..."])
def test_the_tools_of_go_have_no_objection(command: str) -> None:
    tool, *arguments = command.split()
    result = subprocess.run([need(tool), *arguments], cwd=EXAMPLE, capture_output=True, text=True, check=False)
    assert (result.returncode, result.stdout) == (0, ""), result.stderr


@pytest.mark.slow
@pytest.mark.timeout(600)  # the first build compiles Go's standard library
async def test_each_side_counts_a_duplicate_once(program: Path, valkey: Server, tmp_path: Path) -> None:
    url = valkey.unix_url
    database = tmp_path / "shop.db"
    count = len(CUSTOMERS)

    # The database returns to a backup in which the events still wait. So its outbox sends each of them twice.
    Shop(url, database).place_orders()
    backup = shutil.copy(database, tmp_path / "backup.db")
    async with Shop(url, database).app:
        await read_until(url, "orders", 2 * count)
    shop = Shop(url, Path(backup))
    shop.add_handlers()
    async with shop.app, Producer(url) as producer, Admin(url) as admin:
        orders = await read_until(url, "orders", 4 * count)
        with contextlib.suppress(LookupError):
            async with producer.transaction() as transaction:
                await transaction.send("orders", b'{"type": "placed", "order": 50}', key=b"ann")
                raise LookupError
        await shop.send_orders(first=count)
        await read_until(url, "orders.dlq", 3)
        resend = await asyncio.to_thread(own_process, "dlq", "resend", "orders.dlq", "--all", "--yes", storage_url=url)
        assert resend.code == 0, resend
        await read_until(url, "orders", 5 * count + 3)
        await shop.send_orders(first=2 * count)  # these come last in their partitions

        # Without its offsets, the second process sends each payment again.
        with WorkerProcess(url) as worker:
            port = worker.wait_ready()
            for run in (1, 2):
                with running(program, port):
                    await read_until(url, "payments", run * 3 * count)
                await admin.delete_group("payments")
        payments = await read_until(url, "payments", 6 * count)
        for customer in CUSTOMERS:
            await producer.send("payments", b'{"type": "paid", "order": 999}', key=customer.encode())
        await until(lambda: sum(order == 999 for order, _ in shop.list_payments()) == count)

    assert len(payments) == 6 * count
    assert shop.list_payments()[:-count] == list(enumerate(CUSTOMERS * 3))
    payment_places = {(payment.key, payment.partition) for payment in payments}
    order_places = {(order.key, order.partition) for order in orders}
    assert payment_places == order_places
