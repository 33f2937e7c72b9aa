"""`add` joins the transaction of the application, wherever SQLAlchemy lets it write rows."""

import asyncio
import contextlib
import random
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import async_scoped_session, async_sessionmaker
from sqlalchemy.orm import DeclarativeBase, Session, scoped_session, sessionmaker
from sqlalchemy.util import greenlet_spawn

from redbroker import RedBroker
from redbroker.features.outbox.with_sqlalchemy.session_connections import describe_database
from tests.support.outbox_engines import SQLITE_DRIVERS, AnyEngine
from tests.support.outbox_service import METADATA, column

EVENT_IDS = "SELECT event_id FROM redbroker_outbox ORDER BY id"
FLUSH_EVENTS = ["before_flush", "after_flush", "after_flush_postexec", "pending_to_persistent"]


class Base(DeclarativeBase): ...


class Order(Base):
    __table__ = METADATA.tables["orders"]


class Invoice(Base):
    __table__ = METADATA.tables["invoices"]


class Shop:
    """An outbox that remembers the ids of the events that were added."""

    def __init__(self, engine: Any) -> None:
        app = RedBroker()
        self.orders = app.topic("orders")
        self.outbox = app.outbox(engine)
        self.added = list[Any]()

    def add(self, db: Any) -> None:
        self.added.append(self.outbox.add(db, self.orders, b""))


@pytest.fixture
def other_engine(tmp_path: Path) -> Iterator[sa.Engine]:
    """Another database, which has the same tables."""
    engine = sa.create_engine(f"sqlite:///{tmp_path}/other.db")
    METADATA.create_all(engine)
    yield engine
    engine.dispose()


@pytest.mark.parametrize("event", [*FLUSH_EVENTS, "before_commit"])
def test_an_event_of_the_session_can_add(engine: sa.Engine, event: str) -> None:
    shop = Shop(engine)
    sessions = scoped_session(sessionmaker(engine))
    sa.event.listen(sessions, event, lambda *_: shop.add(sessions))
    sessions.add(Order(number=1))
    sessions.flush()
    sessions.rollback()
    shop.added.clear()
    sessions.add(Order(number=2))
    sessions.commit()
    sessions.remove()
    assert len(shop.added) == 1
    assert column(engine, EVENT_IDS) == shop.added


@pytest.mark.slow
@pytest.mark.parametrize("driver", ["asyncpg", "aiosqlite"])
@pytest.mark.parametrize("passed", ["connection", "synchronous session", "async session"])
async def test_an_event_of_a_mapper_can_add(url: sa.URL, engine: sa.Engine, passed: str) -> None:
    class Payment(Base):
        __table__ = METADATA.tables["orders"]
        __module__ = f"{url} {passed}"  # each test maps a class with this name

    async with AnyEngine(url) as service:
        shop = Shop(service.engine)
        sessions = async_scoped_session(async_sessionmaker(service.engine), asyncio.current_task)

        @sa.event.listens_for(Payment, "after_insert")
        def add(_: Any, connection: sa.Connection, payment: Payment) -> None:
            session = Session.object_session(payment)
            shop.add({"connection": connection, "synchronous session": session, "async session": sessions}[passed])

        sessions.add(Payment(number=1))
        await sessions.flush()
        await sessions.rollback()
        sessions.add(Payment(number=2))
        await sessions.commit()
        await sessions.remove()
    assert len(shop.added) == 2
    assert column(engine, EVENT_IDS) == shop.added[1:]


@pytest.mark.parametrize("driver", ["aiosqlite"])
async def test_an_event_before_the_commit_can_pass_the_async_session(url: sa.URL, engine: sa.Engine) -> None:
    sync_sessions = sessionmaker()
    async with AnyEngine(url) as service:
        shop = Shop(service.engine)
        sa.event.listen(sync_sessions, "before_commit", lambda _: shop.add(db))
        async with async_sessionmaker(service.engine, sync_session_class=sync_sessions).begin() as db:
            db.add(Order(number=1))
    [event_id] = column(engine, EVENT_IDS)
    assert await shop.added[0] == event_id


@pytest.mark.parametrize("routing", ["binds", "binds and another default", "get_bind"])
def test_a_session_with_several_databases_can_add(engine: sa.Engine, other_engine: sa.Engine, routing: str) -> None:
    binds = {Invoice: other_engine, Order: engine.execution_options(logging_token="orders")}

    class RoutingSession(Session):
        def get_bind(self, mapper: Any = None, **_: Any) -> sa.Engine:
            return binds[mapper.class_]

    shop = Shop(engine)
    default = other_engine if routing == "binds and another default" else None
    with RoutingSession() if routing == "get_bind" else Session(default, binds=binds) as db:
        if routing != "get_bind":  # before the session has a connection
            shop.add(db)
            db.rollback()
        db.add_all([Invoice(number=1), Order(number=1)])
        shop.add(db)
        db.commit()
    transaction_ids = column(engine, "SELECT xmin::text FROM orders UNION SELECT xmin::text FROM redbroker_outbox")
    assert len(transaction_ids) == 1
    assert column(engine, EVENT_IDS) == shop.added[-1:]
    assert not column(other_engine, EVENT_IDS)


def test_a_session_without_the_database_is_refused(engine: sa.Engine, other_engine: sa.Engine) -> None:
    with Session(binds={Order: other_engine}) as db, pytest.raises(ValueError, match="same engine"):
        Shop(engine).add(db)


def run_random_block(db: Any, shop: Shop, draw: random.Random, depth: int) -> list[str]:
    """Add events and open savepoints at random, and end at random. Return the ids of the events that must remain."""
    remaining = []
    with contextlib.suppress(InterruptedError):
        with db.begin_nested() if depth else db.begin():
            for _ in range(draw.randint(1, 3)):
                if depth < 3 and draw.random() < 0.6:
                    remaining += run_random_block(db, shop, draw, depth + 1)
                else:
                    shop.add(db)
                    remaining.append(shop.added[-1])
            if draw.random() < 0.35:
                raise InterruptedError
        return remaining
    return []


@pytest.mark.slow
@pytest.mark.parametrize("driver", [*SQLITE_DRIVERS, "psycopg"])
@pytest.mark.parametrize("in_session", [True, False])
async def test_only_events_remain_whose_savepoints_and_transaction_commit(
    url: sa.URL, engine: sa.Engine, in_session: bool
) -> None:
    def run_transactions() -> list[str]:
        draw = random.Random(1)
        committed = []
        with Session(service.sync_engine) if in_session else service.sync_engine.connect() as db:
            for _ in range(25):
                committed += run_random_block(db, shop, draw, depth=0)
        return committed

    async with AnyEngine(url) as service:
        shop = Shop(service.engine)
        committed = await greenlet_spawn(run_transactions)
    assert 0 < len(committed) < len(shop.added)
    assert column(engine, EVENT_IDS) == committed


def test_a_database_in_the_query_of_the_url_counts(engine: sa.Engine) -> None:
    app = RedBroker()
    orders = app.topic("orders")
    outbox = app.outbox(engine)
    other_url = engine.url.update_query_dict({"dbname": "postgres"})
    with sa.create_engine(other_url, poolclass=sa.NullPool).begin() as db, pytest.raises(ValueError, match="/postgres"):
        outbox.add(db, orders, b"")
    same_url = other_url.set(database="postgres", query={"dbname": str(engine.url.database)})
    with sa.create_engine(same_url, poolclass=sa.NullPool).begin() as db:
        event_id = outbox.add(db, orders, b"")
    assert column(engine, EVENT_IDS) == [event_id]


@pytest.mark.parametrize("scheme", ["postgresql+psycopg", "postgresql+psycopg2", "postgresql+asyncpg"])
@pytest.mark.parametrize(
    ("address", "expected"),
    [
        ("a/shop", "a:5432/shop"),
        ("a/shop?host=b", "b:5432/shop"),
        ("a:1/shop?port=2", "a:2/shop"),
        ("/shop?host=a:1&host=b:2", "a,b:1,2/shop"),
        ("/shop", ":5432/shop"),
        ("/shop?host=/run/postgresql", ":5432/shop"),
    ],
)
def test_a_host_or_port_in_the_query_of_the_url_counts(scheme: str, address: str, expected: str) -> None:
    assert describe_database(sa.make_url(f"{scheme}://{address}")) == expected
