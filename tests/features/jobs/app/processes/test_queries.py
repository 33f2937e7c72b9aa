"""Time limits of jobs that use a real PostgreSQL, with Django, SQLAlchemy and psycopg. Only children set Django up."""

import asyncio
import contextlib
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import psycopg2
import pytest
import sqlalchemy as sa

from redbroker import Job, JobError, RedBroker, Retry, SoftTimeout
from tests.support.postgres import INITDB, Postgres, connect
from tests.support.renaming import copy_with_other_names
from tests.support.servers import Server
from tests.support.tools import missing
from tests.support.waiting import until

pytestmark = pytest.mark.slow

DJANGO = ["django+psycopg", "django+psycopg2"]
CLIENTS = [*DJANGO, "sqlalchemy+psycopg", "sqlalchemy+psycopg2", "plain+psycopg"]
SLOW = "SELECT pg_sleep(100)"


class Client:
    """The connection of a child. `execute` commits, unless it is called within `atomic`."""

    execute: Callable[[str], Any]
    atomic: Callable[[], Any]

    def open(self, name: str, port: int) -> None:
        library, driver = name.split("+")
        os.environ.update(PGHOST="127.0.0.1", PGPORT=str(port), PGUSER="postgres", PGAPPNAME=str(os.getpid()))
        if library == "django":
            self._open_django(driver)
        elif library == "sqlalchemy":
            self._connection = sa.create_engine(f"postgresql+{driver}://").connect()
            self.execute = self._execute_with_sqlalchemy
            self.atomic = self._connection.begin
        elif driver == "psycopg":
            connection = connect(port)
            self.execute = connection.execute
            self.atomic = connection.transaction
        else:
            cursor = psycopg2.connect("").cursor()
            cursor.connection.autocommit = True
            self.execute = cursor.execute
        self.execute("SELECT 1")

    def write(self, text: str) -> None:
        self.execute(f"INSERT INTO notes VALUES ('{text}')")

    def _open_django(self, driver: str) -> None:
        for name in list(sys.modules):  # an earlier test may have imported it with another driver
            if name.partition(".")[0] == "django":
                del sys.modules[name]
        from django.apps import apps
        from django.conf import settings
        from django.db import connection, transaction

        if driver == "psycopg2":
            sys.modules["psycopg"] = None  # type: ignore[assignment]
        settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.postgresql", "NAME": "postgres"}})
        apps.populate([])
        assert connection.Database.__name__ == driver
        self.execute = lambda query: connection.cursor().execute(query)
        self.atomic = transaction.atomic
        self.on_commit = transaction.on_commit

    def _execute_with_sqlalchemy(self, query: str) -> None:
        with contextlib.nullcontext() if self._connection.in_transaction() else self._connection.begin():
            self._connection.exec_driver_sql(query)


class Stage:
    """An app whose children have the connection `client`, and a connection that watches them."""

    def __init__(self, url: str, watcher: Any, client_name: str) -> None:
        self.app = RedBroker(url)
        self.queue = self.app.queue("work", own_process=True, soft_timeout_s=90, result=True, retry=Retry(attempts=1))
        self.client = Client()
        self.watcher = watcher
        port = watcher.info.port

        @self.app.around_job
        def open_client(job: Job) -> Iterator[None]:
            self.client.open(client_name, port)
            yield

    def list_sleepers(self) -> list[tuple[str, int]]:
        """Return the ids of the child and of the server's process for each slow query."""
        return list(
            self.watcher.execute("SELECT application_name, pid FROM pg_stat_activity WHERE wait_event = 'PgSleep'")
        )

    def list_notes(self) -> list[str]:
        return sorted(text for [text] in self.watcher.execute("SELECT * FROM notes"))

    async def interrupt_query(self, function: Callable[[], None]) -> None:
        """Run a job, and end its soft limit as the app does, but just when its slow query runs."""
        declared = self.queue.function(function)
        async with self.app:
            job = await declared.send()
            await until(self.list_sleepers)
            os.kill(int(self.list_sleepers()[0][0]), signal.SIGUSR1)
            await job.result(30)
            await until(lambda: not self.list_sleepers())


@pytest.fixture(scope="module")
def postgres() -> Iterator[Postgres]:
    if INITDB is None:
        missing("postgresql")
    with Postgres("-F") as server:
        yield server


@pytest.fixture
def stage(valkey: Server, postgres: Postgres, client_name: str) -> Iterator[Stage]:
    with connect(postgres.port) as watcher:
        watcher.execute("DROP TABLE IF EXISTS notes; CREATE TABLE notes (note text)")
        yield Stage(valkey.url, watcher, client_name)
        watcher.execute("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE wait_event = 'PgSleep'")


@pytest.mark.parametrize("client_name", CLIENTS)
@pytest.mark.parametrize("is_atomic", [False, True])
async def test_the_query_ends_and_the_function_can_clean_up(stage: Stage, is_atomic: bool) -> None:
    db = stage.client

    def report() -> None:
        try:
            with db.atomic() if is_atomic else contextlib.nullcontext():
                db.write("half")
                db.execute(SLOW)
        except SoftTimeout:
            db.execute("SELECT pg_sleep(0.15)")  # this one is not cancelled
            db.write("cleaned")

    await stage.interrupt_query(report)
    assert stage.list_notes() == (["cleaned"] if is_atomic else ["cleaned", "half"])


@pytest.mark.parametrize("client_name", DJANGO)
@pytest.mark.parametrize("has_savepoint", [False, True])
async def test_only_a_savepoint_saves_the_transaction_of_a_cancelled_query(stage: Stage, has_savepoint: bool) -> None:
    db = stage.client

    def report() -> None:
        with db.atomic():
            db.write("half")
            db.on_commit(lambda: db.write("on commit"))
            with contextlib.suppress(SoftTimeout), db.atomic() if has_savepoint else contextlib.nullcontext():
                db.execute(SLOW)
        db.write("cleaned")

    await stage.interrupt_query(report)
    assert stage.list_notes() == (["cleaned", "half", "on commit"] if has_savepoint else ["cleaned"])


@pytest.mark.parametrize("client_name", DJANGO)
async def test_outside_of_a_query_the_transaction_goes_on(stage: Stage) -> None:
    db = stage.client

    @stage.queue.function
    def report() -> None:
        with db.atomic():
            db.write("first")
            with contextlib.suppress(SoftTimeout):
                os.kill(os.getpid(), signal.SIGUSR1)
                time.sleep(100)
            db.execute("SELECT pg_sleep(0.15)")
            db.write("second")

    async with stage.app:
        job = await report.send()
        await job.result(30)
    assert stage.list_notes() == ["first", "second"]


FIND_CALLS = """
import sys
import django
from django.conf import settings
from django.db import connection, transaction
from redbroker.features.jobs.app.processes.queries import find_database_call

def report(*_):
    print(find_database_call(sys._getframe()) is not None)

settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}})
django.setup()
with transaction.atomic():
    with connection.execute_wrapper(report):
        connection.cursor().execute("SELECT 1")
    connection.connection.set_trace_callback(report)  # for the COMMIT
    transaction.on_commit(report)
print(hasattr(connection, "run_and_clear_commit_hooks"))
"""


@pytest.mark.parametrize("is_renamed", [False, True])
def test_a_callback_of_on_commit_is_no_database_call(tmp_path: Path, is_renamed: bool) -> None:
    if is_renamed:
        copy_with_other_names("django", ["run_and_clear_commit_hooks"], tmp_path)
    environment = os.environ | {"PYTHONPATH": str(tmp_path)}
    output = subprocess.check_output([sys.executable, "-c", FIND_CALLS], env=environment, text=True)
    assert output.split() == ["True", "True", "False", str(not is_renamed)]


@pytest.mark.parametrize("client_name", ["plain+psycopg"])
async def test_the_query_of_another_thread_ends_with_the_function(stage: Stage) -> None:
    def report() -> None:
        with contextlib.suppress(SoftTimeout):
            ThreadPoolExecutor().submit(stage.client.execute, SLOW).result()

    await stage.interrupt_query(report)


@pytest.mark.parametrize("client_name", ["django+psycopg"])
async def test_it_is_also_raised_if_the_database_hangs(stage: Stage) -> None:
    report = stage.queue.function(name="report")(lambda: stage.client.execute(SLOW))
    async with stage.app:
        job = await report.send()
        await until(stage.list_sleepers)
        [(child_pid, server_pid)] = stage.list_sleepers()
        os.kill(server_pid, signal.SIGSTOP)
        try:
            os.kill(int(child_pid), signal.SIGUSR1)
            with pytest.raises(JobError, match="SoftTimeout"):
                await job.result(30)
        finally:
            os.kill(server_pid, signal.SIGCONT)


@pytest.mark.long
@pytest.mark.parametrize("client_name", ["plain+psycopg2"])
async def test_a_query_of_plain_psycopg2_finishes_first(stage: Stage) -> None:
    def report() -> None:
        try:
            stage.client.execute("SELECT pg_sleep(3); INSERT INTO notes VALUES ('whole')")
        except SoftTimeout:
            stage.client.write("cleaned")

    await stage.interrupt_query(report)
    assert stage.list_notes() == ["cleaned", "whole"]


@pytest.mark.long
@pytest.mark.parametrize("client_name", CLIENTS)
async def test_at_any_moment_transactions_stay_whole_and_the_clean_up_is_committed(stage: Stage) -> None:
    db = stage.client

    @stage.queue.function(soft_timeout_s=0.1)
    def transfer() -> None:
        try:
            while True:
                with db.atomic():
                    db.write("debit")
                    db.write("credit")
        except SoftTimeout:
            db.write("cleaned")

    async with stage.app:
        for _ in range(30):
            job = await transfer.send()
            await job.result(30)
    notes = stage.list_notes()
    assert notes.count("debit") == notes.count("credit")
    assert notes.count("cleaned") == 30


@pytest.mark.long
@pytest.mark.parametrize("client_name", DJANGO)
@pytest.mark.parametrize("interval", ["0", "1s"])
async def test_the_query_of_a_killed_child_ends_with_the_setting_of_the_guide(stage: Stage, interval: str) -> None:
    stage.watcher.execute(f"ALTER ROLE CURRENT_USER SET client_connection_check_interval = '{interval}'")
    report = stage.queue.function(name="report", timeout_s=3)(lambda: stage.client.execute(SLOW))
    async with stage.app:
        job = await report.send()
        await until(stage.list_sleepers)
        stage.watcher.execute("ALTER ROLE CURRENT_USER RESET ALL")
        with pytest.raises(JobError, match="TimeoutError"):
            await job.result(30)
    await asyncio.sleep(2)
    assert bool(stage.list_sleepers()) == (interval == "0")
