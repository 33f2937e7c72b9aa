"""A session that loses its events by mistake logs a warning. A correct program logs nothing."""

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
from sqlalchemy.ext.asyncio import AsyncSession, async_sessionmaker
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column, scoped_session, sessionmaker

from redbroker import RedBroker
from redbroker.features.outbox.with_sqlalchemy.uncommitted import NOT_COMMITTED, log
from tests.support.outbox_service import column

pytestmark = pytest.mark.slow

LOST = [NOT_COMMITTED % "orders"]
ENDINGS = ["nothing", "commit", "rollback", "raise"]


class Base(DeclarativeBase):
    pass


class Seat(Base):
    __tablename__ = "seats"
    id: Mapped[int] = mapped_column(primary_key=True)


class Shop:
    def __init__(self, database: Any, caplog: pytest.LogCaptureFixture) -> None:
        app = RedBroker()
        self.orders = app.topic("orders")
        self.outbox = app.outbox(database)
        self.caplog = caplog

    def add(self, db: Any) -> Any:
        return self.outbox.add(db, self.orders, b"")

    def add_after_commit(self, db: Session, ending: str) -> None:
        db.commit()
        self.add(db)
        self.add(db)
        if ending == "raise":
            raise HTTPException(409)
        if ending != "nothing":
            getattr(db, ending)()

    def collect_warnings(self) -> list[str]:
        gc.collect()
        return [record.getMessage() for record in self.caplog.records if record.name == log.name]


@pytest.fixture
def shop(database: Any, caplog: pytest.LogCaptureFixture) -> Shop:
    gc.collect()  # frees the sessions of earlier tests
    return Shop(database, caplog)


async def post(endpoint: Any) -> None:
    api = FastAPI()
    api.post("/")(endpoint)
    async with httpx.AsyncClient(transport=httpx.ASGITransport(api), trust_env=False) as client:
        response = await client.post("http://127.0.0.1/")
    assert response.status_code in (200, 409)


@pytest.mark.parametrize("ending", ENDINGS)
async def test_a_dependency_closes_the_session(shop: Shop, engine: sa.Engine, ending: str) -> None:
    def open_session() -> Iterator[Session]:
        with Session(engine) as db:
            yield db

    def endpoint(db: Annotated[Session, Depends(open_session)]) -> None:
        shop.add_after_commit(db, ending)

    await post(endpoint)
    assert shop.collect_warnings() == (LOST if ending == "nothing" else [])
    assert len(column(engine, "SELECT id FROM redbroker_outbox")) == (2 if ending == "commit" else 0)


@pytest.mark.parametrize("driver", ["asyncpg"])
@pytest.mark.parametrize("calls_close", [False, True])
@pytest.mark.parametrize("ending", ENDINGS)
async def test_an_async_session_warns_if_its_event_has_missed_the_commit(
    shop: Shop, database: Any, engine: sa.Engine, ending: str, calls_close: bool
) -> None:
    Base.metadata.create_all(engine)

    async def open_session() -> AsyncIterator[AsyncSession]:
        db = AsyncSession(database)
        async with contextlib.aclosing(db) if calls_close else db:
            yield db

    async def endpoint(db: Annotated[AsyncSession, Depends(open_session)]) -> None:
        db.add(Seat(id=1))
        await db.run_sync(shop.add_after_commit, ending)

    await post(endpoint)
    assert column(engine, "SELECT id FROM seats") == [1]
    assert shop.collect_warnings() == (LOST if ending in ("nothing", "raise") else [])


@pytest.mark.parametrize("driver", ["asyncpg"])
@pytest.mark.parametrize("flushes", [False, True])
@pytest.mark.parametrize("before", ["nothing", "commit", "savepoint"])
async def test_an_async_session_that_fails_with_its_changes_logs_nothing(
    shop: Shop, database: Any, engine: sa.Engine, before: str, flushes: bool
) -> None:
    Base.metadata.create_all(engine)
    with contextlib.suppress(HTTPException):
        async with AsyncSession(database) as db:
            if before == "commit":
                await db.commit()
            db.add(Seat(id=1))
            if before == "savepoint":
                async with db.begin_nested():
                    db.add(Seat(id=2))
            if flushes:
                await db.flush()
            await shop.add(db)
            raise HTTPException(409)
    assert not shop.collect_warnings()


@pytest.mark.parametrize("driver", ["asyncpg", "aiosqlite"])
async def test_a_cancelled_async_block_logs_nothing(shop: Shop, database: Any) -> None:
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(None) as limit, AsyncSession(database) as db:
            await shop.add(db)
            limit.reschedule(0)
            await asyncio.Event().wait()
    del db
    assert not shop.collect_warnings()


@pytest.mark.parametrize("driver", ["asyncpg"])
@pytest.mark.parametrize("commits", [False, True])
@pytest.mark.filterwarnings("ignore:The garbage collector is trying to clean up")
async def test_add_after_an_async_block_warns_unless_a_commit_follows(shop: Shop, database: Any, commits: bool) -> None:
    async with async_sessionmaker(database).begin() as db:
        await shop.add(db)
    await shop.add(db)
    if commits:
        await db.commit()
    del db
    assert shop.collect_warnings() == ([] if commits else LOST)


@pytest.mark.parametrize("commits", [False, True])
async def test_add_after_the_block_warns_unless_a_commit_follows(shop: Shop, engine: sa.Engine, commits: bool) -> None:
    with sessionmaker(engine).begin() as db:
        shop.add(db)
    shop.add(db)
    if commits:
        db.commit()
    del db
    assert shop.collect_warnings() == ([] if commits else LOST)


async def test_a_failed_commit_logs_nothing(shop: Shop, engine: sa.Engine) -> None:
    with Session(engine) as db:
        db.execute(sa.text("CREATE TABLE seats (id int UNIQUE INITIALLY DEFERRED)"))
        db.execute(sa.text("INSERT INTO seats VALUES (1), (1)"))
        shop.add(db)
        sa.event.listen(db, "before_commit", shop.add)
        with pytest.raises(sa.exc.IntegrityError):
            db.commit()
    assert not shop.collect_warnings()


async def test_a_commit_of_the_connection_logs_nothing(shop: Shop, engine: sa.Engine) -> None:
    with Session(engine) as db:
        shop.add(db)
        db.connection().commit()
    assert not shop.collect_warnings()
    assert len(column(engine, "SELECT id FROM redbroker_outbox")) == 1


async def test_savepoints_log_nothing(shop: Shop, engine: sa.Engine) -> None:
    with Session(engine) as db, db.begin_nested() as savepoint:
        shop.add(db)
        savepoint.rollback()
    with Session(engine) as db, db.begin(), db.begin_nested():
        shop.add(db)
    assert not shop.collect_warnings()


@pytest.mark.parametrize("mode", ["conditional_savepoint", "create_savepoint"])
async def test_an_outer_connection_logs_nothing(shop: Shop, engine: sa.Engine, mode: Any) -> None:
    with engine.connect() as connection:
        connection.begin()
        with Session(connection, join_transaction_mode=mode) as db:
            shop.add(db)
        shop.add(Session(connection, join_transaction_mode=mode))
        connection.rollback()
    assert not shop.collect_warnings()


async def test_an_outer_connection_in_binds_logs_nothing(shop: Shop, engine: sa.Engine) -> None:
    with engine.connect() as connection:
        connection.begin()
        shop.add(Session(binds={sa.Table("seats", sa.MetaData()): connection}))
        connection.rollback()
    assert not shop.collect_warnings()


async def test_a_scoped_session_logs_nothing(shop: Shop, engine: sa.Engine) -> None:
    db = scoped_session(sessionmaker(engine))
    shop.add(db)
    db.remove()
    assert not shop.collect_warnings()


async def test_an_unhashable_session_commits(shop: Shop, engine: sa.Engine) -> None:
    session_class = type("Unhashable", (Session,), {"__hash__": None})
    with session_class(engine) as db, db.begin():
        shop.add(db)
    assert not shop.collect_warnings()


async def test_a_proxy_of_a_session_commits(shop: Shop, engine: sa.Engine) -> None:
    with Session(engine) as db:
        db.execute(sa.text("SELECT 1"))
        shop.add(weakref.proxy(db))
        db.commit()
    assert not shop.collect_warnings()


async def test_a_session_of_the_parent_process_logs_nothing(shop: Shop, engine: sa.Engine) -> None:
    db = Session(engine)
    shop.add(db)
    with mock.patch("os.getpid", return_value=0):
        db.close()
    assert not shop.collect_warnings()
