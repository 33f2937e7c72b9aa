"""Runs the examples and Python blocks that the tests of their release do not run.

This file is copied into the files of a release, so `tests`, `examples` and the manual are those of that release.
"""

import ast
import asyncio
import os
import re
import runpy
import shutil
import subprocess
import sys
import textwrap
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest
from prometheus_client import CollectorRegistry

import redbroker
from examples.load import Load
from redbroker import blocking
from tests.manual.test_sdk_page import run
from tests.support.command import command
from tests.support.programs import ROOT
from tests.support.servers import Server, wait_until
from tests.support.worker_process import WorkerProcess


def find_blocks(pattern: str, page: Path) -> list[str]:
    """Return the Python blocks of a page in which `pattern` is found."""
    blocks = re.findall(r"^```python\n(.*?)^```", page.read_text(), re.MULTILINE | re.DOTALL)
    return [block for block in blocks if re.search(pattern, block)]


def for_each_block(pattern: str, pages: str = "docs/**/*.md") -> pytest.MarkDecorator:
    """Run a test for each Python block of the manual in which `pattern` is found. Its argument is `block`."""
    cases = []
    for page in sorted(ROOT.glob(pages)):
        cases += [pytest.param(block, id=page.name) for block in find_blocks(pattern, page)]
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


@for_each_block(r"(?s)app\.test\(\).*assert .*\nasyncio\.run\(main\(\)\)", "docs/guides/stream-*.md")
def test_a_program_with_streams_passes_its_own_assertions(block: str) -> None:
    # The tests of the release replace the last line.
    run_python("-c", block)


@for_each_block(r"\A@tasks.function\(expires=.*\ndef send_login_code", "docs/guides/queues.md")
async def test_a_job_runs_before_it_expires(block: str) -> None:
    # The app must start between the two statements. The release splits the text, so the whole block is not recorded.
    declaration, send = map(ast.unparse, ast.parse(block).body)
    app = redbroker.RedBroker()
    names: dict[str, Any] = {"tasks": app.queue("tasks"), "datetime": datetime, "UTC": UTC, "__name__": "queues_page"}
    await run(declaration, "queues.md", names)
    async with app.test() as t:
        await run(send, "queues.md", names)
        await t.settle()
        assert await t.jobs(names["send_login_code"]) == [{"user": 7}]
        assert not app.health()["queues"][0].get("expired")


SQLITE_SHOP = {
    "config/settings.py": """
        import os

        DEBUG = True
        INSTALLED_APPS = ["orders"]
        DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": os.environ["SHOP_DB"]}}
        DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
        EMAIL_BACKEND = "django.core.mail.backends.console.EmailBackend"
    """,
    "config/broker.py": """
        from redbroker import RedBroker

        app = RedBroker()
        mails = app.queue("mails")
    """,
    "orders/models.py": """
        from django.db import models

        class Order(models.Model):
            email = models.EmailField()
    """,
    "orders/jobs.py": """
        from config.broker import mails
        from django.core.mail import send_mail
        from orders.models import Order

        @mails.function
        def confirm(order_id: int) -> None:
            send_mail("Order", "Thank you.", None, [Order.objects.get(pk=order_id).email])
    """,
}
"""The project that the guide about the outbox assumes. The example itself has PostgreSQL and other jobs."""


@pytest.fixture
def django_shop(tmp_path: Path) -> Path:
    """Copy the Django example, so that a test can add blocks to its files."""
    folder = shutil.copytree(ROOT / "examples" / "django_shop", tmp_path / "django_shop")
    for name, source in SQLITE_SHOP.items():
        (folder / name).write_text(textwrap.dedent(source))
    return folder


DJANGO_TRANSACTION = """
from django.db import connection, transaction

with transaction.atomic():
    print(connection.queries)
"""


@for_each_block(r"\ADATABASES.*transaction_mode")
def test_a_transaction_of_django_begins_with_the_write_lock(block: str, django_shop: Path, tmp_path: Path) -> None:
    with (django_shop / "config" / "settings.py").open("a") as file:
        file.write(block)
    database = str(tmp_path / "shop")
    output = run_python("manage.py", "shell", "-c", DJANGO_TRANSACTION, folder=django_shop, SHOP_DB=database)
    assert "BEGIN IMMEDIATE" in output


def run_with_task_settings(program: str, settings: str, tmp_path: Path) -> str:
    """Run a program in the project with Django tasks, with more lines of settings. Return what it prints."""
    # Another task of the project needs the second backend.
    module = f"from project.settings import *\nat_once = TASKS['at_once']\n{settings}TASKS['at_once'] = at_once\n"
    (tmp_path / "page_settings.py").write_text(module)
    folder = ROOT / "tests" / "django_tasks"
    return run_python("-c", program, folder=folder, DJANGO_SETTINGS_MODULE="page_settings", PYTHONPATH=str(tmp_path))


DJANGO_TASK_IN_OUTBOX = """
import django
django.setup()
from django.core.management import call_command
from django.db import transaction
from project.tasks import echo

call_command("migrate", run_syncdb=True, verbosity=0)
with echo.get_backend().app.test() as t:
    with transaction.atomic():
        echo.enqueue("coffee")
        transaction.set_rollback(True)
    with transaction.atomic():
        result = echo.enqueue("tea")
    t.settle()
    result.refresh()
    assert len(t.records("default")) == 1
print(result.return_value)
"""


@for_each_block(r'\ATASKS = .*"outbox"')
def test_a_task_of_django_runs_only_after_a_commit(block: str, tmp_path: Path) -> None:
    databases = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": str(tmp_path / "tasks")}}
    settings = f"DATABASES = {databases!r}\n{block}"
    assert run_with_task_settings(DJANGO_TASK_IN_OUTBOX, settings, tmp_path) == "[['tea'], {}]\n"


@for_each_block(r"\Aawait checkout\.send\(Overdue")
async def test_a_deadline_comes_after_its_delay(block: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)  # the example creates its database there
    saga = runpy.run_module("examples.services.saga", alter_sys=True)
    async with saga["app"].test() as t:
        await run(block, "deadline", saga)
        assert await t.sent(saga["checkout"]) == []
        await t.advance("16m")
        assert await t.sent(saga["checkout"]) == [saga["Overdue"](7)]
    saga["engine"].dispose()


@for_each_block(r"\A# ask\.py\n", "docs/guides/deadlines-and-requests.md")
async def test_a_request_gets_its_reply_in_time(block: str, valkey: Server, tmp_path: Path) -> None:
    from tests.manual.test_deadlines_page import MODULES, PAGE, running_service

    for module in MODULES:  # the first line of each names its file
        (tmp_path / module.split()[1]).write_text(module.replace("RedBroker()", f"RedBroker({valkey.url!r})"))
    patient_script = (tmp_path / "ask.py").read_text().replace('timeout="2s"', 'timeout="60s"')
    async with running_service("pricing:app", tmp_path, PAGE):
        await asyncio.to_thread(run_python, "-c", patient_script, folder=tmp_path)  # until the service has started
        output = await asyncio.to_thread(run_python, "ask.py", folder=tmp_path)
    assert output.splitlines() == re.findall(r"print\(.*  # (.*)", block)
