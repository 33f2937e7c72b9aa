"""The tables of the shop, and its plain inserts, for SQLAlchemy."""

from sqlalchemy import text
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

from redbroker import outbox_tables

INSERT_SEEN = text("INSERT INTO seen VALUES (:id) ON CONFLICT DO NOTHING")
INSERT_WAITING = text("INSERT INTO waiting (body) VALUES (:body)")


class Base(DeclarativeBase):
    """Collects the tables."""

    id: Mapped[int] = mapped_column(primary_key=True)


class Order(Base):
    """What a request stores."""

    __tablename__ = "orders"
    cents: Mapped[int]


class Invoice(Base):
    """What the handler stores."""

    __tablename__ = "invoices"
    order_id: Mapped[int]


class Customer(Base):
    """What a handler of batches reads and changes."""

    __tablename__ = "customers"
    cents: Mapped[int]


class Seen(Base):
    """Stands for the inbox."""

    __tablename__ = "seen"


class Waiting(Base):
    """Stands for the outbox."""

    __tablename__ = "waiting"
    body: Mapped[str]


outbox_tables(Base.metadata)
