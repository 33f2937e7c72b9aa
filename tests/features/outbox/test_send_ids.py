"""After a restore, an equal send has its id again, and no other send has that id."""

import asyncio
import contextlib
import pickle
import random
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime
from typing import Any

import pytest
import sqlalchemy as sa
from sqlalchemy.orm import Session

from redbroker import BatchContext, Connection, Context, Job, RedBroker
from redbroker.admin.groups import delete_groups
from redbroker.admin.over_redis import OverRedis
from redbroker.app.handlers.batch_context import BatchRecord
from redbroker.app.wiring.admin_extensions import ADMIN_EXTENSIONS
from redbroker.base.durations import StartTime
from redbroker.engine.interface import require_redis
from redbroker.features.outbox.events import Draft
from redbroker.features.outbox.send_ids import SendIds
from tests.admin.renaming.test_moving import rename
from tests.features.outbox.virtual_table import VirtualTable
from tests.support.outbox_engines import run_django
from tests.support.outbox_service import METADATA
from tests.support.repetitions import seeds
from tests.support.servers import Server
from tests.support.waiting import until

sqlite = pytest.mark.parametrize("driver", ["pysqlite"])
ORDER = {"outbox-id": "orders/1"}
DRAFT = Draft("invoices", b"a", b"b", (), StartTime())
DIFFERENT_DRAFTS = [
    DRAFT,
    DRAFT._replace(topic="mails"),
    DRAFT._replace(key=b"ab", value=b""),
    DRAFT._replace(key=b"ab", value=None),
    DRAFT._replace(headers=(("type", b""),)),
    DRAFT._replace(headers=(("type", None),)),
    DRAFT._replace(start=StartTime(delay_ms=5)),
    DRAFT._replace(start=StartTime(due_ms=5)),
]


def restore(engine: sa.Engine) -> None:
    """Go back to before the first event."""
    with engine.begin() as db:
        db.exec_driver_sql("DELETE FROM redbroker_inbox")


def read_id(record: Any) -> bytes:
    return dict(record.headers)["outbox-id"]


def create_ids(*events: Any) -> SendIds:
    return SendIds(events, lambda event: getattr(event, "_topic", event))


@pytest.mark.parametrize("seed", seeds(quick=3, total=30))
def test_two_runs_share_the_ids_of_just_their_equal_sends(seed: int) -> None:
    draw = random.Random(seed)
    runs = [draw.choices(DIFFERENT_DRAFTS, k=draw.randrange(20)) for _ in range(2)]
    drafts_by_id = []
    for drafts in runs:
        with ThreadPoolExecutor(4) as threads:
            drafts_by_id.append(dict(zip(threads.map(create_ids("row").make_next, drafts), drafts, strict=True)))
    first, second = drafts_by_id
    assert [len(first), len(second)] == [len(drafts) for drafts in runs]
    shared_ids = first.keys() & second.keys()
    assert all(first[send_id] == second[send_id] for send_id in shared_ids)
    assert Counter(first[send_id] for send_id in shared_ids) == Counter(runs[0]) & Counter(runs[1])


def test_the_form_of_an_id_is_fixed_and_ignores_what_differs_between_runs() -> None:
    headers = (("traceparent", b"1"), ("redbroker-attempt", b"2"), ("outbox-id", b"orders/3"))
    for draft in (DRAFT, DRAFT._replace(headers=headers, due_ms=4)):
        assert create_ids("row").make_next(draft) == "58ff97c346badbcfcf8bd4d97d4527ae"


def test_a_send_belongs_to_its_record_or_else_to_the_whole_batch() -> None:
    first, second, third = (BatchRecord(None, name, "billing") for name in "abc")
    with first:
        of_first = create_ids(first, second).make_next(DRAFT)
        assert create_ids(third, first).make_next(DRAFT) == of_first
    assert create_ids(first).make_next(DRAFT) == of_first
    of_batch = create_ids(first, second).make_next(DRAFT)
    assert create_ids(second, first).make_next(DRAFT) == of_batch
    assert len({of_first, of_batch, create_ids(first, third).make_next(DRAFT)}) == 3


@pytest.mark.slow
@pytest.mark.parametrize("driver", ["psycopg", "aiosqlite"])
async def test_each_way_to_send_is_recognised_after_a_restore(database: Any, engine: sa.Engine) -> None:
    async def run(replay: str | None = None, order: str = "order") -> set[bytes]:
        app = RedBroker()
        outbox = app.outbox(database)
        inbox = app.inbox(database, replay=replay)
        orders = app.topic("orders", value=str)
        sent = app.topic("sent", value=str)
        mails = app.queue("mails", value=str)
        mailed: list[bytes] = []

        @mails.worker()
        def mail(_: str, job: Job) -> None:
            mailed.append(read_id(job.record))

        def send_in_any_order() -> list[Any]:
            sends = [sent.send("x"), sent.send("x"), sent.send("y"), sent.send("x", delay=5), mails.send("x")]
            sends += [mails.send("x", delay=5), mails.send("x", result=True), mails.send("x", unique="x")]
            return random.sample(sends, len(sends))

        def bill(_: str, ctx: Context) -> str:
            outbox.add(ctx.db, sent, "x")
            outbox.add(ctx.db, mails, "x")
            send_in_any_order()
            return "x"

        async def bill_async(_: str, ctx: Context) -> str:
            await asyncio.gather(*send_in_any_order())
            await outbox.add(ctx.db, sent, "x")
            await outbox.add(ctx.db, mails, "x")
            return "x"

        orders.subscribe(group="billing", inbox=inbox, to=sent)(bill if database is engine else bill_async)

        def copy(_: str) -> str:
            return "x"

        async def copy_async(_: str) -> str:
            return "x"

        orders.subscribe(group="copies", inbox=inbox, to=sent)(copy if database is engine else copy_async)
        async with app.test() as t:
            await t.send(orders, order, headers=ORDER)
            await t.advance(6)
            ids = {*map(read_id, await t.records(sent)), *mailed}
        assert len(ids) == 12
        return ids

    first_ids = await run()
    restore(engine)
    assert await run() == first_ids
    assert not await run(order="corrected") & first_ids
    assert not await run(replay="tax-fix") & first_ids


@pytest.mark.slow
@sqlite
@pytest.mark.parametrize("options", [{}, {"result": True}, {"unique": "x"}, {"delay": 1}])
@pytest.mark.parametrize("is_worker_restored", [False, True])
async def test_the_inbox_of_a_worker_decides_whether_a_job_runs_again(
    engine: sa.Engine, tmp_path: Any, options: dict[str, Any], is_worker_restored: bool
) -> None:
    other_engine = sa.create_engine(f"sqlite:///{tmp_path}/mails.db")
    METADATA.create_all(other_engine)
    app = RedBroker()
    app.outbox(engine)
    orders = app.topic("orders", value=str)
    mails = app.queue("mails", value=str)
    sent_ids: list[str] = []
    run_ids: list[str] = []
    mails.worker(inbox=app.inbox(engine if is_worker_restored else other_engine))(lambda _, job: run_ids.append(job.id))

    @orders.subscribe(group="billing", inbox=app.inbox(engine))
    def bill(order: str) -> None:
        sent_ids.append(mails.blocking.send(order, **options).id)

    async with app.test() as t:
        for _ in range(2):
            await t.send(orders, "order", headers=ORDER)
            await t.advance(2)
            restore(engine)
    other_engine.dispose()
    assert len(sent_ids) == 2
    assert run_ids == (sent_ids if is_worker_restored else sent_ids[:1])


@pytest.mark.slow
@sqlite
async def test_the_sends_of_a_job_follow_from_its_id_and_not_from_its_position(engine: sa.Engine) -> None:
    app = RedBroker()
    app.outbox(engine)
    bills = app.queue("bills", value=str)
    sent = app.topic("sent", value=str)

    @bills.worker(inbox=app.inbox(engine))
    def bill(order: str) -> None:
        sent.blocking.send(order)

    async with app.test() as t:
        for job_id in "aab":
            await app.send("bills", "order", headers={"job-id": job_id * 16})
            await t.advance(0)
            restore(engine)
        first, again, other = map(read_id, await t.records(sent))
    assert first == again != other


@pytest.mark.slow
@sqlite
@pytest.mark.parametrize("loop", ["blocks", "records", "values", "sorted values"])
async def test_the_ids_of_a_record_do_not_depend_on_its_batch(engine: sa.Engine, loop: str) -> None:
    async def run(batch: int) -> set[bytes]:
        restore(engine)
        app = RedBroker()
        outbox = app.outbox(engine)
        orders = app.topic("orders", value=int, partitions=1)
        sent = app.topic("sent", value=str)

        @orders.subscribe(group="billing", inbox=app.inbox(engine), batch=batch, batch_wait="1s", to=sent)
        def bill(numbers: list[int], ctx: BatchContext) -> list[str]:
            if loop == "sorted values":
                numbers.sort(reverse=True)
            assert pickle.loads(pickle.dumps(numbers)) == numbers
            for item in numbers if "values" in loop else ctx.records:
                with item if loop == "blocks" else contextlib.nullcontext():
                    sent.blocking.send("x")
                    _ = sent.send("x")  # it runs when the handler has returned
                    assert sum(number for number in numbers) <= 3  # an inner loop gives the record back
                    outbox.add(ctx.db, sent, "x")
            return ["x" for _ in numbers]

        async with app.test() as t:
            for number in range(6):
                await orders.send(number % 2, headers={"outbox-id": f"orders/{number}"})
            await t.advance(2)
            return {*map(read_id, await t.records(sent))}

    first_ids = await run(batch=4)
    assert len(first_ids) == 24
    assert await run(batch=3) == first_ids


@pytest.mark.slow
async def test_add_has_such_ids_only_in_a_transaction_that_commits_the_mark(engine: sa.Engine) -> None:
    second_engine = sa.create_engine(engine.url, poolclass=sa.NullPool)
    app = RedBroker()
    outbox = app.outbox(engine)
    inbox = app.inbox(engine)
    orders = app.topic("orders", value=str)
    sent = app.topic("sent", value=str)
    ids: dict[str, set[str]] = {}

    def add(name: str, db: Any) -> None:
        ids.setdefault(name, set()).add(outbox.add(db, sent, "x", at=datetime(2100, 1, 1, tzinfo=UTC)))

    @orders.subscribe(group="option", inbox=inbox)
    def with_option(_: str, ctx: Context) -> None:
        add("connection of the handler", ctx.db.connection())
        with second_engine.begin() as db:
            add("beside the handler", db)

    @orders.subscribe(group="call")
    def with_call(_: str, ctx: Context) -> None:
        with Session(engine) as db, db.begin():
            add("before the mark", db)
            with db.begin_nested() as savepoint:
                assert inbox.is_new(db, ctx)
                savepoint.rollback()
            add("after its rollback", db)
            assert inbox.is_new(db, ctx)
            add("marked", db)

    @orders.subscribe(group="batch", batch=5)
    def with_batch(_: list[str], ctx: BatchContext) -> None:
        with engine.begin() as db:
            for record in ctx.records:
                with record, db.begin_nested():
                    assert inbox.is_new(db, record)
                    add("marked record", db)
        with engine.begin() as db:
            assert not inbox.is_new(db, ctx.records[0])
            add("known", db)

    async with app.test() as t:
        for _ in range(2):
            await t.send(orders, "order", headers=ORDER)
            await t.advance(0)
            restore(engine)
    repeated = {name for name, send_ids in ids.items() if len(send_ids) == 1}
    assert repeated == {"connection of the handler", "marked", "marked record"}
    assert len(set().union(*ids.values())) == 11


@pytest.mark.slow
async def test_an_event_that_is_new_for_each_tenant_has_sends_for_each(engine: sa.Engine) -> None:
    for tenant in ("acme", "bolt"):
        with engine.begin() as db:
            db.exec_driver_sql(f"CREATE SCHEMA {tenant}; SET LOCAL search_path = {tenant}")
            METADATA.create_all(db)
    app = RedBroker()
    outbox = app.outbox(engine)
    inbox = app.inbox(engine)
    orders = app.topic("orders", value=str)
    sent = app.topic("sent", value=str)

    @orders.subscribe(group="billing")
    def bill(_: str, ctx: Context) -> None:
        for tenant in ("acme", "bolt"):
            with engine.begin() as db:
                db.exec_driver_sql(f"SET LOCAL search_path = {tenant}")
                assert inbox.is_new(db, ctx)
                outbox.add(db, sent, "x")

    async with app.test() as t:
        await t.send(orders, "order")
        assert len({*map(read_id, await t.records(sent))}) == 2


@pytest.mark.slow
@sqlite
@pytest.mark.usefixtures("engine")
def test_add_has_such_ids_with_django(url: sa.URL) -> None:
    program = """
        import asyncio
        from django.db import connection, transaction
        from redbroker import Context, RedBroker

        app = RedBroker()
        outbox, inbox = app.outbox("default"), app.inbox("default")
        orders, sent = app.topic("orders", value=str), app.topic("sent", value=str)
        option, undone, marked = set(), set(), set()

        @orders.subscribe(group="option", inbox=inbox)
        def with_option(order: str) -> None:
            option.add(outbox.add(connection, sent, order))

        @orders.subscribe(group="call")
        def with_call(order: str, ctx: Context) -> None:
            with transaction.atomic():
                with transaction.atomic():
                    inbox.is_new(connection, ctx)
                    transaction.set_rollback(True)
                undone.add(outbox.add(connection, sent, order))
                inbox.is_new(connection, ctx)
                marked.add(outbox.add(connection, sent, order))

        async def run() -> None:
            async with app.test() as t:
                await t.send(orders, "order", headers={"outbox-id": "orders/1"})
                await t.records(sent)

        for _ in range(2):
            asyncio.run(run())
            connection.cursor().execute("DELETE FROM redbroker_inbox")
        print(len(option), len(undone), len(marked))
    """
    assert run_django(url, program).split() == ["1", "2", "1"]


@pytest.mark.slow
@pytest.mark.virtual_time
@pytest.mark.parametrize("by_command", [False, True])
async def test_the_ids_outlast_renames_and_rollbacks(valkey: Server, table: VirtualTable, by_command: bool) -> None:
    async def run(group: str, formerly: Any = None) -> str:
        """Let the group handle the order as if after a restore, and return the id of its send."""
        restore(table.engine)
        if by_command and formerly:
            async with Connection(valkey.url) as connection:
                await connection.engine.topics.reload()
                await rename(connection, formerly, group)
                await delete_groups(OverRedis(require_redis(connection.engine), ADMIN_EXTENSIONS), [formerly])
            formerly = None
        app = RedBroker(valkey.url)
        outbox = app.outbox(table.engine)
        orders = app.topic("orders", value=str, partitions=1)
        sent = app.topic("sent", value=str, partitions=1)
        ids = []

        @orders.subscribe(group=group, formerly=formerly, inbox=app.inbox(table.engine))
        def bill(order: str, ctx: Context) -> None:
            ids.append(outbox.add(ctx.db, sent, order))

        async with app:
            await orders.send("order", headers=ORDER)
            await until(lambda: ids, 60)
            await asyncio.sleep(5)  # a rollback takes the work back meanwhile
        return ids[0]

    first_id = await run("m")
    assert await run("z", formerly="m") == first_id
    assert await run("m", formerly="z" if by_command else None) == first_id
    assert await run("m") == first_id
    assert await run("b", formerly="m") == first_id
    assert await run("a", formerly="b") == first_id
    assert await run("a") == first_id
    assert await run("other", formerly=False) != first_id
