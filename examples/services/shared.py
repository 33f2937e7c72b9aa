"""The events that the services agree on, and a database for each."""

from dataclasses import dataclass
from typing import Literal

from sqlalchemy import Engine, MetaData, create_engine, text

from redbroker import outbox_tables


@dataclass
class Placed:
    """A customer has ordered."""

    order: int
    cents: int
    country: str
    type: Literal["placed"] = "placed"


@dataclass
class Paid:
    """The money has arrived."""

    order: int
    country: str
    type: Literal["paid"] = "paid"


@dataclass
class Declined:
    """The bank does not pay."""

    order: int
    type: Literal["declined"] = "declined"


def database(table: str, columns: str) -> Engine:
    """Return an SQLite file with this table, the outbox and the inbox."""
    engine = create_engine(f"sqlite:///{table}.db")
    tables = MetaData()
    outbox_tables(tables)
    with engine.begin() as db:
        tables.create_all(db)
        db.execute(text(f"CREATE TABLE IF NOT EXISTS {table} (id INTEGER PRIMARY KEY, {columns})"))
    return engine
