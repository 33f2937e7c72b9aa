"""An outbox and an inbox need only the library of their database."""

from pathlib import Path

import pytest
import sqlalchemy as sa

from tests.support.programs import run_program

pytestmark = pytest.mark.slow

START = """
import sys
path, *missing_libraries = sys.argv[1:]
sys.modules.update(dict.fromkeys(missing_libraries))  # so their import fails
from redbroker import RedBroker, outbox_tables
"""
WITH_DJANGO = """
import django
from django.conf import settings
database = "default"
sqlite = {"ENGINE": "django.db.backends.sqlite3", "NAME": path, "OPTIONS": {"transaction_mode": "IMMEDIATE"}}
settings.configure(DATABASES={database: sqlite})
django.setup()
"""
WITH_SQLALCHEMY = """
import sqlalchemy
database = sqlalchemy.create_engine(f"sqlite:///{path}")
outbox_tables(sqlalchemy.MetaData())
"""
FORWARD = """
app = RedBroker()
app.outbox(database)
app.topic("bills")
app.topic("orders").subscribe(group="g", inbox=app.inbox(database), to="bills")(lambda order: order)
with app.test() as t:
    t.send("orders", b"ann")
    print(*(record.value.decode() for record in t.records("bills")))
"""


@pytest.mark.parametrize("driver", ["pysqlite"])
@pytest.mark.parametrize(
    ("setup", "missing_libraries"),
    [(WITH_DJANGO, "sqlalchemy greenlet psycopg"), (WITH_SQLALCHEMY, "django greenlet psycopg")],
    ids=["django", "sqlalchemy"],
)
def test_a_handler_sends_without_the_other_libraries(engine: sa.Engine, setup: str, missing_libraries: str) -> None:
    output = run_program(START + setup + FORWARD, str(engine.url.database), *missing_libraries.split())
    assert output.split() == ["ann"]


def test_an_outbox_can_be_declared_before_django_has_settings(tmp_path: Path) -> None:
    program = START + 'RedBroker().outbox("default")\nfrom django.conf import settings\nprint(settings.configured)'
    assert run_program(program, str(tmp_path)).split() == ["False"]
