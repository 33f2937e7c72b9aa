"""Handlers that use Django's models."""

import ast
from pathlib import Path

import django
import pytest

from tests.support.programs import run_program
from tests.support.warm_python import WARM

pytestmark = pytest.mark.slow


PROGRAM = """
import asyncio, sys
import django
from asgiref.sync import sync_to_async
from django.conf import settings
from redbroker import RedBroker, Retry

settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": sys.argv[1]}})
django.setup()
from django.db import connection

app, seen = RedBroker(), []
mails = app.queue("mails", value=int, retry=Retry(attempts=2, backoff_s=1))

def query(number: int) -> None:
    with connection.cursor() as cursor:
        cursor.execute("select 1")
    if number == 1:
        connection.connection.close()  # as a restart of the database does
    seen.append(number)

async def query_async(number: int) -> None:
    await sync_to_async(query)(number)

mails.worker(query if sys.argv[2] == "plain" else query_async)

async def main():
    async with app.test() as t:
        for number in range(4):
            await t.send("mails", number)
            await t.advance(10)
        print(seen, len(t.failures) <= 1)

asyncio.run(main())
"""


def test_django_keeps_its_pools_where_a_fork_removes_them() -> None:
    """Django's module for PostgreSQL cannot be imported without a driver, so this reads it."""
    source = ast.parse((Path(django.__file__).parent / "db/backends/postgresql/base.py").read_text())
    [wrapper] = [each for each in source.body if isinstance(each, ast.ClassDef) and each.name == "DatabaseWrapper"]
    assert "_connection_pools = {}" in map(ast.unparse, wrapper.body)


@pytest.mark.parametrize("kind", ["plain", "async"])
def test_handlers_continue_after_a_restart_of_the_database(tmp_path: Path, kind: str) -> None:
    assert run_program(PROGRAM, str(tmp_path / "db"), kind, python=WARM) == "[0, 1, 2, 3] True\n"


CHECKS = """
import asyncio, sys
import django
from django.conf import settings
from redbroker import RedBroker

database = {"ENGINE": "django.db.backends.sqlite3", "NAME": sys.argv[1], "CONN_MAX_AGE": None}
settings.configure(DATABASES={"default": database})
django.setup()
from django.db import connection
from django.db.backends.sqlite3.base import DatabaseWrapper

app, broken, seen = RedBroker(), set(), []
mails = app.queue("mails", value=int)
DatabaseWrapper.is_usable = lambda self: id(self.connection) not in broken  # as the server of another database says

@mails.worker
def query(number: int) -> None:
    with connection.cursor() as cursor:
        cursor.execute("select 1")
    seen.append(id(connection.connection) in broken)
    broken.add(id(connection.connection))
    kept.append(connection.connection)

async def main():
    async with app.test() as t:
        for number in range(3):
            await t.send("mails", number)
        print(seen, len(t.failures))

kept = []
asyncio.run(main())
"""


CLOSING = """
import asyncio, os, signal, sys
from concurrent.futures import ThreadPoolExecutor
import django
from asgiref.sync import sync_to_async
from django.conf import settings
from redbroker import RedBroker
from redbroker.app.calls import django_connections
from tests.support.waiting import until

database = {"ENGINE": "django.db.backends.sqlite3", "NAME": sys.argv[1]}
settings.configure(DATABASES={"default": database, "kept": database | {"CONN_MAX_AGE": None}})
django.setup()
from django.db import connections

django_connections.CLOSE_INTERVAL_S = 0.01
app = RedBroker(sys.argv[2])
used = {}

def open_cursor(alias):
    used[alias] = connections[alias]
    return used[alias].cursor().execute("select 1")

@app.queue("mails").function(result=True)
async def query(alias: str, wait_s: float):
    cursor = await sync_to_async(open_cursor)(alias)
    await asyncio.sleep(wait_s)
    await sync_to_async(cursor.fetchall)()
"""

ONLY_JOBS = """
async def check():
    try:
        await until(lambda: used)  # a job has begun, so the app accepts calls from this thread
        for sent in [await query.send("default", 0.2), await query.send("kept", 0)]:
            await sent.result()
            assert (await sent.status()).attempt == 1
        await until(lambda: used["default"].connection is None)
        assert used["kept"].connection is not None
    finally:
        os.kill(os.getpid(), signal.SIGTERM)

async def send_first_job():
    async with app.sending():
        await query.send("kept", 0)

asyncio.run(send_first_job())
checked = ThreadPoolExecutor().submit(asyncio.run, check())
app.run(http="")
checked.result()
assert used["kept"].connection is None
"""

CURSOR_OF_PROGRAM = """
async def main():
    async with app:
        cursor = await sync_to_async(open_cursor)("default")
        await (await query.send("default", 0)).result()
        await asyncio.sleep(0.2)
        await sync_to_async(cursor.fetchall)()

asyncio.run(main())
"""

CURSOR_OF_HOOK = """
rows = []

@app.around_job
async def read_around(job):
    cursor = await sync_to_async(open_cursor)("default")
    yield
    await asyncio.sleep(0.2)
    os.kill(os.getpid(), signal.SIGTERM)
    rows.extend(await sync_to_async(cursor.fetchall)())

async def send():
    async with app.sending():
        await query.send("default", 0)

asyncio.run(send())
app.run(http="")
assert rows
"""


def test_connections_of_async_jobs_are_closed_when_none_runs(tmp_path: Path, valkey_url: str) -> None:
    run_program(CLOSING + ONLY_JOBS, str(tmp_path / "db"), valkey_url, python=WARM)


def test_a_cursor_of_the_program_around_the_app_stays_open(tmp_path: Path, valkey_url: str) -> None:
    run_program(CLOSING + CURSOR_OF_PROGRAM, str(tmp_path / "db"), valkey_url, python=WARM)


def test_a_cursor_of_an_async_hook_stays_open(tmp_path: Path, valkey_url: str) -> None:
    run_program(CLOSING + CURSOR_OF_HOOK, str(tmp_path / "db"), valkey_url, python=WARM)


def test_no_job_gets_a_connection_that_the_database_has_closed(tmp_path: Path) -> None:
    assert run_program(CHECKS, str(tmp_path / "db"), python=WARM) == "[False, False, False] 0\n"
