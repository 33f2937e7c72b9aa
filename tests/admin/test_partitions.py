"""Partitions are added only if no key's records can then be handled in the wrong order."""

import asyncio
from collections.abc import Iterator
from typing import Any

import pytest

from redbroker import Admin, Consumer, Context, RedBroker
from redbroker.admin import partitions
from redbroker.base.errors import ErrorCode, KafkaError
from tests.support.servers import Server
from tests.support.waiting import until
from tests.support.worker_process import addresses_of, running_workers

pytestmark = pytest.mark.slow

KEYS = [f"account-{number}" for number in range(20)]


class Bank:
    """A service that stores the last balance of each key. Its handler fails while `is_down`."""

    def __init__(self, url: str) -> None:
        self.app = RedBroker(url)
        self.topic = self.app.topic("balances", key=str, value=int, partitions=2)
        self.balances: dict[Any, int] = {}
        self.is_down = False
        self.topic.subscribe(group="ledger")(self.store)

    async def store(self, balance: int, ctx: Context) -> None:
        if self.is_down:
            raise ConnectionError("the database is down")
        self.balances[ctx.key] = balance

    async def send_all(self, balance: int) -> None:
        await asyncio.gather(*(self.topic.send(balance, key=key) for key in KEYS))

    async def wait_for(self, balance: int) -> None:
        await until(lambda: self.balances == dict.fromkeys(KEYS, balance))

    async def run_and_stop(self) -> None:
        async with self.app:
            await self.send_all(0)
            await self.wait_for(0)


async def try_to_add(url: str, topic: str = "balances", *, force: bool = False) -> str:
    """Give a topic 8 partitions. Return the refusal, or an empty string."""
    async with Admin(url) as admin:
        try:
            await admin.add_partitions(topic, 8, force=force)
        except KafkaError as error:
            if error.code is not ErrorCode.POLICY_VIOLATION:
                raise
            return error.message
    return ""


@pytest.fixture(params=["redis", "worker"])
def url(request: pytest.FixtureRequest, valkey: Server) -> Iterator[str]:
    if request.param == "redis":
        yield valkey.url
        return
    with running_workers(valkey.url, count=1) as workers:
        yield f"kafka://{addresses_of(workers)}"


async def test_one_key_behind_records_without_keys_is_enough(url: str) -> None:
    bank = Bank(url)
    await bank.run_and_stop()
    async with bank.app.sending():
        await asyncio.gather(*(bank.topic.send(1) for _ in range(50)))
        async with Admin(url) as admin:
            await admin.add_partitions("balances", 3)
        await bank.topic.send(1, key="ann")
    refusal = await try_to_add(url)
    assert "the group ledger has yet to handle records of balances that have keys" in refusal
    assert "start that group" in refusal
    assert not await try_to_add(url, force=True)


@pytest.mark.virtual_time
async def test_the_steps_of_the_refusal_keep_each_key_in_order(valkey: Server) -> None:
    bank = Bank(valkey.url)
    async with bank.app:
        bank.is_down = True
        await bank.send_all(1)
        await until(lambda: bank.app.health()["subscriptions"][0]["retried"])
        assert "stop the producers, wait until `redbroker lag` shows 0" in await try_to_add(valkey.url)
        bank.is_down = False
        await bank.wait_for(1)
        assert not await try_to_add(valkey.url)  # it waits for the commit
        await bank.send_all(2)
        await bank.wait_for(2)


@pytest.mark.virtual_time
async def test_a_backlog_that_is_too_long_to_search_counts_as_keyed(
    valkey: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(partitions, "READS_MAX", 0)
    bank = Bank(valkey.url)
    await bank.run_and_stop()
    async with bank.app.sending():
        await bank.topic.send(1)
    assert "too many to search" in await try_to_add(valkey.url)


@pytest.mark.virtual_time
async def test_a_stream_without_state_keeps_its_order_too(valkey: Server) -> None:
    seen: list[int] = []
    app = RedBroker(valkey.url, application_id="copier")
    balances = app.topic("balances", key=str, value=int, partitions=1)
    app.stream("balances").peek(seen.append).to("copies")
    async with app:
        await balances.send(1, key="ann")
        await until(lambda: seen)
    async with app.sending():
        await balances.send(2, key="ann")
    assert "the group copier has yet to handle" in await try_to_add(valkey.url)


@pytest.mark.virtual_time
async def test_a_consumer_and_a_queue_that_are_behind_prevent_nothing(valkey: Server) -> None:
    app = RedBroker(valkey.url)
    balances = app.topic("balances", key=str, value=int, partitions=1)
    mails = app.queue("mails", value=int)
    async with app.sending():
        await balances.send(1, key="ann")
        async with Consumer("balances", storage=valkey.url, group_id="export", auto_offset_reset="earliest") as reader:
            await anext(aiter(reader))
        await balances.send(2, key="ann")
        await mails.send(1, key="ann")
        await mails.send(2, delay="1h")
    assert not await try_to_add(valkey.url)
    assert not await try_to_add(valkey.url, "mails")


@pytest.mark.virtual_time
async def test_delayed_events_prevent_it_and_do_not_reach_a_topic_that_is_created_again(valkey: Server) -> None:
    bank = Bank(valkey.url)
    async with bank.app, Admin(valkey.url) as admin:
        await bank.topic.send(1, key=KEYS[0], delay="1m")
        assert "balances has 1 delayed event" in await try_to_add(valkey.url)
        await admin.delete_topic("balances")
        await admin.create_topic("balances", 3)
        assert not await try_to_add(valkey.url)
        await bank.send_all(2)
        await asyncio.sleep(90)
        await bank.wait_for(2)
