"""Groups after a restore of their database or of Redis.

One whose handler calls `is_new` follows its database, too. A handler that uses no inbox is left alone.
"""

import asyncio
import contextvars
import sqlite3
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
import sqlalchemy as sa

from redbroker import Context, KafkaError, RedBroker
from redbroker.app.handlers import committer
from redbroker.features.outbox import group_watch
from tests.admin.reports.problems.test_left_behind import find
from tests.features.outbox.billing_service import Billing, Books
from tests.features.outbox.test_group_watch import books as books
from tests.features.outbox.test_group_watch import list_warnings
from tests.features.outbox.test_repairs import restore, save
from tests.features.outbox.test_repairs import server as server
from tests.support.servers import Server
from tests.support.waiting import until
from tests.system.faults.restores.stores import Database

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("new_count", [0, 5])
async def test_a_new_process_returns_before_it_handles_a_record(
    valkey: Server, books: Books, caplog: pytest.LogCaptureFixture, new_count: int
) -> None:
    billing = Billing(valkey.url, books.engine, partitions=1, calls_is_new=True)
    await billing.run_once(range(10), books)
    backup = books.save()
    await billing.run_once(range(10, 20), books)
    assert list_warnings(caplog) == []
    books.restore(backup)
    async with RedBroker(valkey.url) as shop:
        for number in range(20, 20 + new_count):
            await shop.send_bytes("orders", str(number).encode(), key=str(number % 5).encode())
    async with Billing(valkey.url, books.engine, partitions=1, calls_is_new=True).running():
        await books.wait_for(range(20 + new_count))
    assert "so it handles the records orders:0:10 to 19 again" in list_warnings(caplog)[-1]


async def test_a_running_group_returns_at_its_next_commit(valkey: Server, books: Books) -> None:
    async with Billing(valkey.url, books.engine, calls_is_new=True).running() as billing:
        await billing.send(range(10))
        await billing.wait_for_commits(10)
        backup = books.save()
        await billing.send(range(10, 20))
        await billing.wait_for_commits(20)
        books.restore(backup)
        await billing.send(range(20, 25))
        await until(lambda: len(books.read()) >= 25)
    assert sorted(books.read()) == list(range(25))


@pytest.mark.parametrize("has_loss", [True, False])
async def test_a_failover_between_two_commits(
    valkey: Server, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, has_loss: bool
) -> None:
    with Database() as database:
        books = Books(sa.make_url(database.url), poolclass=sa.NullPool)
        async with Billing(valkey.url, books.engine, partitions=1, calls_is_new=True).running() as billing:
            await billing.send(range(5))
            await billing.wait_for_commits(5)
            may_commit = asyncio.Event()
            monkeypatch.setattr(committer.Committer, "_wait_for_next_commit", lambda _: may_commit.wait())
            monkeypatch.setattr(group_watch, "LOOKS_S", ())
            await billing.send([5])  # ends the wait that has begun
            await billing.wait_for_commits(6)
            copy = await asyncio.to_thread(database.copy_files) if has_loss else None
            await billing.send(range(6, 10))
            await books.wait_for(range(10))
            await asyncio.to_thread(database.promote_copy, copy or await asyncio.to_thread(database.copy_files))
            monkeypatch.undo()
            may_commit.set()
            await billing.wait_for_commits(10)
            assert books.read() == list(range(10))
    assert len(billing.calls) == (14 if has_loss else 10)
    assert any("its database has gone back" in line for line in list_warnings(caplog)) == has_loss


async def test_rows_in_the_database_of_a_tenant_are_no_loss(
    valkey: Server, books: Books, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    tenant_books = Books(tmp_path / "tenant.db", poolclass=sa.NullPool)
    path = contextvars.ContextVar("path", default=books.engine.url.database)
    engine = sa.create_engine("sqlite://", creator=lambda: sqlite3.connect(path.get()), poolclass=sa.NullPool)
    billing = Billing(valkey.url, engine, partitions=1, calls_is_new=True)

    @billing.app.around_handler
    async def choose_tenant(_: Context) -> AsyncIterator[None]:
        with path.set(tenant_books.engine.url.database):
            yield

    async with billing.app:
        for number in range(3):
            await billing.send([number])
            await billing.wait_for_commits(number + 1)
    assert billing.calls == tenant_books.read() == [0, 1, 2]
    assert list_warnings(caplog) == []


async def test_a_preview_is_refused(valkey: Server, books: Books, tmp_path: Path) -> None:
    preview_books = Books(tmp_path / "preview.db")
    async with Billing(valkey.url, books.engine, calls_is_new=True).running() as production:
        await production.send(range(10))
        await production.wait_for_commits(10)
        async with Billing(valkey.url, preview_books.engine, calls_is_new=True).running() as preview:
            await production.send(range(10, 30))
            await until(lambda: preview.failure)
            assert "belongs to another database" in preview.failure
            await books.wait_for(range(30))
    preview_books.engine.dispose()
    assert preview.calls == []


async def test_a_refused_preview_is_no_crash_loop(valkey: Server, books: Books, tmp_path: Path) -> None:
    preview_books = Books(tmp_path / "preview.db")
    async with Billing(valkey.url, books.engine, calls_is_new=True).running() as production:
        await production.send(range(10))
        await production.wait_for_commits(10)
        for _ in range(3):
            with pytest.raises(KafkaError, match="belongs to another database"):
                await asyncio.to_thread(Billing(valkey.url, preview_books.engine, calls_is_new=True).app.run)
        assert [problem["sentence"] for problem in await find(production.app.connection)] == []
    preview_books.engine.dispose()


async def test_another_handler_of_the_app_stores_no_checkpoint_and_stays(valkey: Server, books: Books) -> None:
    billing = Billing(valkey.url, books.engine, partitions=1, calls_is_new=True)
    mailed = []

    @billing.orders.subscribe(group="mail")
    async def mail(number: int) -> None:
        mailed.append(number)

    await billing.run_once(range(10), books)
    backup = books.save()
    await billing.run_once(range(10, 20), books)
    books.restore(backup)
    async with billing.app:
        await billing.send([20])
        await books.wait_for(range(21))
        await until(lambda: 20 in mailed)
        await asyncio.sleep(0.3)  # for a commit
    assert mailed == list(range(21))
    with books.engine.connect() as db:
        assert db.scalar(sa.text("SELECT count(*) FROM redbroker_groups WHERE id LIKE '%/orders/0'")) == 1


async def test_a_group_reads_on_when_a_backup_follows_an_empty_redis(server: Server, books: Books) -> None:
    """The backup has the member with the same epoch, so the group sees no reason to repeat its assignment."""
    async with Billing(server.url, books.engine).running() as billing:
        await billing.send(range(10))
        await billing.wait_for_commits(10)
        snapshot = save(server)
        server.flush()
        await billing.send([10])
        await books.wait_for(range(11))
        await restore(server, snapshot)
        await billing.send(range(11, 20))
        await books.wait_for(range(20))


async def test_a_member_without_partitions_reads_on_when_a_backup_follows_an_empty_redis(
    server: Server, books: Books, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO", "redbroker")
    async with RedBroker(server.url) as shop:
        await shop.send_bytes("orders", b"0", key=b"0")  # so the member has its first epoch in the backup
    async with Billing(server.url, books.engine, partitions=None).running() as billing:
        await billing.wait_for_commits(1)
        snapshot = save(server)
        server.flush()
        await until(lambda: caplog.text.count("joined as member") == 2, 30)
        await restore(server, snapshot)
        await billing.send(range(1, 10))
        await books.wait_for(range(10))
