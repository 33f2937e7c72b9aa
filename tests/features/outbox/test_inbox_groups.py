"""Groups after a restore of their database or of Redis.

One whose handler calls `is_new` follows its database, too. A handler that uses no inbox is left alone.
"""

import asyncio
from pathlib import Path

import pytest
import sqlalchemy as sa

from redbroker import KafkaError, RedBroker
from tests.admin.reports.problems.test_left_behind import find
from tests.features.outbox.billing_service import Billing, Books
from tests.features.outbox.test_group_watch import books as books
from tests.features.outbox.test_group_watch import list_warnings
from tests.features.outbox.test_repairs import restore, save
from tests.features.outbox.test_repairs import server as server
from tests.support.servers import Server
from tests.support.waiting import until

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
