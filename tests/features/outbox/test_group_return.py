"""A group returns to where its database is, and is refused with another database or with a copy."""

import asyncio
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

import pytest

from redbroker import Admin, Connection, Context, RedBroker, Retry, TopicPartition
from redbroker.admin.erasure import erasing
from redbroker.app.handlers.commit import finished_retries
from redbroker.features.outbox import group_return, group_watch, inbox_cleaner
from redbroker.settings.config import Settings
from tests.features.outbox.billing_service import BOOKINGS, Billing, Books, get_key
from tests.features.outbox.test_group_watch import books as books
from tests.features.outbox.test_group_watch import list_warnings
from tests.features.outbox.test_repairs import restore, save
from tests.support.clusters import a_cluster
from tests.support.command import as_json_in_process
from tests.support.kafka_port import serving
from tests.support.servers import Server, free_port
from tests.support.waiting import until

pytestmark = pytest.mark.slow

ORDERS = TopicPartition("orders", 0)
QUICK = Retry(backoff="fixed", backoff_s=0.05)


@pytest.fixture
def preview_books(tmp_path: Path) -> Iterator[Books]:
    books = Books(tmp_path / "preview.db")
    yield books
    books.engine.dispose()


async def lose_orders(billing: Billing, books: Books) -> None:
    """Book 20 orders, and restore the database to where it had 10."""
    async with billing.running():
        await billing.send(range(10))
        await billing.wait_for_commits(10)  # so the backup has the checkpoint after all of them
    backup = books.save()
    await billing.run_once(range(10, 20), books)
    books.restore(backup)


async def find_problems(url: str, words: str) -> list[dict]:
    async with asyncio.timeout(30):
        while True:
            problems = (await as_json_in_process(url, "doctor"))["problems"]
            if matches := [problem for problem in problems if words in problem["effect"]]:
                return matches
            await asyncio.sleep(0.2)


async def test_a_stopped_service_returns_and_says_so(
    valkey: Server, books: Books, caplog: pytest.LogCaptureFixture
) -> None:
    billing = Billing(valkey.url, books.engine, partitions=1)
    await lose_orders(billing, books)
    assert list_warnings(caplog) == []
    await billing.run_once(range(20, 25), books)
    [line] = list_warnings(caplog)
    assert "so it handles the records orders:0:10 to 19 again" in line
    [problem] = await find_problems(valkey.url, "orders:0:10 to 19")
    assert problem["severity"] == "info"
    assert "dropped" not in problem["effect"]
    assert "repeat the erasures" in problem["remedy"]


async def test_sends_that_differ_after_a_restore_are_new_events_and_the_problem_names_them(
    valkey: Server, books: Books
) -> None:
    app = RedBroker(valkey.url)
    outbox = app.outbox(books.engine)
    invoices = app.topic("invoices", value=int)
    ids: dict[str, set[str]] = {"equal": set(), "time": set()}

    @app.topic("orders", key=str, value=int).subscribe(group="billing", inbox=app.inbox(books.engine))
    def book(number: int, ctx: Context) -> None:
        ctx.db.execute(BOOKINGS.insert(), {"number": number})
        ids["equal"].add(outbox.add(ctx.db, invoices, number))
        ids["time"].add(outbox.add(ctx.db, invoices, time.time_ns()))

    async with app:
        await app.send("orders", 0, key="0")
        await books.wait_for([0])
    backup = books.save()
    async with app:
        await app.send("orders", 1, key="1")
        await books.wait_for([0, 1])
    books.restore(backup)
    async with app:
        await books.wait_for([0, 1])
    assert (len(ids["equal"]), len(ids["time"])) == (2, 3)
    [problem] = await find_problems(valkey.url, "has gone back")
    assert "the time or a random value" in str(problem)


async def test_records_that_retention_has_deleted_are_listed(
    valkey: Server, connection: Connection, books: Books
) -> None:
    await lose_orders(Billing(valkey.url, books.engine, partitions=1), books)
    await connection.engine.log.trim([(await connection.engine.topics.find("orders"), 0, 14)])
    async with Billing(valkey.url, books.engine, partitions=1, auto_offset_reset="latest").running():
        await books.wait_for([*range(10), *range(14, 20)])
    [problem] = await find_problems(valkey.url, "may lack the records orders:0:10 to 13 for good")
    assert problem["severity"] == "warning"


async def test_erased_records_do_not_return_and_are_no_loss(
    valkey: Server, books: Books, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(erasing, "FOLLOW_S", 0)
    billing = Billing(valkey.url, books.engine, partitions=1)
    await lose_orders(billing, books)
    async with Admin(valkey.url) as admin:
        for number in (10, 19):
            await admin.erase_key("orders", str(get_key(number)))
    kept = [number for number in range(10, 20) if get_key(number) not in (get_key(10), get_key(19))]
    async with billing.running():
        await books.wait_for([*range(10), *kept])
        await billing.wait_for_commits(20)
    [line] = list_warnings(caplog)
    assert "so it handles the records orders:0:10 to 19 again" in line


async def test_a_seek_forward_is_no_restore(valkey: Server, books: Books, caplog: pytest.LogCaptureFixture) -> None:
    billing = Billing(valkey.url, books.engine)
    await billing.run_once(range(5), books)
    async with Billing(valkey.url, books.engine, group="audit", formerly=False).running() as sender:
        sender.bad = set(range(10))
        await sender.send(range(5, 10))
    caplog.clear()
    await as_json_in_process(valkey.url, "group", "seek", "billing", "--to", "end", "--yes")
    async with billing.app:
        await billing.send([10])
        await billing.wait_for_commits(11)
    assert sorted(billing.calls) == [0, 1, 2, 3, 4, 10]
    assert list_warnings(caplog) == []


@pytest.mark.parametrize("is_forgotten", [False, True])
async def test_progress_without_checkpoints_is_repeated_as_far_as_the_inbox_remembers(
    valkey: Server, connection: Connection, books: Books, caplog: pytest.LogCaptureFixture, is_forgotten: bool
) -> None:
    billing = Billing(valkey.url, books.engine, partitions=1, keep="1s" if is_forgotten else "14d")
    await billing.run_once(range(5), books)
    books.run("ALTER TABLE redbroker_groups RENAME TO away")  # it now commits as 0.12.0 does
    await billing.run_once(range(5, 10), books)
    books.run("ALTER TABLE away RENAME TO redbroker_groups")
    if is_forgotten:
        await asyncio.sleep(1.1)
        books.run("DELETE FROM redbroker_inbox")
    backup = books.save()
    await billing.run_once(range(10, 15), books)
    assert not any("gone back" in line for line in list_warnings(caplog))
    books.restore(backup)
    await billing.run_once(range(15, 20), books)
    assert any("orders:0:5 to 9 for good" in line for line in list_warnings(caplog)) == is_forgotten


async def test_forgotten_records_behind_a_waiting_key_stay_done(valkey: Server, books: Books) -> None:
    billing = Billing(valkey.url, books.engine, partitions=1, retry=QUICK)
    billing.bad = {0}
    async with billing.app:
        await billing.send(range(10))
        await books.wait_for([1, 2, 3, 4, 6, 7, 8, 9])
    books.run("DELETE FROM redbroker_inbox")  # the key has waited for longer than `keep`
    backup = books.save()
    billing.bad = set()
    await billing.run_once(range(10, 15), books)
    books.restore(backup)
    await billing.run_once(range(15, 20), books)


async def test_dead_letters_stay_dead_and_retries_run_again(
    valkey: Server, connection: Connection, books: Books, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(finished_retries, "PURGE_S", 0.05)
    retry = Retry(attempts=2, backoff="fixed", backoff_s=1.5, keep_order=False)
    billing = Billing(valkey.url, books.engine, partitions=1, retry=retry, dlq="orders.dlq")
    billing.bad = {0, 1, 2}
    async with billing.app:
        await billing.send([0, 1])
        await billing.wait_for_commits(2)
        backup = books.save()  # it has passed these orders, whose retries wait
        billing.bad.remove(0)
        await billing.send([2, 3])
        await until(lambda: billing.app.health()["subscriptions"][0]["dead"] == 2)
        await books.wait_for([0, 3])
    books.restore(backup)
    billing.calls.clear()
    async with billing.app:
        await billing.send([4])
        await books.wait_for([0, 3, 4])
        await asyncio.sleep(0.3)
    assert sorted(billing.calls) == [0, 3, 4]


async def test_a_renamed_group_returns_to_before_its_rename(valkey: Server, books: Books) -> None:
    await Billing(valkey.url, books.engine).run_once(range(10), books)
    backup = books.save()
    await Billing(valkey.url, books.engine).run_once(range(10, 15), books)
    renamed = Billing(valkey.url, books.engine, group="invoices", formerly="billing")
    await renamed.run_once(range(15, 20), books)
    books.restore(backup)
    await renamed.run_once(range(20, 25), books)


async def test_added_partitions_and_a_recreated_topic_return_to_their_start(
    valkey: Server, connection: Connection, books: Books
) -> None:
    await Billing(valkey.url, books.engine, partitions=1).run_once(range(10), books)
    backup = books.save()
    await as_json_in_process(valkey.url, "topic", "delete", "orders", "--yes")
    billing = Billing(valkey.url, books.engine, partitions=3)
    await billing.run_once(range(10, 60), books)
    books.restore(backup)
    await billing.run_once(range(60, 65), books)


async def test_the_cleaner_deletes_nothing_before_the_group_has_returned(
    valkey: Server, books: Books, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(group_watch, "LOOKS_S", ())
    monkeypatch.setattr(inbox_cleaner, "INTERVAL_MS_MAX", 100)
    async with Billing(valkey.url, books.engine, partitions=1).running() as billing:
        await billing.send(range(5))
        await billing.wait_for_commits(5)
        backup = books.save()
        await billing.send(range(5, 10))
        await billing.wait_for_commits(10)
        books.restore(backup)
        await asyncio.sleep(0.3)  # a round that has begun before the restore ends
        books.run("UPDATE redbroker_inbox SET expires_ms = 1")
        await asyncio.sleep(0.5)
        with books.engine.connect() as db:
            assert db.exec_driver_sql("SELECT count(*) FROM redbroker_inbox WHERE length(id) = 32").scalar_one() == 5
        monkeypatch.setattr(group_watch, "LOOKS_S", (0.3,))  # only the cleaner can make the idle member look
        await books.wait_for(range(10))


@pytest.mark.parametrize("kind", ["empty", "old copy", "fresh copy"])
async def test_a_preview_is_refused(
    valkey: Server, books: Books, preview_books: Books, monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    monkeypatch.setattr(group_return, "COPY_S", 0.1)
    async with Billing(valkey.url, books.engine).running() as production:
        count = 0 if kind == "empty" else 10
        await production.send(range(count))
        await production.wait_for_commits(count)
        if kind != "empty":
            preview_books.restore(books.save())
        if kind == "old copy":
            await production.send(range(10, 20))
            count = 20
            await production.wait_for_commits(count)
        async with Billing(valkey.url, preview_books.engine).running() as preview:
            await until(lambda: preview.failure)
            assert ("belongs to another database" if kind == "empty" else "an older copy") in preview.failure
            await production.send(range(count, 40))
            await books.wait_for(range(40))
    assert preview.calls == []
    assert sorted(production.calls) == list(range(40))


async def test_the_original_gets_what_a_copy_has_taken_while_no_member_ran(
    valkey: Server, books: Books, preview_books: Books, caplog: pytest.LogCaptureFixture
) -> None:
    await Billing(valkey.url, books.engine, partitions=1).run_once(range(5), books)
    preview_books.restore(books.save())
    await Billing(valkey.url, preview_books.engine, partitions=1).run_once(range(5, 10), preview_books)
    await Billing(valkey.url, books.engine, partitions=1).run_once(range(10, 15), books)
    [line] = list_warnings(caplog)
    assert "so it handles the records orders:0:5 to 9 again" in line


async def test_a_group_returns_on_a_redis_cluster(books: Books) -> None:
    with a_cluster(2, 0) as cluster:
        async with Billing(cluster.url, books.engine, partitions=4).running() as billing:
            await billing.send(range(10))
            await billing.wait_for_commits(10)
            backup = books.save()
            await billing.send(range(10, 20))
            await billing.wait_for_commits(20)
            books.restore(backup)
            await billing.send(range(20, 25))
            await books.wait_for(range(25))


async def test_a_dump_keeps_the_group_and_a_seek_begins_anew(
    valkey: Server, books: Books, preview_books: Books, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    await Billing(valkey.url, books.engine).run_once(range(5), books)
    moved_books = Books(tmp_path / "moved.db")
    moved_books.restore(books.save())
    await Billing(valkey.url, moved_books.engine).run_once(range(5, 10), moved_books)
    moved_books.engine.dispose()
    assert list_warnings(caplog) == []
    billing = Billing(valkey.url, preview_books.engine)
    async with billing.app:
        await until(lambda: billing.failure)
        _, command, _ = billing.failure.split("`")
    await as_json_in_process(valkey.url, *command.split()[1:], "--yes")
    await billing.run_once(range(10, 15), preview_books)
    await as_json_in_process(valkey.url, "group", "seek", "billing", "--by", "0", "--yes")
    async with Billing(valkey.url, books.engine).running() as continued:
        await continued.send([15])
        await books.wait_for([*range(5), 15])


@pytest.mark.parametrize("has_own_topic", [False, True])
async def test_each_tenant_has_a_database_with_its_own_group_or_topic(
    valkey: Server, books: Books, preview_books: Books, caplog: pytest.LogCaptureFixture, has_own_topic: bool
) -> None:
    first = Billing(valkey.url, books.engine)
    options = {"topic": "other-orders"} if has_own_topic else {"group": "other-billing", "formerly": False}
    second = Billing(valkey.url, preview_books.engine, **options)
    for numbers in (range(5), range(5, 10)):  # the second start finds the seals of both
        async with first.app, second.app:
            await first.send(numbers)
            if has_own_topic:
                await second.send(numbers)
            await books.wait_for(range(numbers.stop))
            await preview_books.wait_for(range(numbers.stop))
    assert list_warnings(caplog) == []


@dataclass
class Paid:
    number: int
    type: Literal["paid"] = "paid"


@dataclass
class Shipped:
    number: int
    type: Literal["shipped"] = "shipped"


async def test_skipped_types_are_no_restore(valkey: Server, books: Books, caplog: pytest.LogCaptureFixture) -> None:
    billing = Billing(valkey.url, books.engine)
    app = RedBroker(valkey.url)
    orders = app.topic("orders", value=Paid | Shipped, partitions=1)

    @orders.group("billing", inbox=app.inbox(books.engine)).on(Paid)
    def book(event: Paid, ctx: Context) -> None:
        billing.book(event.number, ctx)

    for number in (0, 1):
        async with app:
            await orders.send(Paid(number))
            await orders.send(Shipped(number))
            await billing.wait_for_commits(2 * number + 2)
    assert billing.calls == [0, 1]
    assert list_warnings(caplog) == []


@pytest.mark.parametrize("is_remote", [False, True])
async def test_idle_members_return_while_their_group_reads_another_topic(
    valkey: Server, connection: Connection, books: Books, is_remote: bool
) -> None:
    port = free_port()
    async with serving(connection.engine, Settings(storage_url=valkey.url, port=port)):
        url = f"kafka://127.0.0.1:{port}" if is_remote else valkey.url
        first = Billing(url, books.engine)
        first.app.topic("refunds", value=int).subscribe(group="billing")(lambda number: None)
        async with first.app, Billing(url, books.engine).running() as second:
            await first.send(range(10))
            await first.wait_for_commits(10)
            backup = books.save()
            await first.send(range(10, 20))
            await first.wait_for_commits(20)
            books.restore(backup)
            await books.wait_for(range(20))
            assert (first.failure, second.failure) == ("", "")


@pytest.mark.parametrize("kind", ["restored", "empty", "old copy"])
async def test_jobs_run_only_on_a_database_that_the_group_accepts(
    valkey: Server, books: Books, preview_books: Books, monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    monkeypatch.setattr(group_return, "COPY_S", 0.1)
    reminded = []
    async with Billing(valkey.url, books.engine).running() as production:
        await production.send(range(10))
        await production.wait_for_commits(10)
        if kind != "empty":
            preview_books.restore(books.save())
        await production.send(range(10, 20))
        await production.wait_for_commits(20)
        await production.app.queue("reminders", value=int).send(1)
        other = Billing(valkey.url, preview_books.engine)

        @other.app.queue("reminders", value=int).worker(inbox=other.inbox)
        def remind(number: int) -> None:
            reminded.append(number)

        if kind != "restored":
            async with other.app:
                await until(lambda: other.failure)
                await asyncio.sleep(0.3)
            assert reminded == []
            return
    async with other.app:
        await until(lambda: reminded == [1])


@pytest.mark.parametrize("has_rows", [True, False])
async def test_the_rows_of_a_deleted_group_are_needed_if_a_backup_of_redis_brings_it_back(
    books: Books, has_rows: bool
) -> None:
    with Server() as server:
        await Billing(server.url, books.engine, partitions=1).run_once(range(3), books)
        snapshot = save(server)
        await as_json_in_process(server.url, "group", "delete", "billing", "--yes")
        books.run("DELETE FROM redbroker_inbox")  # they are older than `keep`
        if not has_rows:
            books.run("DELETE FROM redbroker_groups WHERE id <> 'database'")
        await restore(server, snapshot)
        billing = Billing(server.url, books.engine, partitions=1)
        async with billing.running():
            await billing.send([3])
            await billing.wait_for_commits(4)
    assert sorted(billing.calls) == ([3] if has_rows else [0, 1, 2, 3])


async def test_the_rows_of_a_deleted_group_do_not_mislead_a_new_one_with_its_name(
    valkey: Server, books: Books, caplog: pytest.LogCaptureFixture
) -> None:
    await Billing(valkey.url, books.engine, partitions=1).run_once(range(3), books)
    await as_json_in_process(valkey.url, "group", "delete", "billing", "--yes")
    backup = books.save()
    await Billing(valkey.url, books.engine, partitions=1).run_once(range(3, 6), books)
    assert not any("gone back" in line for line in list_warnings(caplog))
    books.restore(backup)
    await Billing(valkey.url, books.engine, partitions=1).run_once(range(6, 9), books)
