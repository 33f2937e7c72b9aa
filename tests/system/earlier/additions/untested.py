"""Runs the examples and Python blocks that the tests of their release do not run.

This file is copied into the files of a release, so `tests`, `examples` and the manual are those of that release.
"""

from __future__ import annotations

import os
import re
import subprocess
import sys
import textwrap
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
from prometheus_client import CollectorRegistry
from sqlalchemy import select
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

import redbroker
from examples.load import Load
from redbroker import blocking
from tests.clients.test_sdk_page import run
from tests.support.command import command
from tests.support.programs import ROOT
from tests.support.servers import Server, wait_until
from tests.support.worker_process import WorkerProcess


def for_each_block(pattern: str, pages: str = "docs/**/*.md") -> pytest.MarkDecorator:
    """Run a test for each Python block of the manual in which `pattern` is found. Its argument is `block`."""
    cases = []
    for page in sorted(ROOT.glob(pages)):
        blocks = re.findall(r"^```python\n(.*?)^```", page.read_text(), re.MULTILINE | re.DOTALL)
        cases += [pytest.param(block, id=page.name) for block in blocks if re.search(pattern, block)]
    return pytest.mark.parametrize("block", cases)


def run_python(*words: str, folder: Path = ROOT, **variables: str) -> str:
    """Return what a program prints. It must end with code 0."""
    done = subprocess.run(
        [sys.executable, *words], cwd=folder, env=os.environ | variables, capture_output=True, text=True, timeout=100
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def test_the_demo_receives_each_record_once() -> None:
    run_python("-m", "examples.demo", "--flights", "20000")


def test_the_load_loses_nothing(valkey: Server) -> None:
    with WorkerProcess(valkey.url) as worker:
        address = f"127.0.0.1:{worker.wait_ready()}"
        with Load(address, "load", 2) as load:
            wait_until(lambda: load.received > 100, 60)
    assert (load.lost, load.errors) == (0, [])


@for_each_block(
    r'\A(async with (Producer|Consumer|Admin)\(.*"redis:|(app|orders) = RedBroker\()', "docs/reference/*.md"
)
async def test_the_example_of_a_class(block: str, valkey: Server) -> None:
    async with redbroker.Producer(valkey.url, num_partitions=2) as producer:
        await producer.send("orders", b'{"id": 7}', partition=0)
    names = {name: getattr(redbroker, name) for name in redbroker.__all__}
    names["CollectorRegistry"] = CollectorRegistry
    names["__name__"] = "reference"
    head, empty_line, rest = block.partition("\n\n")
    if head.startswith("async with") and not rest.startswith(" "):
        # The reference of 0.8.0 lacks this indentation of the docstring, and then uses a client that is closed.
        block = head + empty_line + textwrap.indent(rest, "    ")
    await run(block.replace("redis://localhost:6379", valkey.url), "reference", names)


@for_each_block(r"\Awith (Producer|Admin)\(", "docs/reference/*.md")
def test_the_example_of_a_blocking_class(block: str, valkey: Server) -> None:
    names = {"Admin": blocking.Admin, "Producer": blocking.Producer}
    exec(block.replace("redis://localhost:6379", valkey.url), names)
    assert "orders" in command("topic", "list", "--storage", valkey.url).out


@for_each_block("import ShareConsumer")
def test_a_share_consumer_receives_a_record(block: str, valkey: Server, tmp_path: Path) -> None:
    output = tmp_path / "output"
    order = tmp_path / "order"
    order.write_text("tea\n")
    assert command("topic", "create", "orders", "--storage", valkey.url).code == 0

    def is_received() -> bool:
        # The group begins at the end of the topic, so only a record after its start arrives.
        assert command("produce", "orders", "--file", str(order), "--storage", valkey.url).code == 0
        assert consumer.poll() is None
        return "b'tea'" in output.read_text()

    with WorkerProcess(valkey.url) as worker, output.open("w") as file:
        program = block.replace("127.0.0.1:9092", f"127.0.0.1:{worker.wait_ready()}")
        with subprocess.Popen([sys.executable, "-uc", program], stdout=file) as consumer:
            try:
                wait_until(is_received, 60)
            finally:
                consumer.kill()


@dataclass
class Placed:
    customer: str


class Base(DeclarativeBase):
    pass


class Order(Base):
    __tablename__ = "orders"
    customer: Mapped[str] = mapped_column(primary_key=True)


class Invoice(Base):
    __tablename__ = "invoices"
    customer: Mapped[str] = mapped_column(primary_key=True)


@for_each_block(r"outbox_tables\(Base.metadata\).*\napp = ")
async def test_an_order_in_the_outbox_is_billed(block: str, tmp_path: Path) -> None:
    engine = create_async_engine(f"sqlite+aiosqlite:///{tmp_path}/shop")
    names: dict[str, Any] = {
        "Base": Base,
        "Invoice": Invoice,
        "Order": Order,
        "Placed": Placed,
        "Session": async_sessionmaker(engine),
        "engine": engine,
        "__name__": "outbox_page",
    }
    try:
        await run(block, "outbox.md", names)
        async with engine.begin() as database:
            await database.run_sync(Base.metadata.create_all)
        async with names["app"].test() as t:
            await names["buy"]("ann")
            await t.settle()
        async with engine.begin() as database:
            assert list(await database.scalars(select(Invoice.customer))) == ["ann"]
    finally:
        await engine.dispose()


DJANGO_OUTBOX = """
from django.core.management import call_command
from config.broker import app
from orders.jobs import confirm
from orders.models import Order
from redbroker import outbox_tables

outbox_tables("orders.models")
call_command("migrate", run_syncdb=True, verbosity=0)
email = "ann@example.com"
exec({block!r})
with app.test() as t:
    t.settle()
"""


@for_each_block(r"outbox\.add\(connection, confirm")
def test_a_job_in_the_outbox_of_django_runs(block: str, tmp_path: Path) -> None:
    program = DJANGO_OUTBOX.format(block=block)
    project = ROOT / "examples" / "django_shop"
    output = run_python("manage.py", "shell", "-c", program, folder=project, SHOP_DB=str(tmp_path / "shop"))
    assert "To: ann@example.com" in output


DJANGO_TASK = """
import django
django.setup()
from project.tasks import echo

with echo.get_backend().app.test() as t:
    result = echo.enqueue("tea")
    t.settle()
    result.refresh()
print(result.return_value)
"""


@for_each_block(r"\ATASKS = ")
def test_a_task_of_django_runs(block: str, tmp_path: Path) -> None:
    # Another task of the project needs the second backend.
    settings = f"from project.settings import *\nat_once = TASKS['at_once']\n{block}TASKS['at_once'] = at_once\n"
    (tmp_path / "page_settings.py").write_text(settings)
    folder = ROOT / "tests" / "django_tasks"
    variables = {"DJANGO_SETTINGS_MODULE": "page_settings", "PYTHONPATH": str(tmp_path)}
    assert run_python("-c", DJANGO_TASK, folder=folder, **variables) == "[['tea'], {}]\n"
