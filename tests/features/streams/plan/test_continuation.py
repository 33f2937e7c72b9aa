"""Changes of a topology: state is found again, or the app refuses to start and changes nothing."""

import asyncio
import json
from collections.abc import Callable
from contextlib import AsyncExitStack
from typing import Any

import pytest

from redbroker import RedBroker, tumbling
from redbroker.base.errors import KafkaError
from redbroker.features.streams.plan.continuation import adopt
from redbroker.features.streams.state.description import Application
from tests.support.apps import instance_of
from tests.support.later_version import add_fields, lost_fields
from tests.support.servers import Server
from tests.support.streams import until_settled
from tests.support.waiting import until

pytestmark = pytest.mark.slow


def first(app: RedBroker) -> None:
    app.stream("orders", partitions=2).group_by_key().count(store="orders-by-user")
    app.stream("payments", partitions=2).filter(lambda value: True).to("paid")


def with_more(app: RedBroker) -> None:
    """Another topic whose name comes first, a stateless operation, a store and a subtopology."""
    orders = app.stream("orders")
    archived = app.stream("archived-orders", partitions=2)
    orders.merge(archived).filter(lambda value: True).group_by_key().count(store="orders-by-user")
    orders.group_by_key().count(store="again")
    app.stream("payments").to("paid")
    app.stream("visits", partitions=1).to("seen")


def from_payments(app: RedBroker) -> None:
    app.stream("payments").group_by_key().count(store="orders-by-user")


def as_sum(app: RedBroker) -> None:
    app.stream("orders").group_by_key().reduce(lambda one, two: one + two, store="orders-by-user")


def joined(app: RedBroker) -> None:
    app.stream("orders").merge(app.stream("payments")).to("both")


def topology(build: Callable[[RedBroker], None], storage: str | None = None) -> RedBroker:
    app = RedBroker(storage, application_id="shop")
    build(app)
    return app


async def test_state_survives_compatible_changes_and_the_way_back(valkey: Server) -> None:
    for number, build in enumerate((first, with_more, first, with_more), 1):
        async with topology(build, valkey.url) as app:
            await app.send("orders", number, key="u1")
            await until_settled(app)
    [key] = [each for each in valkey.command("KEYS", "*:store:orders-by-user") if valkey.command("HLEN", each)]
    assert key.startswith(b"rb:{s:shop:orders:")
    assert valkey.command("HGET", key, "u1")[8:] == b"4"
    assert not valkey.command("KEYS", "rb:{s:shop:archived*")


async def test_old_and_new_processes_share_the_work(valkey: Server) -> None:
    """A rolling deployment, and the return to the version before."""
    sent = 0
    async with AsyncExitStack() as old:
        await old.enter_async_context(topology(first, valkey.url))
        for build in (with_more, first):
            async with AsyncExitStack() as new:
                following = await new.enter_async_context(topology(build, valkey.url))
                for _ in range(50):
                    await following.send("orders", 1, key=f"u{sent % 10}")
                    sent += 1
                    await asyncio.sleep(0.01)
                await old.aclose()
                for _ in range(50):
                    await following.send("orders", 1, key=f"u{sent % 10}")
                    sent += 1
                await until_settled(following)
                counts = {key: count async for key, count in following.query("orders-by-user").items()}
                assert counts == {f"u{number}": sent // 10 for number in range(10)}
                assert instance_of(following).failure is None
                old = new.pop_all()
        await old.aclose()


@pytest.mark.parametrize(
    ("build", "problem"),
    [
        (from_payments, "store 'orders-by-user' is made of payments, and was made of orders. Fix: give"),
        (as_sum, "belongs to reduce, and belonged to count"),
        (joined, "it joins orders and payments, which it processed separately before"),
    ],
)
async def test_incompatible_changes_are_refused(valkey: Server, build: Any, problem: str) -> None:
    async with topology(first, valkey.url):
        pass
    before = valkey.command("HGETALL", "rb:{meta}:streams"), valkey.command("DBSIZE")
    with pytest.raises(KafkaError, match=problem) as caught:
        await topology(build, valkey.url).__aenter__()
    assert "`redbroker streams reset shop`" in str(caught.value)
    assert (valkey.command("HGETALL", "rb:{meta}:streams"), valkey.command("DBSIZE")) == before


async def test_more_partitions_are_refused_if_there_is_state(valkey: Server) -> None:
    async with topology(first, valkey.url) as app:
        await app.connection.engine.topics.grow("payments", 4)
    async with topology(first, valkey.url) as app:
        await app.connection.engine.topics.grow("orders", 4)
    with pytest.raises(KafkaError, match="orders had 2 partitions and now 4, so keys are in other partitions"):
        await topology(first, valkey.url).__aenter__()


def with_table(app: RedBroker) -> None:
    """No task can read a new partition of the table, because the other topic does not have it."""
    app.stream("visits", partitions=2).join(app.table("orders", partitions=2), lambda visit, order: order).to("out")


@pytest.mark.parametrize("build", [first, with_table])
async def test_an_app_with_state_stops_if_its_topic_gets_partitions(valkey: Server, build: Any) -> None:
    async with topology(build, valkey.url) as app:
        await until_settled(app)
        await app.connection.engine.topics.grow("orders", 3)
        await until(lambda: instance_of(app).failure is not None, 10)
    assert "had 2 partitions and now 3" in str(instance_of(app).failure)


def test_a_new_store_beside_automatic_names_needs_a_name() -> None:
    def shop(*names: str | None) -> Application:
        app = RedBroker(application_id="shop")
        orders = app.stream("orders")
        for name in names:
            orders.group_by_key().count(store=name)
        app.stream("visits").group_by_key().reduce(max)
        return app.topology.describe("shop")

    adopt(shop(None), shop("by-product", None))
    with pytest.raises(KafkaError, match="'count-2' is new, and it is unclear whether 'count-1' is the same"):
        adopt(shop(None), shop(None, None))


def test_what_a_later_version_has_described_stays() -> None:
    """Only the operations are always those of the process that started last."""
    before = add_fields(json.loads(topology(first).topology.describe("shop").model_dump_json()))
    now = topology(with_more).topology.describe("shop")
    _, adopted = adopt(Application.model_validate(before), now)
    after = json.loads(adopted.model_dump_json())
    lost = [*lost_fields(before, after)]
    assert all(".operations" in path for path in lost), lost
    assert [part["name"] for part in before["parts"]] == ["orders", "payments"]


def counts_of_minutes(app: RedBroker) -> None:
    app.stream("orders", partitions=1).group_by_key().windowed_by(tumbling("1m", grace="0s")).count(store="counts")


def counts_of_hours(app: RedBroker) -> None:
    app.stream("orders", partitions=1).group_by_key().windowed_by(tumbling("1h", grace="0s")).count(store="counts")


def counts_by_number(app: RedBroker) -> None:
    app.stream("orders", key=int, partitions=1).group_by_key().windowed_by(tumbling("1m", grace="0s")).count(
        store="counts"
    )


@pytest.mark.virtual_time
@pytest.mark.parametrize(
    ("build", "change"), [(counts_of_hours, "has other windows than before"), (counts_by_number, "has keys and values")]
)
async def test_a_store_with_other_windows_or_keys_is_refused(valkey: Server, build: Any, change: str) -> None:
    async with topology(counts_of_minutes, valkey.url):
        pass
    with pytest.raises(KafkaError, match=f"the store 'counts' {change}"):
        await topology(build, valkey.url).__aenter__()
