"""Which records the inbox takes for the same event."""

import asyncio
import contextlib
import json
import logging
from pathlib import Path
from typing import Any

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.orm import Session

from redbroker import (
    Avro,
    BatchContext,
    Connection,
    Context,
    Job,
    RedBroker,
    Retry,
)
from redbroker.engine.groups.offsets import Commit
from redbroker.features.outbox.inbox_cleaner import ROWS_MAX
from tests.admin.renaming.test_moving import rename
from tests.features.outbox.virtual_table import VirtualTable
from tests.support.command import own_process
from tests.support.outbox_engines import run_django
from tests.support.outbox_service import column
from tests.support.outbox_tenants import create_tables
from tests.support.servers import Server
from tests.support.waiting import until


@pytest.mark.parametrize("through_outbox", [True, False])
async def test_retries_and_dead_letters_are_the_same_event(engine: sa.Engine, through_outbox: bool) -> None:
    app = RedBroker()
    answers = {"single": [], "batch": [], "copies": []}
    orders = app.topic("orders", partitions=1)
    outbox = app.outbox(engine)
    inbox = app.inbox(engine)

    def ask(name: str, of: Any) -> None:
        with engine.begin() as db:
            answers[name].append(inbox.is_new(db, of))

    @orders.subscribe(group="single", retry=Retry(attempts=2), dlq="dead")
    async def fail_after_commit(value: bytes, ctx: Context) -> None:
        await ctx.send("copies", b"%d" % ctx.attempt, headers=[each for each in ctx.headers if each[0] == "outbox-id"])
        ask("single", ctx)
        raise ValueError

    @orders.subscribe(group="batch", batch=5)
    async def batch(values: list[bytes], ctx: BatchContext) -> None:
        ask("batch", *ctx.records)

    app.topic("copies", partitions=1).subscribe(group="copies")(lambda value, ctx: ask("copies", ctx))
    async with app.test() as t:
        with engine.begin() as db:
            outbox.add(db, orders, b"") if through_outbox else await orders.send(b"")
        await t.advance(5)
        [letter] = await t.records("dead")
        assert ("outbox-id" in dict(letter.headers)) == through_outbox
        await t.send("orders", b"", headers=letter.headers)
        await t.send("orders", b"")
        assert t.failures
    assert answers == {"single": [True, False, False, True], "batch": [True, False, True], "copies": [True] * 4}


@pytest.mark.parametrize("driver", ["asyncpg"])
async def test_a_job_is_new_until_its_transaction_commits(url: sa.URL, engine: sa.Engine) -> None:
    app = RedBroker()
    answers = []
    database = create_async_engine(url)
    outbox = app.outbox(database)
    inbox = app.inbox(database)

    @app.queue("work").function
    async def work(job: Job) -> None:
        async with database.begin() as db:
            with pytest.raises(TypeError, match="await"):
                bool(inbox.is_new(db, job))
            answers.append(await inbox.is_new(db, job))
            assert len(answers) > 1

    async with app.test() as t:
        async with database.begin() as db:
            await outbox.add(db, work)
        await t.advance(5)
        [record] = await t.records("work")
        await t.send("work", record.value, headers=record.headers)
        assert t.failures
    await database.dispose()
    assert answers == [True, True, False]


@pytest.mark.parametrize("driver", ["psycopg", "pysqlite"])
async def test_only_old_rows_are_deleted(valkey: Server, engine: sa.Engine) -> None:
    app = RedBroker(valkey.url)
    app.inbox(engine, keep="1s")
    column(engine, f"INSERT INTO redbroker_inbox VALUES ('old', {10**12}), ('new', {10**13}) RETURNING id")
    async with app:
        await until(lambda: column(engine, "SELECT id FROM redbroker_inbox") == ["new"])


@pytest.mark.parametrize("driver", ["pysqlite"])
@pytest.mark.parametrize("was_dead", [False, True])
@pytest.mark.parametrize("in_batch", [False, True])
async def test_an_event_with_the_headers_of_another_is_new(engine: sa.Engine, was_dead: bool, in_batch: bool) -> None:
    app = RedBroker()
    new = []
    outbox = app.outbox(engine)
    inbox = app.inbox(engine)
    orders, items = (app.topic(name, value=str, partitions=1) for name in ("orders", "items"))

    async def handle(value: str, ctx: Context) -> None:
        with engine.begin() as db:
            if not new:
                new.append(f"{ctx.record.topic} {value}")
                for topic, each in ((orders, "shipped"), (items, "paid"), (items, "cup")):
                    await topic.send(each, headers=ctx.headers)
                outbox.add(db, items, "cup", headers=ctx.headers)
                assert inbox.is_new(db, ctx)
            elif inbox.is_new(db, ctx):
                new.append(f"{ctx.record.topic} {value}")

    async def handle_all(values: list[str], ctx: BatchContext) -> None:
        for each in ctx.records:
            await handle(each.record.value, each)

    for each in (orders, items):
        each.subscribe(group="shop", batch=5)(handle_all) if in_batch else each.subscribe(group="shop")(handle)
    letter = {"redbroker-attempt": "1", "redbroker-origin": "orders/0/0/1"} if was_dead else {}
    async with app.test() as t:
        for _ in range(2):
            await t.send("orders", "paid", headers={"outbox-id": "orders/1", **letter})
    assert sorted(new) == ["items cup", "items cup", "items paid", "orders paid", "orders shipped"]


def count_warnings(caplog: pytest.LogCaptureFixture, words: str) -> int:
    return sum(record.levelno == logging.WARNING and words in record.getMessage() for record in caplog.records)


@pytest.mark.parametrize("driver", ["pysqlite"])
@pytest.mark.parametrize("sender", ["handler", "batch", "job", "delayed-job", "other-topic", "without-id"])
async def test_passing_on_the_id_to_the_same_topic_warns_once(
    engine: sa.Engine, sender: str, caplog: pytest.LogCaptureFixture
) -> None:
    app = RedBroker()
    outbox = app.outbox(engine)
    name = f"forwarded-{sender}"
    source = app.queue(name, value=str) if "job" in sender else app.topic(name, value=str, partitions=1)
    target = app.topic("other", value=str, partitions=1) if sender == "other-topic" else source
    options = {"delay": "1s"} if sender == "delayed-job" else {}
    event_ids = []

    async def forward(value: str, ctx: Any) -> None:
        headers = dict(ctx.headers)
        event_ids.append(headers.get("outbox-id"))
        if sender == "without-id":
            headers.pop("outbox-id", None)
        if len(event_ids) < 3:
            await target.send(value, headers={**headers, "step": "next"}, **options)

    async def forward_job(value: str, job: Job) -> None:
        await forward(value, job)

    async def forward_record(value: str, ctx: Context) -> None:
        await forward(value, ctx)

    async def forward_batch(values: list[str], ctx: BatchContext) -> None:
        await forward(*values, *ctx.records)

    if "job" in sender:
        source.worker(forward_job)
    elif sender == "batch":
        source.subscribe(group="shop", batch=5)(forward_batch)
    else:
        source.subscribe(group="shop")(forward_record)
    async with app.test() as t:
        with engine.begin() as db:
            outbox.add(db, source, "placed")
        await t.advance(5)
    keeps_id = sender in ("handler", "batch", "job", "delayed-job")
    assert event_ids.count(event_ids[0]) == (3 if keeps_id else 1)
    assert count_warnings(caplog, "leave out outbox-id") == int(keeps_id)


async def run_dlq(server: Server, *arguments: str) -> None:
    result = await asyncio.to_thread(own_process, "dlq", *arguments, "--yes", storage_url=server.unix_url)
    assert result.code == 0, result.err


@pytest.mark.slow
async def test_a_resent_record_is_its_original_until_it_is_corrected(
    engine: sa.Engine, valkey: Server, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    app = RedBroker(valkey.unix_url)
    inbox = app.inbox(engine)
    orders = app.topic("orders", key=str, value=str, partitions=1)
    copies = app.topic("copies", value=str, partitions=1)
    answers = {"orders": [], "copies": [], "dead": []}
    first_attempts = []

    def ask(topic: str, ctx: Context) -> None:
        with engine.begin() as db:
            answers[topic].append(inbox.is_new(db, ctx))

    @orders.subscribe(group="billing", retry=Retry(attempts=2, backoff_s=0), dlq="dead")
    async def fail_after_commit(value: str, ctx: Context) -> None:
        ask("orders", ctx)
        if ctx.attempt == 1:
            first_attempts.append(list(ctx.headers))
            await copies.send(value, headers=ctx.record.headers)
        raise ValueError

    copies.subscribe(group="billing")(lambda value, ctx: ask("copies", ctx))
    app.topic("dead", partitions=1).subscribe(group="monitor")(lambda value, ctx: ask("dead", ctx))
    correction = tmp_path / "value"
    correction.write_text("corrected")
    async with app:
        await orders.send("first", key="k", headers={"trace": "abc"})
        await until(lambda: len(answers["dead"]) == 1)
        await run_dlq(valkey, "resend", "dead", "--all")
        await until(lambda: len(answers["dead"]) == 2)
        await run_dlq(valkey, "resend", "dead", "--all")
        await until(lambda: len(answers["dead"]) == 3)
        await run_dlq(valkey, "resend", "dead", "0:2", "--value", str(correction))
        await until(lambda: len(answers["dead"]) == 4)
        await run_dlq(valkey, "resend", "dead", "--all")
        await until(lambda: len(answers["dead"]) == len(answers["copies"]) == 5)
    assert answers["orders"] == [True, False, False, False, False, False, True, False, False, False]
    assert answers["copies"] == answers["dead"] == [True] * 5
    assert count_warnings(caplog, "a retry or a resent dead letter") == answers["orders"].count(False)
    assert first_attempts == [[("trace", b"abc")]] * 5


async def test_skipping_a_dead_letter_that_was_sent_back_to_its_group_is_a_warning(
    engine: sa.Engine, valkey: Server, caplog: pytest.LogCaptureFixture
) -> None:
    app = RedBroker(valkey.unix_url)
    inbox = app.inbox(engine)
    orders = app.topic("orders", value=str, partitions=1)
    answers = []
    dead_letters = []

    @orders.subscribe(group="billing", dlq="dead")
    async def fail_after_commit(value: str, ctx: Context) -> None:
        with engine.begin() as db:
            answers.append(inbox.is_new(db, ctx))
        raise ValueError

    app.topic("dead", partitions=1).subscribe(group="monitor")(lambda value: dead_letters.append(value))
    async with app:
        await orders.send("first")
        await until(lambda: len(dead_letters) == 1)
        await run_dlq(valkey, "retry", "dead", "--all")
        await until(lambda: len(dead_letters) == 2)
    assert answers == [True, False]
    assert count_warnings(caplog, "a retry or a resent dead letter") == 1


async def test_the_option_inbox_skips_a_resent_record_without_a_warning(
    engine: sa.Engine, valkey: Server, caplog: pytest.LogCaptureFixture
) -> None:
    app = RedBroker(valkey.unix_url)
    orders = app.topic("orders", value=str, partitions=1)
    billed = []
    dead_letters = []

    @orders.subscribe(group="billing", inbox=app.inbox(engine))
    def bill(value: str, ctx: Context) -> None:
        billed.append(value)

    @orders.subscribe(group="shipping", dlq="dead")
    async def ship(value: str) -> None:
        raise ValueError

    app.topic("dead", partitions=1).subscribe(group="monitor")(lambda value: dead_letters.append(value))
    async with app:
        await orders.send("first")
        await until(lambda: len(dead_letters) == 1)
        await run_dlq(valkey, "resend", "dead", "--all")
        await orders.send("second")
        await until(lambda: "second" in billed)
    assert billed == ["first", "second"]
    assert count_warnings(caplog, "is_new") == 0


@pytest.mark.slow
async def test_a_resent_job_is_its_original(engine: sa.Engine, valkey: Server) -> None:
    app = RedBroker(valkey.unix_url)
    inbox = app.inbox(engine)
    queue = app.queue("work", retry=Retry(attempts=1), dlq=True)
    answers = []
    dead_letters = []

    @queue.function
    async def work(job: Job) -> None:
        with engine.begin() as db:
            answers.append((inbox.is_new(db, job), job.headers))
        raise ValueError

    app.topic("work.dlq").subscribe(group="monitor")(lambda value: dead_letters.append(value))
    async with app:
        await work.send()
        await until(lambda: len(dead_letters) == 1)
        await run_dlq(valkey, "resend", "work.dlq", "--all")
        await until(lambda: len(dead_letters) == 2)
        await run_dlq(valkey, "resend", "work.dlq", "--all")
        await until(lambda: len(dead_letters) == 3)
    assert answers == [(True, []), (False, []), (False, [])]


@pytest.mark.slow
@pytest.mark.parametrize("driver", ["psycopg", "pysqlite"])
@pytest.mark.parametrize("has_savepoint", [False, True])
@pytest.mark.parametrize("failure", ["raise", "fail", "raise later", "fail at the end"])
async def test_a_failed_record_of_a_batch_is_retried_with_or_without_a_savepoint(
    engine: sa.Engine, caplog: pytest.LogCaptureFixture, has_savepoint: bool, failure: str
) -> None:
    app = RedBroker()
    inbox = app.inbox(engine)
    orders = app.topic("orders", key=str, value=int, partitions=1)
    calls = []

    @orders.subscribe(group="billing", batch=3, batch_wait="1s", retry=Retry(attempts=2), dlq="dead")
    def bill(numbers: list[int], ctx: BatchContext) -> None:
        calls.append(numbers)
        bad = [record for record in ctx.records if (record.record.value, record.attempt) == (2, 1)]
        with Session(engine) as db, db.begin():
            for number, record in zip(numbers, ctx.records, strict=True):
                with record:
                    with db.begin_nested() if has_savepoint else contextlib.nullcontext():
                        if inbox.is_new(db, record):
                            db.execute(sa.text(f"INSERT INTO invoices (number) VALUES ({number})"))
                        with db.begin_nested() as unrelated:
                            db.connection()
                            unrelated.rollback()
                        if record in bad and failure == "fail":
                            record.fail(ConnectionError())
                        assert not (record in bad and failure == "raise")
                    assert not (record in bad and failure == "raise later")
            if bad and failure == "fail at the end":
                bad[0].fail(ConnectionError())

    async with app.test() as t:
        for number in (1, 2, 3):
            await t.send(orders, number, key=str(number))
        await t.advance(5)
        assert len(t.failures) == 1
    assert sorted(column(engine, "SELECT number FROM invoices")) == [1, 2, 3]
    assert not count_warnings(caplog, "inbox")
    if has_savepoint and failure in ("raise", "fail"):  # it has undone the record, so the others are committed at once
        assert calls == [[1, 2, 3], [2]]


DJANGO_BATCHES = """
from redbroker import BatchContext

app = RedBroker()
inbox = app.inbox("default")
orders = app.topic("orders", key=str, value=int, partitions=1)
logging.disable()

@orders.subscribe(group="billing", batch=4, batch_wait="1s")
def bill(numbers: list[int], ctx: BatchContext) -> None:
    print(numbers)
    with transaction.atomic():
        for number, record in zip(numbers, ctx.records):
            with record, transaction.atomic() if number == 1 else contextlib.nullcontext():
                if inbox.is_new(connection, record):
                    connection.cursor().execute("INSERT INTO invoices (number) VALUES (%s)", [number])
                    assert number not in (1, 3) or record.attempt > 1

with app.test() as t:
    for number in range(4):
        t.send(orders, number, key=str(number))
    t.advance(10)
    assert len(t.failures) == 2
"""


@pytest.mark.slow
@pytest.mark.parametrize("driver", ["pysqlite"])
def test_with_django_a_failed_record_of_a_batch_is_retried(url: sa.URL, engine: sa.Engine) -> None:
    assert run_django(url, DJANGO_BATCHES).startswith("[0, 1, 2, 3]\n[0]\n[2]\n")
    assert sorted(column(engine, "SELECT number FROM invoices")) == [0, 1, 2, 3]


@pytest.mark.parametrize("driver", ["pysqlite"])
@pytest.mark.parametrize(("dlq", "expected"), [(None, ["b1", "a1", "a2"]), ("dead", ["b1", "a2"])])
async def test_a_later_record_of_a_failed_key_does_its_work_after_the_failed_one(
    engine: sa.Engine, dlq: str | None, expected: list[str]
) -> None:
    app = RedBroker()
    inbox = app.inbox(engine)
    orders = app.topic("orders", key=str, value=str, partitions=1)
    handled = []

    @orders.subscribe(group="billing", batch=3, batch_wait="1s", dlq=dlq)
    async def bill(values: list[str], ctx: BatchContext) -> None:
        with engine.begin() as db:
            for value, record in zip(values, ctx.records, strict=True):
                with record, db.begin_nested():
                    if inbox.is_new(db, record):
                        assert (value, record.attempt) != ("a1", 1)
                        handled.append(value)

    async with app.test() as t:
        for value in ("a1", "a2", "b1"):
            await t.send("orders", value, key=value[0])
        await t.advance(5)
        assert len(t.failures) == 1
    assert handled == expected


@pytest.mark.parametrize("driver", ["pysqlite"])
@pytest.mark.parametrize("is_topic_shared", [False, True])
async def test_the_dead_letter_of_a_second_group_is_handled_or_reported(
    engine: sa.Engine, caplog: pytest.LogCaptureFixture, is_topic_shared: bool
) -> None:
    app = RedBroker()
    inbox = app.inbox(engine)
    orders = app.topic("orders", value=str, partitions=1)
    dlq_by_group = {group: "dead" if is_topic_shared else f"dead.{group}" for group in ("billing", "shipping")}
    tickets = []

    async def fail(value: str) -> None:
        raise ValueError

    def open_ticket(value: str) -> None:
        tickets.append(value)

    for group, dlq in dlq_by_group.items():
        orders.subscribe(group=group, dlq=dlq)(fail)
    for dlq in set(dlq_by_group.values()):
        app.topic(dlq, value=str, partitions=1).subscribe(group=f"tickets.{dlq}", inbox=inbox)(open_ticket)
    async with app.test() as t:
        await t.send("orders", "a")
        await t.advance(5)
        assert t.failures
    warning_count = count_warnings(caplog, "its own dead-letter topic")
    assert (len(tickets), warning_count) == ((1, 1) if is_topic_shared else (2, 0))


@pytest.mark.slow
@pytest.mark.parametrize("driver", ["psycopg", "asyncpg", "aiosqlite"])
@pytest.mark.usefixtures("engine")
@pytest.mark.parametrize("replay", [None, "tax-fix"])
async def test_an_event_is_known_after_a_rename_of_its_group(valkey: Server, url: sa.URL, replay: str | None) -> None:
    async def run_service(group: str, event_count: int) -> list[bool]:
        app = RedBroker(valkey.url)
        engine = create_async_engine(url)
        inbox = app.inbox(engine, replay=replay)
        orders = app.topic("orders", value=str, partitions=1)
        answers = []

        @orders.subscribe(group=group, formerly=False)
        async def handle(value: str, ctx: Context) -> None:
            async with engine.begin() as db:
                answers.append(await inbox.is_new(db, ctx))

        async with app:
            await orders.send(group)
            await until(lambda: len(answers) == event_count)
        await engine.dispose()
        return answers

    assert await run_service("old", event_count=1) == [True]
    # A rename needs Redis. `--through` redirects only `valkey.url`, which the service uses.
    async with Connection(f"redis://{valkey.address}/0") as connection:
        await connection.engine.topics.reload()
        await rename(connection, "old", "new")
        await connection.engine.offsets.commit("new", [Commit("orders", 0, 0)])
    assert await run_service("new", event_count=2) == [False, True]
    assert await run_service("unrelated", event_count=3) == [True, True, True]


@pytest.mark.parametrize("driver", ["pysqlite"])
@pytest.mark.parametrize("has_schema", [False, True])
async def test_an_event_is_the_same_with_another_schema_id(valkey: Server, engine: sa.Engine, has_schema: bool) -> None:
    registry = {"schema_registry_url": "mock://inbox"}
    app = RedBroker(valkey.url, **registry)
    options = {"value": int | None, "value_schema": Avro('"int"')} if has_schema else {}
    orders = app.topic("orders", partitions=1, **options)
    offsets = []
    orders.subscribe(group="g", inbox=app.inbox(engine))(lambda value, ctx: offsets.append(ctx.record.offset))
    async with app:
        for doc, values in (("old", [1]), ("new", [1, 2, None])):
            relay = RedBroker(valkey.url, **registry)
            schema = Avro(json.dumps({"type": "int", "doc": doc}))
            topic = relay.topic("orders", partitions=1, value=int, value_schema=schema)
            async with relay:
                for value in values:
                    await topic.send(value, key=b"ann", headers={"outbox-id": "orders/1"})
        await until(lambda: 3 in offsets)
    assert offsets == ([0, 2, 3] if has_schema else [0, 1, 2, 3])


@pytest.mark.parametrize("driver", ["pysqlite"])
async def test_a_repeat_is_no_warning_and_each_direct_call_is_new(
    engine: sa.Engine, caplog: pytest.LogCaptureFixture
) -> None:
    app = RedBroker()
    inbox = app.inbox(engine)
    orders = app.topic("orders", partitions=1)
    orders.subscribe(group="other", to="copies")(lambda value: value)
    answers = []
    contexts = []

    def ask(event: Any) -> None:
        with engine.begin() as db:
            answers.append(inbox.is_new(db, event))

    @orders.subscribe(group="billing")
    async def bill(value: bytes, ctx: Context) -> None:
        contexts.append(ctx)
        ask(ctx)

    @app.queue("work").function
    async def work(job: Job) -> None:
        ask(job)

    async with app.test() as t:
        for _ in range(2):
            await t.send(orders, b"", headers={"outbox-id": "orders/1"})
            await work()
        ask(contexts[0])
    assert (answers, count_warnings(caplog, "inbox")) == ([True, True, False, True, False], 0)
    with pytest.raises(TypeError, match="no event"):
        ask("orders/1")


@pytest.mark.virtual_time
async def test_only_a_renamed_group_shares_its_events_with_its_former_name(valkey: Server, table: VirtualTable) -> None:
    async def deliver(numbers: list[int], **former_names: str | None) -> dict[str, list[int]]:
        app = RedBroker(valkey.url)
        inbox = app.inbox(table.engine)
        orders = app.topic("orders", value=int, partitions=1)
        handled = {group: [] for group in former_names}

        async def handle(number: int, ctx: Context) -> None:
            with table.engine.begin() as db:
                if inbox.is_new(db, ctx):
                    handled[ctx.group].append(number)

        for group, former_name in former_names.items():
            orders.subscribe(group=group, formerly=former_name)(handle)
        async with app:
            for number in numbers:
                await orders.send(number, headers={"outbox-id": f"orders/{number}"})
            await until(lambda: all(numbers[-1] in new for new in handled.values()))
        return handled

    assert await deliver([1], old=None) == {"old": [1]}
    assert await deliver([1, 2], new="old", other=None) == {"new": [2], "other": [1, 2]}
    assert await deliver([1, 2, 3], old=None) == {"old": [3]}


@pytest.mark.virtual_time
async def test_old_rows_are_deleted_in_chunks_also_after_an_outage(valkey: Server, table: VirtualTable) -> None:
    app = RedBroker(valkey.url)
    app.inbox(table.engine, keep="2s")
    table.run("INSERT INTO redbroker_inbox SELECT key, value FROM json_each(?)", [*range(2 * ROWS_MAX + 1), 9e15])
    oldest_ms = set()
    table.before_statement = lambda _: oldest_ms.update(*table.run("SELECT min(expires_ms) FROM redbroker_inbox"))
    table.failing_verb = "DELETE"
    async with app:
        await asyncio.sleep(3)
        table.failing_verb = None
        await asyncio.sleep(2)
    assert table.run("SELECT expires_ms FROM redbroker_inbox") == [(9e15,)]
    assert oldest_ms >= {0, ROWS_MAX, 2 * ROWS_MAX}
    assert len(table.statements) < 10


async def test_a_row_that_is_renewed_during_its_deletion_stays(valkey: Server, engine: sa.Engine) -> None:
    app = RedBroker(valkey.url)
    app.inbox(engine, keep="1s")
    column(engine, "INSERT INTO redbroker_inbox VALUES ('old', 1), ('renewed', 1) RETURNING id")
    with engine.connect() as db:
        db.exec_driver_sql("UPDATE redbroker_inbox SET expires_ms = 9e15 WHERE id = 'renewed'")
        async with app:
            await until(lambda: column(engine, "SELECT pid FROM pg_locks WHERE NOT granted"))
            db.commit()
            await until(lambda: "old" not in column(engine, "SELECT id FROM redbroker_inbox"))
    assert column(engine, "SELECT id FROM redbroker_inbox") == ["renewed"]


@pytest.mark.slow
async def test_only_is_new_uses_the_inbox_of_a_tenant_and_both_expire(valkey: Server, engine: sa.Engine) -> None:
    create_tables(engine, "public", "acme")
    app = RedBroker(valkey.url)
    inbox = app.inbox(engine, keep="1s")
    tables = []

    @sa.event.listens_for(engine, "before_cursor_execute")
    def choose_tenant(db: sa.Connection, cursor: Any, sql: str, *_: object) -> None:
        if "redbroker_inbox" in sql:
            cursor.execute("SET LOCAL search_path = acme")

    list_rows = """SELECT 'public' FROM public.redbroker_inbox WHERE length(id) = 32
        UNION ALL SELECT 'acme' FROM acme.redbroker_inbox WHERE length(id) = 32"""

    @app.topic("orders").subscribe(group="billing", inbox=inbox)
    def bill(value: bytes, ctx: Context) -> None:
        tables.extend(ctx.db.scalars(sa.text(list_rows)))

    @app.topic("refunds").subscribe(group="refunding")
    def refund(value: bytes, ctx: Context) -> None:
        with engine.begin() as db:
            inbox.is_new(db, ctx)
            tables.extend(db.scalars(sa.text(list_rows)))

    async with app:
        for count, topic in enumerate(("orders", "refunds"), 1):
            await app.topics[topic].send(b"")
            await until(lambda c=count: sum(health["handled"] for health in app.health()["subscriptions"]) == c)
            await until(lambda: not column(engine, list_rows))
    assert tables == ["public", "acme"]
