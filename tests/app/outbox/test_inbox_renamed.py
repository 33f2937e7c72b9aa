"""An inbox recognises the events that its group has handled under an earlier name."""

import pytest
import sqlalchemy as sa

from redbroker import Connection, Context, RedBroker
from redbroker.engine.groups.offsets import Commit
from tests.operations.renaming.test_moving import rename
from tests.support.servers import Server
from tests.support.waiting import until


@pytest.mark.parametrize("replay", [None, "tax-fix"])
async def test_an_event_of_the_old_name_is_not_new(valkey: Server, engine: sa.Engine, replay: str | None) -> None:
    async def run_service(group: str, event_count: int) -> list[bool]:
        app = RedBroker(valkey.url)
        inbox = app.inbox(engine, replay=replay)
        orders = app.topic("orders", value=str, partitions=1)
        answers = []

        @orders.subscribe(group=group)
        def handle(value: str, ctx: Context) -> None:
            with engine.begin() as db:
                answers.append(inbox.is_new(db, ctx))

        async with app:
            await orders.send(group)
            await until(lambda: len(answers) == event_count)
        return answers

    assert await run_service("old", event_count=1) == [True]
    async with Connection(valkey.url) as connection:
        await connection.engine.topics.reload()
        await rename(connection, "old", "new")
        await connection.engine.offsets.commit("new", [Commit("orders", 0, 0)])
    assert await run_service("new", event_count=2) == [False, True]
    assert await run_service("unrelated", event_count=3) == [True, True, True]
