"""Clients that share a connection, and clients with their own."""

from pathlib import Path
from typing import Any

import pytest

from redbroker import Admin, Connection, Consumer, Producer, RedBroker, TopicPartition
from redbroker.app.wiring.engine import open_in_memory
from redbroker.base.errors import KafkaError
from redbroker.engine import Engine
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


async def test_if_redis_may_evict_keys_clients_warn_or_with_strict_fail(
    caplog: pytest.LogCaptureFixture,
) -> None:
    with Server("--maxmemory", "100mb", "--maxmemory-policy", "allkeys-lru") as cache:
        async with Producer(cache.url) as producer:
            await producer.send("orders", b"1 x tea", partition=0)
        [warning] = [each.getMessage() for each in caplog.records if "allkeys-lru" in each.getMessage()]
        assert "Redis may delete whole partitions" in warning and "noeviction" in warning
        with pytest.raises(KafkaError, match="strict is set"):
            async with Producer(cache.url, strict=True):
                pass


async def test_clients_warn_once_of_each_server_that_loses_records_in_a_restart(
    caplog: pytest.LogCaptureFixture, tmp_path: Path
) -> None:
    def warnings() -> list[str]:
        return [each.getMessage() for each in caplog.records if "appendonly" in each.getMessage()]

    with Server() as server, Server("--appendonly", "yes") as safe:
        for url in (server.url, safe.url, f"embedded:{tmp_path}", server.url):
            async with Producer(url):
                pass
        async with RedBroker(server.url).test():
            pass
        [warning] = warnings()
        assert warning == (
            f"{server.address}: appendonly is no: a restart loses every record since the last snapshot."
            " Fix: CONFIG SET appendonly yes (then CONFIG REWRITE to keep it)"
        )
        with Server() as other:
            async with RedBroker(other.url):
                pass
            assert [each.partition(": ")[0] for each in warnings()] == [server.address, other.address]


async def test_a_consumer_raises_an_error_if_the_log_of_a_partition_is_lost(valkey: Server) -> None:
    async with Producer(valkey.url) as producer:
        await producer.send("orders", b"1 x tea", partition=0)
    valkey.command("DEL", "rb:{orders:0}:log")
    async with Consumer(storage=valkey.url) as consumer:
        consumer.assign([TopicPartition("orders", 0)])
        await consumer.seek_to_beginning()
        with pytest.raises(KafkaError, match=r"orders:0: Redis has lost the log .* redbroker topic trim orders"):
            await consumer.getmany(timeout_ms=5_000)


@pytest.mark.parametrize("given", ["nothing", "argument", "variable"])
async def test_a_process_says_that_it_has_no_address(
    given: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path))
    monkeypatch.delenv("REDBROKER_STORAGE_URL", raising=False)
    if given == "variable":
        monkeypatch.setenv("REDBROKER_STORAGE_URL", "embedded:")
    monkeypatch.setattr(Engine, "open", lambda settings, extensions, reads: open_in_memory(settings, lambda: 0))
    app = RedBroker("embedded:" if given == "argument" else None)
    async with app.test():
        assert not caplog.messages
    for _ in range(2):
        async with app.sending():
            pass
    said = [each for each in caplog.messages if f"embedded:{tmp_path}" in each and "REDBROKER_STORAGE_URL" in each]
    assert len(said) == (given == "nothing")
