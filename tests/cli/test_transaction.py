"""`redbroker transaction`: what is open, for how long, and how to end it, on a real server."""

import asyncio

import pytest

from redbroker.app.wiring.engine import open_engine
from redbroker.base.errors import ErrorCode
from redbroker.engine.groups.offsets import Commit
from redbroker.settings.config import Settings
from tests.support.command import as_json, command, failure
from tests.support.errors import raises_code
from tests.support.servers import Server
from tests.support.transactions import TransactionalProducer


@pytest.fixture
def producer(storage: Server) -> TransactionalProducer:
    """`shop` has an open transaction in `orders`, and `idle` has ended its own."""

    async def prepare() -> TransactionalProducer:
        async with open_engine(Settings(storage_url=storage.unix_url)) as engine:
            topic = await engine.topics.create("orders", 2)
            idle = TransactionalProducer(engine, "idle")
            producer = TransactionalProducer(engine, "shop")
            await idle.begin()
            await idle.write(topic, 1)
            await idle.end()
            await producer.begin()
            await producer.write(topic, 1, b"a", b"b")
            await producer.commit_offset("billing", Commit("orders", 0, 0))
            return producer

    return asyncio.run(prepare())


def test_open_transactions_are_listed_first(producer: TransactionalProducer) -> None:
    first, second = as_json("transaction", "list")
    assert (first["transactional_id"], first["state"], first["topics"], first["groups"]) == (
        "shop",
        "Ongoing",
        ["orders"],
        ["billing"],
    )
    assert 0 <= first["open_s"] < 60 == first["timeout_s"]
    assert (second["transactional_id"], second["state"], second["open_s"]) == ("idle", "CompleteCommit", None)
    assert len(as_json("transaction", "list", "--state", "ongoing")) == 1
    assert "orders" in command("transaction", "list").out


def test_a_transaction_is_described_with_its_partitions(producer: TransactionalProducer) -> None:
    seen = as_json("transaction", "describe", "shop")
    assert seen["producer_id"] == producer.producer.id
    assert seen["partitions"] == [{"topic": "orders", "partition": 1, "first_offset": 2, "withheld": 2}]
    text = command("transaction", "describe", "shop").out
    assert "shop  Ongoing  open for" in text and "commits offsets of billing" in text


def test_an_aborted_transaction_holds_up_no_consumer(producer: TransactionalProducer, valkey: Server) -> None:
    assert command("transaction", "abort", "shop", "--dry-run").out.startswith("dry run: abort the transaction of shop")
    assert as_json("transaction", "abort", "shop", "--dry-run")["dry_run"].startswith("abort the transaction of shop")
    assert command("transaction", "abort", "shop").code == 2, "it asks, but there is no terminal"
    assert "PRODUCER_FENCED" in command("transaction", "abort", "shop", "--yes").out

    async def look() -> None:
        async with open_engine(Settings(storage_url=valkey.unix_url)) as engine:
            topic = engine.topics.all()["orders"]
            [bounds] = await engine.log.bounds([(topic, 1)])
            assert bounds.last_stable_offset == bounds.high_watermark == 5
            producer.engine = engine
            with raises_code(ErrorCode.PRODUCER_FENCED):
                await producer.end()

    asyncio.run(look())
    assert "has no open transaction" in failure(1, "transaction", "abort", "shop", "--yes")


def test_an_unknown_id_is_reported_with_a_similar_one(producer: TransactionalProducer) -> None:
    result = command("transaction", "describe", "shopp")
    assert result.code == 1 and "shop" in result.err and result.err.count("\n") == 1


def test_a_transaction_that_only_a_later_version_can_read_is_not_aborted(
    producer: TransactionalProducer, valkey: Server
) -> None:
    valkey.command("HSET", "rb:{x:shop}:transaction", "value", b"later", "version", 10**17)
    other, listed = as_json("transaction", "list")
    assert (listed["state"], listed["open_s"], other["transactional_id"]) == ("Unknown", 0, "idle")
    assert "only a later version of RedBroker knows" in command("transaction", "abort", "shop", "--yes").err
