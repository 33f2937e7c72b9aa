"""The examples of the page about read models and live updates run."""

from pathlib import Path
from typing import Any

import sqlalchemy as sa
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

from redbroker import Context, RedBroker, outbox_tables
from tests.manual.test_outbox_pages import read_column, read_examples, run_examples


class Base(DeclarativeBase):
    pass


class TotalV2(Base):
    __tablename__ = "totals_v2"
    customer: Mapped[str] = mapped_column(primary_key=True)
    cents: Mapped[int]


async def test_the_new_table_is_filled_and_the_cache_forgets(tmp_path: Path) -> None:
    engine = sa.create_engine(f"sqlite:///{tmp_path}/board.db")
    outbox_tables(Base.metadata)
    Base.metadata.create_all(engine)
    app = RedBroker()
    names: dict[str, Any] = {"app": app, "inbox": app.inbox(engine), "Context": Context, "TotalV2": TotalV2}
    run_examples(names, *read_examples("guides/read-models.md")[:2])
    names["cache"].update(tea={}, milk={})
    async with app.test() as t:
        for cents in (100, 250):
            await t.send("orders", {"customer": "ann", "cents": cents}, key="ann")
        await t.send("prices", {"product": "tea"}, key="tea")
    assert read_column(engine, "SELECT cents FROM totals_v2") == [350]
    assert list(names["cache"]) == ["milk"]
    engine.dispose()
