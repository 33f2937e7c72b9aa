"""The user's traces and breadcrumbs have the user's work only. The real instrumentations and sentry-sdk judge."""

import asyncio
import json
import subprocess
import sys
from typing import Any

import pytest
import sqlalchemy as sa

from redbroker import RedBroker
from tests.features.outbox.conftest import postgres as postgres
from tests.support.outbox_engines import run_django
from tests.support.outbox_service import METADATA
from tests.support.postgres import Postgres
from tests.support.servers import Server

pytestmark = pytest.mark.slow


def create_database(postgres: Postgres) -> sa.URL:
    url = postgres.new_database("psycopg")
    engine = sa.create_engine(url)
    METADATA.create_all(engine)
    engine.dispose()
    return engine.url


@pytest.mark.parametrize("library", ["sqlalchemy", "sqlalchemy-async", "django"])
def test_only_the_work_of_requests_and_calls_is_reported(valkey: Server, postgres: Postgres, library: str) -> None:
    url = create_database(postgres)
    command = [sys.executable, "-m", "tests.app.calls.traced_service", valkey.url, str(url), library]
    reported = json.loads(subprocess.check_output(command, timeout=120))

    for tool in ("opentelemetry", "sentry"):
        check_spans(reported[tool])
    *call_errors, relay_error = reported["errors"]
    assert [error["tags"] for error in reported["errors"]] == [{"region": "north"}] * 3
    assert len({error["trace"] for error in reported["errors"]}) == 3
    for error, customer in zip(call_errors, ("ann", "bob"), strict=True):
        inbox_row, statement = (query for query in error["queries"] if query != "connect")
        assert inbox_row.startswith("INSERT INTO redbroker_inbox")
        assert statement == f"SELECT '{customer}'"
    assert "The outbox cannot use its database" in relay_error["message"]
    assert relay_error["queries"] == []


def check_spans(statements_by_root: dict[str, str]) -> None:
    assert "redbroker_handler" not in str(statements_by_root)  # the guards of `inbox=`
    assert "SELECT id, stamp" not in str(statements_by_root)
    assert set(statements_by_root) == {"request", "process orders"}
    assert "redbroker_outbox (event_id" in statements_by_root["request"]
    assert "INSERT INTO redbroker_inbox" in statements_by_root["process orders"]
    assert "SELECT 'bob'" in statements_by_root["process orders"]


def test_sentry_sees_the_row_of_a_handler_with_an_inbox_in_django(valkey: Server, postgres: Postgres) -> None:
    program = f"""
        sys.modules["gevent"] = None  # Sentry would import it, and then no statement bypasses Django
        import sentry_sdk
        from sentry_sdk.integrations.django import DjangoIntegration
        from tests.support.waiting import until

        sentry_sdk.init(
            release="1",
            before_breadcrumb=lambda crumb, _: print(crumb["message"]),
            auto_enabling_integrations=False,
            integrations=[DjangoIntegration()],
        )
        app = RedBroker({valkey.url!r})
        orders = app.topic("orders", value=int, partitions=1)
        billed = []

        @orders.subscribe(group="billing", inbox=app.inbox("default"))
        def bill(order: int) -> None:
            print("billed")
            billed.append(order)

        async def main() -> None:
            async with app:
                for order in range(3):
                    await orders.send(order)
                await until(lambda: len(billed) == 3)

        asyncio.run(main())
    """
    *before_calls, _ = run_django(create_database(postgres), program).split("billed")
    assert ["redbroker_inbox (id, expires_ms)" in output for output in before_calls] == [True] * 3


def test_a_short_run_gives_no_warning_with_the_asyncio_integration_of_sentry(valkey: Server) -> None:
    program = """
import asyncio, sys, sentry_sdk, redbroker
from sentry_sdk.integrations.asyncio import AsyncioIntegration

async def main():
    sentry_sdk.init(release="1", auto_enabling_integrations=False, integrations=[AsyncioIntegration()])
    async with redbroker.RedBroker(sys.argv[1]):
        task = asyncio.create_task(asyncio.sleep(0))
        assert "Sentry" in task.get_name()  # it still sees the program's tasks
    await task

asyncio.run(main())
"""
    done = subprocess.run([sys.executable, "-c", program, valkey.url], capture_output=True, text=True, timeout=120)
    assert done.returncode == 0, done.stderr
    assert "never awaited" not in done.stderr


@pytest.mark.virtual_time
async def test_the_task_factory_of_the_program_sees_only_its_own_tasks(valkey: Server) -> None:
    seen = []
    handled = asyncio.Event()

    def note_task(loop: asyncio.AbstractEventLoop, work: Any, **options: Any) -> asyncio.Task[Any]:
        seen.append(work.__name__)
        return asyncio.Task(work, loop=loop, **options)

    async def own_work() -> None:
        handled.set()

    app = RedBroker(valkey.url)
    orders = app.topic("orders", value=int)

    @orders.subscribe(group="billing")
    async def bill(order: int) -> None:
        await asyncio.create_task(own_work())

    loop = asyncio.get_running_loop()
    async with app:
        await orders.send(1)
        await handled.wait()
        handled.clear()
        loop.set_task_factory(note_task)
        try:
            await orders.send(2)
            await handled.wait()
        finally:
            loop.set_task_factory(None)
    assert seen == ["own_work"]
