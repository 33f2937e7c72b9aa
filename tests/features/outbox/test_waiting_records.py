"""`redbroker check` decodes the rows of the app's own outbox."""

from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
import sqlalchemy as sa

from redbroker import RedBroker
from redbroker.app.checking.check import check_app
from redbroker.app.checking.view import format_text
from redbroker.features.outbox.waiting_records import PAGE_ROWS
from redbroker.settings.config import Settings
from tests.support.outbox_engines import run_django
from tests.support.outbox_tenants import create_tables
from tests.support.servers import Server


@dataclass
class Placed:
    cents: int


@dataclass
class Renamed:
    amount: int


def build_app(valkey: Server, engine: Any, event: Any) -> tuple[RedBroker, Any]:
    app = RedBroker(valkey.url)
    app.topic("orders", key=str, value=event).subscribe(group="billing")(lambda event: None)
    app.queue("mails", value=event, priorities=True).worker(lambda event: None)
    return app, app.outbox(engine)


async def check(valkey: Server, engine: Any, event: Any, records_max: int = 1_000) -> str:
    app, _ = build_app(valkey, engine, event)
    return format_text(await check_app(app._declared, "shop", Settings(storage_url=valkey.url), records_max), "test")


@pytest.mark.parametrize("driver", ["psycopg", "asyncpg", "pysqlite"])
async def test_events_and_jobs_in_the_outbox_are_decoded(valkey: Server, engine: sa.Engine, database: Any) -> None:
    app, outbox = build_app(valkey, engine, Placed)
    with engine.begin() as db:
        for _ in range(PAGE_ROWS):
            outbox.add(db, app.topics["orders"], Placed(4711), key="ann")
        outbox.add(db, app.topics["orders"], Placed(4711), key="ann", delay="1h")
        outbox.add(db, app.queues["mails"], Placed(4711), priority="low")

    output = await check(valkey, database, Renamed)
    assert f"cannot read {PAGE_ROWS + 1} of {PAGE_ROWS + 1} waiting records\n    A row of the outbox fails" in output
    assert ("cannot read 1 of 1 waiting job" in output, "4711" in output) == (True, False)
    assert "0 unknown, 0 breaking" in await check(valkey, database, Placed)
    assert "1 unknown, 0 breaking" in await check(valkey, database, Placed, records_max=PAGE_ROWS)


@pytest.mark.slow
def test_django_reads_the_rows_of_all_tenants(valkey: Server, engine: sa.Engine, url: sa.URL) -> None:
    create_tables(engine, "public", "acme")
    app, outbox = build_app(valkey, engine, Placed)
    with engine.begin() as db:
        outbox.add(db, app.topics["orders"], Placed(4711), key="ann")
        db.exec_driver_sql("INSERT INTO acme.redbroker_outbox OVERRIDING SYSTEM VALUE SELECT * FROM redbroker_outbox")
    program = f"""
        from typing import TypedDict
        from redbroker.app.checking.check import check_app
        from redbroker.app.checking.view import format_text
        from redbroker.settings.config import Settings

        type Event = TypedDict("Renamed", {{"amount": int}}) | None
        app = RedBroker({valkey.url!r})
        app.topic("orders", key=str, value=Event).subscribe(group="billing")(lambda event: None)
        app.outbox("default")
        results = asyncio.run(check_app(app._declared, "shop", Settings(storage_url={valkey.url!r}), 10))
        print(format_text(results, "test"))
    """
    output = run_django(url, program)
    assert "cannot read 2 of 2 waiting records" in output
    assert "4711" not in output


async def test_a_database_that_fails_is_unknown_and_one_without_tables_is_empty(valkey: Server, tmp_path: Path) -> None:
    for path, counts in (("none/shop.db", "2 unknown, 0 breaking"), ("new.db", "0 unknown, 0 breaking")):
        engine = sa.create_engine(f"sqlite:///{tmp_path / path}")
        assert counts in await check(valkey, engine, Placed)
        engine.dispose()
