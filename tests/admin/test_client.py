"""The admin client with a real Valkey."""

import asyncio
from typing import Any

import pytest

from redbroker import Admin, Connection, Consumer, Producer
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.types import TopicPartition
from redbroker.client.types import OffsetAndMetadata
from redbroker.engine.groups.offsets import Commit
from tests.client.conftest import connection as connection
from tests.support.errors import raises_code
from tests.support.servers import Server


@pytest.fixture
def way(request: pytest.FixtureRequest) -> str | None:
    return request.config.getoption("through")


async def test_a_topic_is_created_changed_trimmed_and_deleted(valkey: Server, way: str | None) -> None:
    async with Connection(valkey.unix_url) as connection, Admin(connection) as admin, Producer(connection) as producer:
        await admin.create_topic("orders", 2, {"retention.ms": 1000})
        await admin.create_topic("orders", if_not_exists=True)
        with raises_code(ErrorCode.TOPIC_ALREADY_EXISTS):
            await admin.create_topic("orders")
        await admin.create_topic("never", validate_only=True)
        assert await admin.list_topics() == {"orders": 2}

        for _ in range(3):
            await producer.send("orders", b"v", partition=1)
        described = await admin.describe_topic("orders")
        assert [(each.start, each.end) for each in described.partitions] == [(0, 0), (0, 3)]
        assert described.partitions[1].nbytes == -1 if way == "kafka" else described.partitions[1].nbytes > 0
        assert described.configs == {"retention.ms": "1000"}

        await admin.add_partitions("orders", 3)
        assert len((await admin.describe_topic("orders")).partitions) == 3
        await admin.alter_configs("orders", {"retention.ms": None, "cleanup.policy": ["compact"]})
        of_all = {"min.insync.replicas": "1", "segment.ms": str(2**62)} if way == "kafka" else {}
        assert await admin.configs("orders") == {"cleanup.policy": "compact", **of_all}
        assert (await admin.configs("orders", defaults=True))["retention.ms"] == "604800000"

        one = TopicPartition("orders", 1)
        if way:
            with pytest.raises(KafkaError, match=r"compact,delete.*force=True does not help"):
                await admin.trim({one: 2}, force=True)
            await admin.alter_configs("orders", {"cleanup.policy": "compact,delete"})
        assert await admin.trim({one: 2}, force=True) == {one: 2}
        await admin.alter_configs("orders", {"cleanup.policy": "compact,delete"})
        with pytest.raises(KafkaError, match="orders:1 has offsets 2 to 3, not 9"):
            await admin.trim({one: 9})
        assert await admin.trim({one: "end"}) == {one: 3}
        await admin.delete_topic("orders")
        assert await admin.list_topics() == {}


async def test_errors_for_unknown_names_suggest_similar_ones(valkey: Server) -> None:
    async with Admin(valkey.unix_url) as admin:
        await admin.create_topic("orders", 1)
        with pytest.raises(KafkaError, match="There is no topic order; did you mean orders"):
            await admin.delete_topic("order")
        with pytest.raises(KafkaError, match="orders has partitions 0 to 0, not 1"):
            await admin.trim({TopicPartition("orders", 1): 0})
        for name in (b"orders", "\ud800"):
            with raises_code(ErrorCode.UNKNOWN_TOPIC_OR_PARTITION):
                await admin.delete_topic(name)
        assert await admin.list_topics() == {"orders": 1}
        with raises_code(ErrorCode.INVALID_CONFIG):
            await admin.create_topic("orders", configs={"retention.ms": "soon"}, if_not_exists=True)
        with raises_code(ErrorCode.INVALID_CONFIG):
            await admin.alter_configs("orders", {"retention.mss": "1"})
        with pytest.raises(KafkaError, match=r"There is no group billing\."):
            await admin.describe_group("billing")
        with raises_code(ErrorCode.GROUP_ID_NOT_FOUND):
            await admin.delete_group("billing")
    with pytest.raises(RuntimeError, match="not open"):
        await admin.list_topics()


async def test_the_offsets_of_a_group_are_read_changed_and_deleted(valkey: Server) -> None:
    async with Connection(valkey.unix_url) as connection, Admin(connection) as admin, Producer(connection) as producer:
        for _ in range(5):
            await producer.send("orders", b"v", partition=0)
        await connection.engine.offsets.commit("billing", [Commit("orders", 0, 4, metadata="note")])
        zero = TopicPartition("orders", 0)
        assert await admin.offsets("billing") == {zero: OffsetAndMetadata(4, "note")}
        described = await admin.describe_group("billing")
        assert (described.state, described.lag_records, described.members) == ("Empty", 1, {})
        assert [each.name for each in await admin.list_groups()] == ["billing"]
        assert await admin.seek("billing", {zero: "start"}) == {zero: 0}
        assert (await admin.describe_group("billing")).lag_records == 5
        with pytest.raises(KafkaError, match="There is no group biling; did you mean billing"):
            await admin.describe_group("biling")
        await admin.delete_group("billing")
        assert await admin.list_groups() == []


async def test_describe_cluster_returns_id_workers_and_risks(valkey: Server, way: str | None) -> None:
    async with Admin(valkey.unix_url, {"client.id": "ops"}) as admin:
        described = await admin.describe_cluster()
        assert len(described.cluster_id) == 22 and len(described.workers) == (1 if way else 0)
        if way:
            assert described.risks == ()
        else:
            assert any("appendonly" in risk or "disk" in risk or "replica" in risk for risk in described.risks)


async def test_clients_of_the_same_connection_see_a_change_at_once(valkey: Server) -> None:
    async with Connection(valkey.unix_url) as connection, Admin(connection) as admin, Producer(connection) as producer:
        with raises_code(ErrorCode.INVALID_PARTITIONS):
            await admin.create_topic("orders", 0)
        await asyncio.gather(admin.create_topic("orders", 1), admin.create_topic("other", 1))
        await producer.send("orders", b"v")
        await admin.add_partitions("orders", 2)
        await producer.send_nowait("orders", b"v", partition=1)
        await admin.alter_configs("orders", {"max.message.bytes": 200})
        with raises_code(ErrorCode.MESSAGE_TOO_LARGE):
            producer.send_nowait("orders", bytes(300))
        await admin.delete_topic("orders")
        assert connection.engine.topics.get("orders") is None
        await admin.create_topic("orders", 1)
        assert (await producer.send("orders", b"v")).offset == 0


async def test_a_group_with_a_member_is_described_and_not_changed(valkey: Server) -> None:
    async with Connection(valkey.unix_url) as connection, Admin(connection) as admin, Producer(connection) as producer:
        await producer.send("orders", b"v", partition=0)
        config = {"group.id": "billing", "auto.offset.reset": "earliest", "enable.auto.commit": False}
        async with Consumer("orders", storage=connection, config=config) as consumer:
            await anext(aiter(consumer))
            described = await admin.describe_group("billing")
            assert (described.type, len(described.members), described.lag_records) == ("consumer", 1, 1)
            with raises_code(ErrorCode.NON_EMPTY_GROUP):
                await admin.seek("billing", {TopicPartition("orders", 0): "end"})
            with raises_code(ErrorCode.NON_EMPTY_GROUP):
                await admin.delete_group("billing")
        assert await admin.offsets("unknown") == {}


async def test_the_offsets_of_a_share_group_are_read_and_changed(valkey: Server) -> None:
    async with Connection(valkey.unix_url) as connection, Admin(connection) as admin, Producer(connection) as producer:
        zero = TopicPartition("orders", 0)
        for _ in range(3):
            await producer.send("orders", b"v", partition=0)
        async with admin._use_cluster() as cluster:
            await cluster.move_offsets("mail", {zero: 0}, {}, share=True)  # creates the group
        assert await admin.seek("mail", {zero: 1}) == {zero: 1}
        found = await admin.describe_group("mail")
        assert (found.type, found.offsets[zero].offset, found.lag_records) == ("share", 1, 2)


@pytest.mark.parametrize("count", [float("nan"), float("inf"), 2.5, "3"])
async def test_a_number_of_partitions_that_is_not_whole_is_not_stored(connection: Connection, count: Any) -> None:
    async with Admin(connection) as admin:
        await admin.create_topic("orders", 1)
        with pytest.raises(TypeError, match="whole number"):
            await admin.add_partitions("orders", count)
        with pytest.raises(TypeError, match="whole number"):
            await admin.create_topic("invoices", count)
        assert await admin.list_topics() == {"orders": 1}
