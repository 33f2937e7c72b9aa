"""Clients that share a connection, and clients with their own."""

from typing import Any

import pytest

from redbroker import Admin, Connection, Consumer, Producer, TopicPartition
from redbroker.base.errors import KafkaError
from redbroker.settings.config import SettingsError
from tests.support.servers import Server
from tests.support.storages import on_masters

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("client", [Producer, Consumer, Admin])
async def test_a_client_closes_only_its_own_connection(client: Any, valkey: Server) -> None:
    async with Connection(valkey.unix_url) as connection:
        async with client(storage=connection):
            pass
        assert await on_masters(connection.engine.storage, "PING")
    with pytest.raises(RuntimeError, match="This connection is not open"):
        await client(storage=connection).__aenter__()
    own = client(storage=valkey.unix_url)
    async with own:
        assert await on_masters(own._connection.engine.storage, "PING")
    with pytest.raises(RuntimeError, match="This connection is not open"):
        _ = own._connection.engine


async def test_a_connection_raises_an_error_outside_of_its_block(valkey: Server) -> None:
    connection = Connection(valkey.unix_url)
    with pytest.raises(RuntimeError, match="use it inside `async with`"):
        _ = connection.engine
    async with connection:
        with pytest.raises(RuntimeError, match="open already"):
            await connection.__aenter__()
    async with connection:
        assert connection.engine


@pytest.mark.parametrize("client", [Producer, Consumer, Admin])
async def test_a_client_with_a_shared_connection_rejects_storage_settings(client: Any, valkey: Server) -> None:
    with pytest.raises(SettingsError, match="key_prefix is a setting of the connection"):
        client(storage=Connection(valkey.unix_url), key_prefix="other")


async def test_the_error_for_a_connection_among_the_topics_names_the_argument(valkey: Server) -> None:
    with pytest.raises(TypeError, match="storage="):
        Consumer("orders", Connection(valkey.unix_url))  # type: ignore[arg-type]


async def test_a_consumer_raises_an_error_if_the_log_of_a_partition_is_lost(valkey: Server) -> None:
    async with Producer(valkey.url) as producer:
        await producer.send("orders", b"1 x tea", partition=0)
    valkey.command("DEL", "rb:{orders:0}:log")
    async with Consumer(storage=valkey.url) as consumer:
        consumer.assign([TopicPartition("orders", 0)])
        await consumer.seek_to_beginning()
        with pytest.raises(KafkaError, match=r"orders:0: Redis has lost the log .* redbroker topic trim orders"):
            await consumer.getmany(timeout_ms=5_000)
