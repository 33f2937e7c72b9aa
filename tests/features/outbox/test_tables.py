"""The migrations of Alembic and of Django create the tables."""

import json
import subprocess
from pathlib import Path

import pytest
import sqlalchemy as sa
from alembic.autogenerate import produce_migrations, render_python_code
from alembic.migration import MigrationContext
from alembic.operations import Operations

from redbroker import (
    RedBroker,
)
from tests.support.outbox_service import METADATA, column, django_database
from tests.support.warm_python import WARM

pytestmark = pytest.mark.slow


FIRST_TABLES = """
CREATE TABLE redbroker_outbox (id INTEGER NOT NULL PRIMARY KEY, event_id TEXT NOT NULL, topic TEXT NOT NULL,
    key_hash BIGINT NOT NULL, key BLOB, value BLOB, details TEXT NOT NULL, added_ms BIGINT NOT NULL, retry_ms BIGINT,
    error TEXT);
CREATE INDEX ix_redbroker_outbox_retry_ms ON redbroker_outbox (retry_ms);
CREATE TABLE redbroker_relay (id TEXT NOT NULL PRIMARY KEY, owner TEXT NOT NULL, until_ms BIGINT NOT NULL);
CREATE TABLE redbroker_inbox (id TEXT NOT NULL PRIMARY KEY, expires_ms BIGINT NOT NULL);
CREATE INDEX ix_redbroker_inbox_expires_ms ON redbroker_inbox (expires_ms)
"""
"""As 0.12.0 creates them on SQLite."""
DJANGO = """
import django, json, sys
from django.conf import settings
from django.core.management import call_command
from django.db import connection, transaction
from redbroker import Job, RedBroker

sys.path.insert(0, sys.argv[1])
settings.configure(DATABASES={"default": json.loads(sys.argv[2])}, INSTALLED_APPS=["shop"])
django.setup()
for command in ("check --fail-level WARNING", "makemigrations shop", "migrate", "makemigrations --check"):
    call_command(*command.split())
app = RedBroker()
outbox, inbox = app.outbox("default"), app.inbox("default")

@app.queue("mails").function
def confirm(order: int, job: Job) -> None:
    print("confirmed", order, inbox.is_new(connection, job), inbox.is_new(connection, job))

with transaction.atomic(), app.test() as t:  # as in a TestCase
    outbox.add(connection, confirm, 7)
    t.settle()
outbox.add(connection, confirm, 8)
"""


@pytest.mark.parametrize("driver", ["psycopg", pytest.param("pysqlite", marks=pytest.mark.long)])
def test_a_django_project_migrates_and_tests(url: sa.URL, tmp_path: Path) -> None:
    (tmp_path / "shop").mkdir()
    (tmp_path / "shop" / "models.py").write_text("from redbroker import outbox_tables\noutbox_tables(__name__)")
    command = [*WARM, "-c", DJANGO, str(tmp_path), json.dumps(django_database(url))]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60)
    assert done.stdout.endswith("confirmed 7 True False\n"), done.stderr
    assert "No transaction is open" in done.stderr.splitlines()[-1]


@pytest.mark.parametrize("driver", ["psycopg", "pysqlite"])
def test_alembic_writes_the_migration(url: sa.URL) -> None:
    app = RedBroker()
    engine = sa.create_engine(url, poolclass=sa.NullPool)
    with engine.begin() as db:
        context = MigrationContext.configure(db)
        code = render_python_code(produce_migrations(context, METADATA).upgrade_ops)
        exec(f"if True:\n    {code}", {"op": Operations(context), "sa": sa})
        assert produce_migrations(MigrationContext.configure(db), METADATA).upgrade_ops.is_empty()
        app.outbox(engine).add(db, app.topic("orders"), b"")
    assert column(engine, "SELECT id FROM redbroker_outbox") == [1]


@pytest.mark.parametrize("driver", ["pysqlite"])
def test_the_migration_from_the_first_tables_only_adds(url: sa.URL) -> None:
    with sa.create_engine(url, poolclass=sa.NullPool).begin() as db:
        for statement in FIRST_TABLES.split(";"):
            db.exec_driver_sql(statement)
        steps = produce_migrations(MigrationContext.configure(db), METADATA).upgrade_ops.ops
    assert {step.table_name for step in steps} == {"redbroker_sent", "redbroker_groups", "orders", "invoices"}
