"""The open transaction of a member whose session expires is aborted at once."""

import asyncio

import pytest

from redbroker import Connection
from redbroker.engine.groups.offsets import Commit
from redbroker.engine.rules.transaction import COMPLETE_ABORT, ONGOING
from redbroker.engine.transactions.members import abort_member_transactions, transactional_id_of
from tests.support.reading import orders, reader
from tests.support.servers import Server
from tests.support.transactions import TransactionalProducer, begun
from tests.support.waiting import until


async def aborted(writer: TransactionalProducer) -> bool:
    return (await writer.state()).state == COMPLETE_ABORT


@pytest.mark.parametrize("instance_id", [None, "one"])
@pytest.mark.virtual_time
async def test_the_transaction_of_an_expired_member_is_aborted(valkey: Server, instance_id: str | None) -> None:
    async with Connection(valkey.unix_url, group_tend_ms=100) as connection:
        topic = await orders(connection)
        fast = {"session_timeout_ms": 300, "heartbeat_interval_ms": 100}
        async with reader(connection, "orders", group_id="g", group_instance_id=instance_id, **fast) as consumer:
            await consumer.getmany(timeout_ms=100)
            assert consumer.membership is not None
            writer = await begun(connection, transactional_id_of("g", instance_id or consumer.membership.member_id))
            await writer.write(topic, 0, b"a")
            await writer.commit_offset("g", Commit("orders", 0, 1))
            await asyncio.sleep(0.5)
            assert not await aborted(writer)
            consumer._tasks["membership"].cancel()  # as if its process was killed
            await until(lambda: aborted(writer))


async def test_a_member_cannot_abort_a_transaction_without_its_group(valkey: Server) -> None:
    """Members choose their ids, so they could otherwise abort what others write."""
    async with Connection(valkey.unix_url) as connection:
        topic = await orders(connection)
        writer = await begun(connection, transactional_id_of("g", "other"))
        await writer.write(topic, 0, b"a")
        await abort_member_transactions(connection.engine.transactions, "g", ["other"])
        assert (await writer.state()).state == ONGOING
