"""`add` finds the events that `send` rejects. `send` is the referee."""

import json
from typing import Any

import pytest
import sqlalchemy as sa

from redbroker import Avro, DeliveryError, RedBroker
from tests.support.outbox_service import column

pytestmark = pytest.mark.slow

LIMIT_BYTES = 400
CONFIGS = {"max.message.bytes": LIMIT_BYTES, "cleanup.policy": "compact"}


@pytest.fixture
def driver() -> str:
    return "pysqlite"


@pytest.mark.parametrize("is_running", [False, True])
@pytest.mark.parametrize("has_schema", [False, True])
async def test_add_rejects_what_send_rejects(engine: sa.Engine, is_running: bool, has_schema: bool) -> None:
    app = RedBroker()
    options: dict[str, Any] = {"value_schema": Avro(json.dumps("string"))} if has_schema else {}
    users = app.topic("users", key=str, value=str, configs=CONFIGS, **options)
    outbox = app.outbox(engine)
    records = [("", None), *(("x" * length, "ann") for length in range(LIMIT_BYTES - 140, LIMIT_BYTES - 110))]

    def add(db: sa.Connection, value: str, key: str | None) -> object:
        try:
            outbox.add(db, users, value, key=key)
        except DeliveryError as error:
            return error.code
        return None

    def add_all() -> list[object]:
        with engine.begin() as db:
            return [add(db, *record) for record in records]

    async def send(value: str, key: str | None) -> object:
        try:
            await users.send(value, key=key, headers={"outbox-id": "users/" + 32 * "0"})
        except DeliveryError as error:
            return error.code
        return None

    add_errors = [] if is_running else add_all()
    async with app.test() as t:
        add_errors = add_errors or add_all()
        send_errors = [await send(*record) for record in records]
        assert add_errors == send_errors
        assert len(set(send_errors)) == 3
        await t.settle()
        assert len(await t.sent("users")) == 2 * send_errors.count(None)


async def test_a_running_app_knows_the_limit_that_is_not_declared(engine: sa.Engine) -> None:
    app = RedBroker()
    mails = app.queue("mails", priorities=True)
    outbox = app.outbox(engine)
    with engine.connect() as db:
        outbox.add(db, mails, bytes(20 << 20), priority="high")  # the cluster may allow it
        db.rollback()
    async with app.test():
        with engine.connect() as db, pytest.raises(DeliveryError, match=r"max\.message\.bytes"):
            outbox.add(db, mails, bytes(20 << 20), priority="high")


def test_a_rejected_job_does_not_hold_up_its_key(engine: sa.Engine) -> None:
    app = RedBroker()
    pages = app.queue("pages", value=str)
    outbox = app.outbox(engine)
    with engine.begin() as db:
        with pytest.raises(DeliveryError, match="A unique key has more than"):
            outbox.add(db, pages, "long", key="ann", unique="x" * 1_001)
        event_id = outbox.add(db, pages, "short", key="ann", unique="x" * 1_000)
    assert column(engine, "SELECT event_id FROM redbroker_outbox") == [event_id]
