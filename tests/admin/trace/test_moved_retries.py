"""A rename, and its rollback, make no record seem done that is not, and no finished repair seem unfinished."""

import asyncio
from collections.abc import AsyncIterator
from functools import partial

import pytest

from redbroker import Connection, RedBroker, Retry
from redbroker.admin.dead_letters.resending import Selection, resend
from redbroker.admin.dead_letters.senders import RedisSender
from redbroker.admin.over_redis import OverRedis
from redbroker.admin.renaming.moving import rename_group
from redbroker.admin.renaming.plan import plan_rename
from redbroker.admin.trace.outcomes import AFTER_REPAIR, MOVED_RETRY
from redbroker.app.wiring.admin_extensions import ADMIN_EXTENSIONS
from redbroker.engine.log.dead_letter_states import store_letter_states
from tests.admin.trace.test_timeline import list_states
from tests.admin.trace.tracing import trace
from tests.support.servers import Server

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]


class Shop:
    """One subscription, whose group can have any name. Each order is its own key."""

    def __init__(self, url: str, connection: Connection) -> None:
        self._url = url
        self._connection = connection
        self.cluster = OverRedis(connection.engine, ADMIN_EXTENSIONS)

    async def serve(self, group: str, *orders: str, error: type[Exception] | None = None, seconds: int = 10) -> None:
        app = RedBroker(self._url)
        retry = Retry(2, backoff_s=200, on=(ValueError,), keep_order=False)

        orders_topic = app.topic("orders", value=str, partitions=1)

        @orders_topic.subscribe(group=group, formerly=False, retry=retry, dlq="orders.dlq")
        async def bill(order: str) -> None:
            if error:
                raise error

        async with app:
            for order in orders:
                await app.send("orders", order, key=order.encode())
            await asyncio.sleep(seconds)

    async def rename(self, old: str, new: str, *, retries_only: bool = False) -> None:
        plan = await plan_rename(self.cluster, old, new, retries_only=retries_only)
        await rename_group(self.cluster, plan, partial(RedisSender, self._connection, ADMIN_EXTENSIONS))

    async def repair(self, offset: int) -> None:
        await self.cluster.reload_topics()
        sender = RedisSender(self._connection, ADMIN_EXTENSIONS, self.cluster.get_topics()["orders.dlq"])
        await resend(sender, Selection(positions={(0, offset)}, only_failed_group=True))

    async def load_states(self, order: str) -> dict[str, str]:
        [states] = list_states(await trace(self.cluster, order))
        return states


@pytest.fixture
async def shop(valkey: Server) -> AsyncIterator[Shop]:
    async with Connection(valkey.url) as connection:
        yield Shop(valkey.url, connection)


@pytest.mark.parametrize("seconds", [10, 120])  # after a minute, the old group has deleted the retry that it has passed
async def test_a_rollback_is_done_only_when_the_retries_are_back(shop: Shop, seconds: int) -> None:
    await shop.serve("old", "tea", error=ValueError)
    await shop.rename("old", "new")
    await shop.serve("old", seconds=seconds)
    assert await shop.load_states("tea") == {"new": "retrying", "old": "unknown"}
    assert (await trace(shop.cluster, "tea")).lines[0].outcomes[1].detail == MOVED_RETRY

    await shop.rename("new", "old", retries_only=True)
    assert await shop.load_states("tea") == {"new": "unknown", "old": "retrying"}
    await shop.serve("old", seconds=300)
    assert await shop.load_states("tea") == {"new": "unknown", "old": "done"}


async def test_a_finished_repair_stays_done_after_renames_but_a_lost_one_is_not(shop: Shop) -> None:
    await shop.serve("first", "tea", "milk", error=KeyError)
    await shop.repair(0)
    await shop.serve("first", seconds=120)
    assert await shop.load_states("tea") == {"first": "done"}
    await shop.repair(1)
    for old, new in [("first", "second"), ("second", "third")]:
        await shop.rename(old, new)
        assert await shop.load_states("tea") == {new: "done"}
        assert await shop.load_states("milk") == {new: "waiting"}
    await shop.cluster.engine.topics.delete("orders.third.retry-0")
    assert await shop.load_states("milk") == {"third": "resent"}


async def test_a_retry_that_an_interrupted_rename_has_left_is_not_done(shop: Shop) -> None:
    await shop.serve("old", "tea", error=ValueError)
    plan = await plan_rename(shop.cluster, "old", "new")
    await rename_group(shop.cluster, plan._replace(moves=[]), create_sender=None)
    assert await shop.load_states("tea") == {"new": "unknown", "old": "unknown"}
    assert "repeat `redbroker group rename`" in (await trace(shop.cluster, "tea")).lines[0].outcomes[0].detail
    await shop.rename("old", "new")
    assert await shop.load_states("tea") == {"new": "retrying"}


async def test_a_finished_repair_says_nothing_about_other_records(shop: Shop) -> None:
    await shop.serve("first", "tea", "milk", error=KeyError)
    await shop.repair(0)
    await shop.serve("first", seconds=120)
    engine = shop.cluster.engine
    await store_letter_states(
        engine.storage, engine.log, shop.cluster.get_topics()["orders.dlq"], [(0, 1)], "dismissed"
    )
    for order, state, detail in [("tea", "done", AFTER_REPAIR), ("milk", "dismissed", "")]:
        [outcome] = (await trace(shop.cluster, order)).lines[0].outcomes
        assert (outcome.state, outcome.detail) == (state, detail)
