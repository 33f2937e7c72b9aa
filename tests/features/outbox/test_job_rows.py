"""The relay reads the options of a job in each form that a row can have."""

import json

import pytest
import sqlalchemy as sa

from redbroker import RedBroker


@pytest.mark.parametrize("driver", ["pysqlite"])
@pytest.mark.parametrize("field", ["unique", "unique_until_start"])
async def test_a_duplicate_is_dropped_whichever_field_has_its_key(engine: sa.Engine, field: str) -> None:
    app = RedBroker()
    queue = app.queue("index", value=int)
    outbox = app.outbox(engine)
    numbers: list[int] = []

    @queue.worker
    async def update(number: int) -> None:
        numbers.append(number)

    async with app.test() as t:
        with engine.begin() as db:
            for number in (1, 2):
                outbox.add(db, queue, number, unique="page", unique_until="start", delay="1m")
            for row_id, stored in db.execute(sa.text("SELECT id, details FROM redbroker_outbox")).all():
                details = json.loads(stored)
                details["job"]["unique"] = ""
                details["job"][field] = "page"
                statement = sa.text("UPDATE redbroker_outbox SET details = :details WHERE id = :id")
                db.execute(statement, {"details": json.dumps(details), "id": row_id})
        await t.advance("2m")
    assert numbers == [1]
