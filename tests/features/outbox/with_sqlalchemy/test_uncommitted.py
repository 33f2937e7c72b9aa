"""An event that misses the commit is an error. A correct program that looks like that gets none."""

import asyncio
import contextlib
import gc
import weakref
from collections.abc import AsyncIterator, Iterator
from typing import Annotated, Any
from unittest import mock

import httpx
import pytest
import sqlalchemy as sa
from fastapi import Depends, FastAPI, HTTPException
from sqlalchemy.ext.asyncio import AsyncSession, async_scoped_session, async_sessionmaker
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column, scoped_session, sessionmaker

from redbroker import RedBroker
from redbroker.features.outbox import lost_events
from tests.support.outbox_service import column

pytestmark = pytest.mark.slow

LOST = [lost_events.LOST.format(topic="orders")]
ENDINGS = ["nothing", "commit", "rollback", "raise"]
EVENTS = "SELECT id FROM redbroker_outbox"
ORDER = sa.text("INSERT INTO orders (number) VALUES (1)")


class Base(DeclarativeBase):
    pass


class Seat(Base):
    __tablename__ = "seats"
    id: Mapped[int] = mapped_column(primary_key=True)


class Shop:
    def __init__(self, database: Any, caplog: pytest.LogCaptureFixture) -> None:
        self.app = RedBroker()
        self.orders = self.app.topic("orders")
        self.outbox = self.app.outbox(database)
        self.caplog = caplog

    def add(self, db: Any) -> Any:
        return self.outbox.add(db, self.orders, b"")

    def collect_errors(self) -> list[str]:
        gc.collect()
        return [record.getMessage() for record in self.caplog.records if record.name == lost_events.log.name]


@pytest.fixture
def shop(database: Any, caplog: pytest.LogCaptureFixture) -> Shop:
    gc.collect()  # frees the sessions of earlier tests
    return Shop(database, caplog)


def expect_loss(is_lost: bool = True) -> contextlib.AbstractContextManager[object]:
    return pytest.raises(RuntimeError, match="before the commit") if is_lost else contextlib.nullcontext()


async def check_request(shop: Shop, engine: sa.Engine, endpoint: Any, ending: str) -> None:
    api = FastAPI()
    api.post("/")(endpoint)
    async with httpx.AsyncClient(transport=httpx.ASGITransport(api), trust_env=False) as client:
        with expect_loss(ending == "nothing"):
            response = await client.post("http://127.0.0.1/")
            assert response.status_code == (409 if ending == "raise" else 200)
    assert shop.collect_errors() == (LOST if ending == "nothing" else [])
    assert column(engine, "SELECT number FROM orders") == [1]
    assert len(column(engine, EVENTS)) == (2 if ending == "commit" else 0)


@pytest.mark.parametrize("ending", ENDINGS)
@pytest.mark.parametrize(
    ("kind", "driver"), [("session", "psycopg"), ("scoped", "pysqlite"), ("connection", "pysqlite")]
)
async def test_a_request_adds_after_its_commit(shop: Shop, engine: sa.Engine, kind: str, ending: str) -> None:
    scoped = scoped_session(sessionmaker(engine), scopefunc=lambda: "request")
    open_db: Any = {"session": sessionmaker(engine), "scoped": lambda: scoped, "connection": engine.connect}[kind]

    def get_db() -> Iterator[Any]:
        with contextlib.closing(open_db()) as db:
            yield db

    def endpoint(db: Annotated[Any, Depends(get_db)]) -> None:
        db.execute(ORDER)
        db.commit()
        db.execute(sa.text("SELECT 1"))
        shop.add(db)
        shop.add(db)
        if ending == "raise":
            raise HTTPException(409)
        if ending != "nothing":
            getattr(db, ending)()

    await check_request(shop, engine, endpoint, ending)
    assert engine.pool.checkedout() == 0


@pytest.mark.parametrize("ending", ENDINGS)
@pytest.mark.parametrize(
    ("kind", "driver"), [("session", "asyncpg"), ("scoped", "aiosqlite"), ("connection", "aiosqlite")]
)
async def test_an_async_request_adds_after_its_commit(
    shop: Shop, database: Any, engine: sa.Engine, kind: str, ending: str
) -> None:
    scoped = async_scoped_session(async_sessionmaker(database), scopefunc=lambda: "request")

    async def get_db() -> AsyncIterator[Any]:
        if kind == "scoped":
            try:
                yield scoped
            finally:
                await scoped.remove()
        else:
            async with AsyncSession(database) if kind == "session" else database.connect() as db:
                yield db

    async def endpoint(db: Annotated[Any, Depends(get_db)]) -> None:
        await db.execute(ORDER)
        await db.commit()
        await shop.add(db)
        await shop.add(db)
        if ending == "raise":
            raise HTTPException(409)
        if ending != "nothing":
            await getattr(db, ending)()

    await check_request(shop, engine, endpoint, ending)


async def test_a_session_for_the_event_alone_must_commit(shop: Shop, engine: sa.Engine) -> None:
    with expect_loss(), Session(engine) as db, db.begin_nested():
        shop.add(db)


@pytest.mark.parametrize("driver", ["pysqlite", "aiosqlite"])
async def test_an_exception_from_before_the_event_excuses_no_loss(shop: Shop, database: Any) -> None:
    try:
        raise TimeoutError
    except TimeoutError:
        with expect_loss():
            if isinstance(database, sa.Engine):
                with Session(database) as db:
                    shop.add(db)
            else:
                async with AsyncSession(database) as async_db:
                    await shop.add(async_db)


@pytest.mark.parametrize("change", ["statement", "flushed object", "later object"])
async def test_closing_may_discard_changes_along_with_their_event(shop: Shop, engine: sa.Engine, change: str) -> None:
    Base.metadata.create_all(engine)
    with Session(engine) as db:
        db.commit()
        if change == "statement":
            db.execute(ORDER)
        if change == "flushed object":
            db.add(Seat(id=1))
        shop.add(db)
        if change == "later object":
            db.add(Seat(id=1))
    assert not shop.collect_errors()


async def test_a_scoped_request_that_has_committed_nothing_may_have_failed(shop: Shop, engine: sa.Engine) -> None:
    db = scoped_session(sessionmaker(engine))
    shop.add(db)
    db.remove()
    assert not shop.collect_errors()


@pytest.mark.parametrize("driver", ["asyncpg", "aiosqlite"])
async def test_a_cancelled_async_block_is_no_loss(shop: Shop, database: Any) -> None:
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(None) as limit, AsyncSession(database) as db:
            await shop.add(db)
            limit.reschedule(0)
            await asyncio.Event().wait()
    del db
    assert not shop.collect_errors()


@pytest.mark.parametrize("driver", ["asyncpg"])
@pytest.mark.parametrize("commits", [False, True])
@pytest.mark.filterwarnings("ignore:The garbage collector is trying to clean up")
async def test_add_after_an_async_block_needs_a_commit(shop: Shop, database: Any, commits: bool) -> None:
    async with async_sessionmaker(database).begin() as db:
        await shop.add(db)
    await shop.add(db)
    if commits:
        await db.commit()
    del db
    assert shop.collect_errors() == ([] if commits else LOST)


@pytest.mark.parametrize("commits", [False, True])
async def test_add_after_the_block_fails_the_test_without_a_commit(
    shop: Shop, engine: sa.Engine, commits: bool
) -> None:
    def buy() -> None:
        with sessionmaker(engine).begin() as db:
            db.execute(ORDER)
        shop.add(db)
        if commits:
            db.commit()

    with expect_loss(not commits):
        async with shop.app.test():
            buy()
    assert shop.collect_errors() == ([] if commits else LOST)


async def test_a_loss_that_a_framework_hides_is_a_problem_and_fails_the_test(shop: Shop, engine: sa.Engine) -> None:
    with expect_loss():
        async with shop.app.test():
            with contextlib.suppress(RuntimeError), Session(engine) as db:
                shop.add(db)
            troubles = shop.app._declared.sender.troubles.list_lasting()
    assert [(trouble.owner.is_outbox, trouble.state, trouble.amount) for trouble in troubles] == [(True, "skipped", 1)]


async def test_a_failed_commit_is_no_loss(shop: Shop, engine: sa.Engine) -> None:
    with Session(engine) as db:
        db.execute(sa.text("CREATE TABLE seats (id int UNIQUE INITIALLY DEFERRED)"))
        db.execute(sa.text("INSERT INTO seats VALUES (1), (1)"))
        shop.add(db)
        sa.event.listen(db, "before_commit", shop.add)
        with pytest.raises(sa.exc.IntegrityError):
            db.commit()
    assert not shop.collect_errors()


async def test_a_commit_of_the_connection_is_no_loss(shop: Shop, engine: sa.Engine) -> None:
    with Session(engine) as db:
        shop.add(db)
        db.connection().commit()
    assert not shop.collect_errors()
    assert len(column(engine, EVENTS)) == 1


async def test_savepoints_are_no_loss(shop: Shop, engine: sa.Engine) -> None:
    with Session(engine) as db, db.begin_nested() as savepoint:
        shop.add(db)
        savepoint.rollback()
    with Session(engine) as db, db.begin(), db.begin_nested():
        shop.add(db)
    assert not shop.collect_errors()


@pytest.mark.parametrize("mode", ["conditional_savepoint", "create_savepoint"])
async def test_an_outer_connection_decides(shop: Shop, engine: sa.Engine, mode: Any) -> None:
    with engine.connect() as connection:
        connection.begin()
        with Session(connection, join_transaction_mode=mode) as db:
            shop.add(db)
        shop.add(Session(connection, join_transaction_mode=mode))
        connection.rollback()
    assert not shop.collect_errors()


async def test_an_outer_connection_in_binds_decides(shop: Shop, engine: sa.Engine) -> None:
    with engine.connect() as connection:
        connection.begin()
        with Session(binds={sa.Table("seats", sa.MetaData()): connection}) as db:
            shop.add(db)
        connection.rollback()
    assert not shop.collect_errors()


async def test_an_unhashable_session_commits(shop: Shop, engine: sa.Engine) -> None:
    session_class = type("Unhashable", (Session,), {"__hash__": None})
    with session_class(engine) as db, db.begin():
        shop.add(db)
    assert not shop.collect_errors()


async def test_a_proxy_of_a_session_commits(shop: Shop, engine: sa.Engine) -> None:
    with Session(engine) as db:
        db.execute(sa.text("SELECT 1"))
        shop.add(weakref.proxy(db))
        db.commit()
    assert not shop.collect_errors()


async def test_a_session_of_the_parent_process_is_no_loss(shop: Shop, engine: sa.Engine) -> None:
    db = Session(engine)
    shop.add(db)
    with mock.patch("os.getpid", return_value=0):
        db.close()
    assert not shop.collect_errors()
