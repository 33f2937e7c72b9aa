"""A queue with `inbox=` notices that its database lacks finished jobs, and the command that it names repairs that."""

import asyncio
from pathlib import Path

import pytest
import sqlalchemy as sa

from redbroker import Connection, Job, RedBroker
from redbroker.features.outbox import queue_watch
from redbroker.settings.config import Settings
from tests.features.outbox.billing_service import BOOKINGS, Books
from tests.features.outbox.test_group_return import find_problems
from tests.features.outbox.test_group_watch import books as books
from tests.features.outbox.test_group_watch import list_warnings
from tests.support.command import as_json_in_process
from tests.support.kafka_port import serving
from tests.support.servers import Server, free_port
from tests.support.waiting import until
from tests.system.faults.restores.stores import Database

pytestmark = pytest.mark.slow

LACK = "may lack the changes of finished jobs"


class Jobs:
    """One process of a service that has only a queue."""

    def __init__(self, url: str, books: Books) -> None:
        self.app = RedBroker(url)
        self.queue = self.app.queue("bills", value=int, partitions=1)
        self._books = books

        @self.queue.worker(inbox=self.app.inbox(books.engine), concurrency=1)
        def book(number: int, job: Job) -> None:
            job.db.execute(BOOKINGS.insert(), {"number": number})

    async def book(self, *numbers: int) -> None:
        for number in numbers:
            await self.queue.send(number)
        await until(lambda: set(numbers) <= set(self._books.read()))

    async def run_once(self, *numbers: int) -> None:
        async with self.app:
            await self.book(*numbers)


@pytest.mark.parametrize("is_remote", [False, True])
async def test_a_new_process_names_the_command_that_repairs_a_restore(
    valkey: Server, connection: Connection, books: Books, caplog: pytest.LogCaptureFixture, is_remote: bool
) -> None:
    port = free_port()
    async with serving(connection.engine, Settings(storage_url=valkey.url, port=port)):
        url = f"kafka://127.0.0.1:{port}" if is_remote else valkey.url
        await Jobs(url, books).run_once(1)
        backup = books.save()
        await Jobs(url, books).run_once(2)
        assert list_warnings(caplog) == []
        books.restore(backup)
        async with Jobs(url, books).app:
            [problem] = await find_problems(valkey.url, LACK)
        assert problem["severity"] == "warning"
        [line] = list_warnings(caplog)
        _, command, _ = line.split("`")
        await as_json_in_process(valkey.url, *command.split()[1:], "--yes")
        await Jobs(url, books).run_once(3)
    assert books.read() == [1, 2, 3]
    assert list_warnings(caplog) == [line]


async def test_a_new_job_hides_no_restore(valkey: Server, books: Books, caplog: pytest.LogCaptureFixture) -> None:
    first = Jobs(valkey.url, books)
    async with first.app:
        await first.book(1)
        backup = books.save()
        await first.book(2)
    second = Jobs(valkey.url, books)
    async with second.app:
        await second.book(3)
        books.restore(backup)
        await second.book(4)
        await until(lambda: LACK in caplog.text)


async def test_cancelled_jobs_a_dump_and_another_database_are_no_restore(
    valkey: Server, books: Books, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    jobs = Jobs(valkey.url, books)
    async with jobs.app:
        job = await jobs.queue.send(0, delay="1h", result=True)
        assert await job.cancel()
        await jobs.book(1)
    moved_books = Books(tmp_path / "moved.db", poolclass=sa.NullPool)
    moved_books.restore(books.save())
    other_books = Books(tmp_path / "other.db", poolclass=sa.NullPool)
    for number, database in enumerate([moved_books, other_books, moved_books], start=2):
        await Jobs(valkey.url, database).run_once(number)
    assert list_warnings(caplog) == []


@pytest.mark.parametrize("has_loss", [True, False])
async def test_a_failover_between_two_checkpoints(
    valkey: Server, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, has_loss: bool
) -> None:
    monkeypatch.setattr(queue_watch, "INTERVAL_S", 600)  # only the first job and the stop store one
    with Database() as database:
        books = Books(sa.make_url(database.url), poolclass=sa.NullPool)
        jobs = Jobs(valkey.url, books)
        async with jobs.app:
            await jobs.book(0)
            await until(lambda: valkey.command("KEYS", "*activity_stamps"))
            copy = await asyncio.to_thread(database.copy_files) if has_loss else None
            await jobs.book(1)
            await asyncio.to_thread(database.promote_copy, copy or await asyncio.to_thread(database.copy_files))
    assert (LACK in caplog.text) == has_loss


async def test_old_tables_cost_no_statement_for_each_job(
    valkey: Server, books: Books, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(queue_watch, "INTERVAL_S", 600)
    books.run("DROP TABLE redbroker_groups")
    statements: list[str] = []
    sa.event.listen(books.engine, "connect", lambda db, _: db.set_trace_callback(statements.append))
    books.engine.dispose()
    jobs = Jobs(valkey.url, books)
    async with jobs.app:
        for number in range(10):
            await jobs.book(number)
    assert 1 <= sum("'redbroker_groups'" in sql for sql in statements) <= 3  # the start, the first job, and the stop
