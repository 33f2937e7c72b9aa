"""A database that is not supported is refused before its first table, and when an app starts.

No statement may reach it, so the tests need no MySQL server. Django gets SQLite under the name of MySQL.
"""

import io
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import sqlalchemy as sa
from alembic.migration import MigrationContext
from alembic.operations import Operations

from redbroker import outbox_tables
from tests.support.programs import run_program

REFUSAL = "The outbox and the inbox do not support mysql. Fix: use PostgreSQL or SQLite."
BACKEND = """
from django.db.backends.sqlite3 import base

class DatabaseWrapper(base.DatabaseWrapper):
    vendor = "mysql"
"""
MODELS = """
from django.db import models
from redbroker import outbox_tables

outbox_tables(__name__)

class Order(models.Model): ...
"""
PROJECT = f"""
import asyncio, sys, django
from django.conf import settings
from django.core.management import CommandError, call_command
from django.db import connections
from redbroker import RedBroker

folder, *aliases = sys.argv[1:]
sys.path.insert(0, folder)
engines = dict(default="like_mysql", events="django.db.backends.sqlite3")
databases = {{alias: dict(ENGINE=engines[alias], NAME=f"{{folder}}/{{alias}}.db") for alias in aliases}}
early_app = RedBroker()
early_app.inbox("default")
settings.configure(DATABASES=databases, INSTALLED_APPS=["shop", "django.contrib.contenttypes"])
django.setup()

def is_refused(function, *arguments, **options):
    try:
        function(*arguments, **options)
    except (CommandError, ValueError) as error:
        assert {REFUSAL!r} in str(error), error
        return True
    return False

def start(declare=None, alias=None, app=None):
    app = app or RedBroker()
    app.queue("mails").worker(lambda mail: None)
    if declare:
        declare(app, alias)
    with app.test():
        pass

def list_tables(alias):
    return connections[alias].introspection.table_names()
"""
ONLY_MYSQL = """
assert is_refused(call_command, "check")
assert is_refused(call_command, "migrate", run_syncdb=True)
call_command("makemigrations", "shop")
assert is_refused(call_command, "migrate")
assert list_tables("default") == []
assert is_refused(start, RedBroker.outbox, "default")
assert is_refused(start, RedBroker.inbox, "default")
assert is_refused(start, app=early_app)
start()
"""
TWO_DATABASES = """
from django.test import override_settings

class Router:
    def allow_migrate(self, db, app_label, **hints):
        return (app_label == "shop") == (db == "events")

call_command("check")
call_command("makemigrations", "shop")
assert is_refused(call_command, "migrate")
call_command("migrate", "contenttypes")
with override_settings(DATABASE_ROUTERS=[Router()]):
    for alias in aliases:
        call_command("migrate", database=alias, skip_checks=False)
assert list_tables("default") == ["django_content_type", "django_migrations"]
assert "redbroker_outbox" in list_tables("events")
start(RedBroker.outbox, "events")
"""
NO_DATABASE = 'call_command("check")'


@pytest.mark.slow
@pytest.mark.parametrize(
    ("steps", "aliases"),
    [(ONLY_MYSQL, "default"), (TWO_DATABASES, "default events"), (NO_DATABASE, "")],
    ids=["only MySQL", "two databases", "no database"],
)
def test_django_refuses_only_the_database_of_the_tables(tmp_path: Path, steps: str, aliases: str) -> None:
    for name, source in {"like_mysql/base.py": BACKEND, "shop/models.py": MODELS}.items():
        (tmp_path / name).parent.mkdir()
        (tmp_path / name).write_text(source)
    assert run_program(f"{PROJECT}{steps}\nprint('done')", str(tmp_path), *aliases.split()).split()[-1] == "done"


def declare_models() -> sa.MetaData:
    metadata = sa.MetaData()
    sa.Table("orders", metadata, sa.Column("id", sa.Integer))
    outbox_tables(metadata)
    return metadata


def test_create_all_refuses_before_the_first_table() -> None:
    statements: list[object] = []
    engine = sa.create_mock_engine("mysql://", lambda statement, *_: statements.append(statement))
    metadata = declare_models()
    with pytest.raises(ValueError, match=REFUSAL):
        metadata.create_all(engine)
    assert not statements
    metadata.create_all(engine, tables=[metadata.tables["orders"]])
    assert len(statements) == 1


def migrate(output: io.StringIO, table: str, **options: Any) -> None:
    """Create a table as a migration of Alembic does with `--sql`."""
    context = MigrationContext.configure(dialect_name="mysql", opts={"as_sql": True, "output_buffer": output} | options)
    with Operations.context(context) as operations:
        operations.create_table(table, sa.Column("id", sa.Integer))


@pytest.mark.parametrize("to_target", [lambda models: models, lambda models: [sa.MetaData(), models]])
def test_alembic_refuses_before_the_first_table(to_target: Callable[[sa.MetaData], object]) -> None:
    output = io.StringIO()
    with pytest.raises(ValueError, match=REFUSAL):
        migrate(output, "orders", target_metadata=to_target(declare_models()))
    with pytest.raises(ValueError, match=REFUSAL):
        migrate(output, "redbroker_inbox")
    assert not output.getvalue()


def test_alembic_migrates_a_database_without_the_tables() -> None:
    output = io.StringIO()
    models = declare_models()
    migrate(output, "orders", target_metadata=sa.MetaData())
    migrate(output, "orders", target_metadata=models, include_object=lambda _, name, *__: name == "orders")
    assert output.getvalue().count("CREATE TABLE") == 2
