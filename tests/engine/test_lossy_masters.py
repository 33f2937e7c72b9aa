"""Processes that write refuse a Redis that is known to lose data, and no other."""

import os
import signal
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import sqlalchemy as sa

from examples.processes import Process
from redbroker import Admin, Consumer, KafkaError, Producer, RedBroker, outbox_tables
from redbroker.engine import assembly
from tests.support.clusters import a_cluster, in_step
from tests.support.command import command, failure, own_process
from tests.support.rewriting_proxy import proxy_to
from tests.support.servers import Server, started, wait_until
from tests.support.service import a_service
from tests.support.waiting import until
from tests.support.warm_python import WARM

pytestmark = pytest.mark.slow

DURABLE = ("--appendonly", "yes")
CACHE = (*DURABLE, "--maxmemory-policy", "allkeys-lru")
NO_FILE = "appendonly is no: .* CONFIG SET appendonly yes .* storage_disposable=true"
EVICTS = "allkeys-lru: .* CONFIG SET maxmemory-policy noeviction .* storage_disposable=true"
JOB_IN_OWN_PROCESS = """
import asyncio, sys, redis
from redbroker import RedBroker

app = RedBroker(sys.argv[1])
orders = app.topic("orders", value=str)

@app.queue("work").function(own_process=True, result=True)
def send_order() -> str:
    orders.blocking.send("tea")
    return "sent"

async def main():
    async with app:
        redis.Redis.from_url(sys.argv[1]).config_set("maxmemory-policy", "allkeys-lru")
        job = await send_order.send()
        print(await job.result())

asyncio.run(main())
"""


@pytest.fixture
def valkey() -> Iterator[Server]:
    """A server of its own. Another test may have made the session's a replica for a while, and Redis remembers that."""
    with Server() as server:
        yield server


@pytest.fixture(autouse=True)
def default_settings(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.delenv("redbroker_storage_disposable")
    yield
    assembly.ACCEPTED_URLS.clear()


async def start_sender(url: str, **settings: Any) -> None:
    """Start a producer as a new process would."""
    assembly.ACCEPTED_URLS.clear()
    async with Producer(url, **settings):
        pass


@pytest.mark.parametrize(("options", "message"), [((), NO_FILE), (CACHE, EVICTS)], ids=["stock", "cache"])
async def test_a_service_is_refused_at_once_and_starts_after_the_fix_of_its_message(
    options: tuple[str, ...], message: str, caplog: pytest.LogCaptureFixture
) -> None:
    with Server(*options) as server:
        app = RedBroker(server.url)
        orders = app.topic("orders", value=str)
        began_s = time.monotonic()
        with pytest.raises(KafkaError, match=message) as refused:
            await app.__aenter__()
        assert time.monotonic() - began_s < 30 and not refused.value.retriable
        await start_sender(server.url, storage_disposable=True)
        async with Admin(server.url), Consumer(storage=server.url), app.test():
            pass
        with pytest.raises(KafkaError, match=message):
            await Producer(server.url).__aenter__()
        fix = refused.value.message.partition("Fix: ")[2].partition(" (")[0]
        server.command(*fix.split())
        async with app:
            await orders.send("tea")
    assert not caplog.messages


def test_a_worker_and_commands_that_write_records_are_refused_but_not_those_that_look(valkey: Server) -> None:
    storage = ("--storage", valkey.url)
    assert command("topic", "create", "orders", *storage).code == 0
    assert "CONFIG SET appendonly yes" in failure(1, "topic", "copy", "orders", "other", *storage)
    assert command("topic", "copy", "orders", "other", "--dry-run", *storage).code == 0
    assert command("consume", "orders", *storage).code == 0
    assert "other" not in command("topic", "list", *storage).out
    for words in (("worker", "--port", "0"), ("produce", "orders")):
        result = own_process(*words, *storage)
        assert result.code == 1 and result.err.count("CONFIG SET appendonly yes") == 1, result


async def test_the_embedded_server_and_the_fixture_need_no_setting(
    tmp_path: Path, redbroker_url: str, caplog: pytest.LogCaptureFixture
) -> None:
    await start_sender(f"embedded:{tmp_path}")
    await start_sender(redbroker_url)
    assert not caplog.messages


async def test_a_managed_service_is_refused_only_for_an_eviction_that_it_shows(
    caplog: pytest.LogCaptureFixture,
) -> None:
    with Server("--rename-command", "CONFIG", "", "--maxmemory-policy", "allkeys-lru") as server:
        with pytest.raises(KafkaError, match="allkeys-lru"):
            await start_sender(server.url)
        sections = [b"server", b"clients", b"replication", b"cluster", b"keyspace"]
        async with proxy_to(server, lambda words: [*words, *sections] if words == [b"INFO"] else None) as proxy:
            await start_sender(proxy.url)
    with Server("--rename-command", "CONFIG", "") as server:
        await start_sender(server.url)
        assert f"{server.address}: appendonly is no" in caplog.text
    with a_service() as service:
        await start_sender(service.url, replicas=0)


async def test_a_server_whose_replica_is_used_up_is_accepted_also_after_its_restart(
    caplog: pytest.LogCaptureFixture,
) -> None:
    with Server() as master, Server() as replica:
        replica.command("REPLICAOF", "127.0.0.1", master.port)
        in_step(master)
        await start_sender(master.url)
        assert f"{master.address}: appendonly is no" in caplog.text
        in_step(master)
        master.kill()
        replica.command("REPLICAOF", "NO", "ONE")
        await start_sender(replica.url, key_prefix="new")

        # An operator lets writes go on without the replica, and Redis forgets the failover.
        replica.commands(("DEL", "rb:{meta}:replicas"), ("CONFIG", "SET", "repl-backlog-ttl", 1))
        wait_until(lambda: replica.info("repl_backlog_active") == "0")
        replica.command("SAVE")
        replica.restart()
        await start_sender(replica.url)
        with pytest.raises(KafkaError, match=NO_FILE):  # nothing is known about this prefix
            await start_sender(replica.url, key_prefix="unused")


async def test_the_setting_replicas_counts_only_while_it_is_set(valkey: Server) -> None:
    await start_sender(valkey.url, replicas=1)
    with pytest.raises(KafkaError, match=NO_FILE):
        await start_sender(valkey.url)


async def test_each_master_of_a_cluster_needs_a_file_or_a_replica_of_its_own() -> None:
    with a_cluster(3, 0) as cluster, started([Server("--cluster-enabled", "yes")]) as [replica]:
        with_file, with_replica, with_neither = cluster.nodes
        with_file.command("CONFIG", "SET", "appendonly", "yes")
        replica.command("CLUSTER", "MEET", "127.0.0.1", with_replica.port)
        master_id = with_replica.command("CLUSTER", "MYID")
        wait_until(lambda: replica.command("CLUSTER", "REPLICATE", master_id))
        in_step(with_replica)
        wait_until(lambda: all(b"slave" in node.command("CLUSTER", "NODES") for node in cluster.nodes))
        with pytest.raises(KafkaError, match=f"{with_neither.address}: {NO_FILE}") as refused:
            await start_sender(cluster.url)
        assert with_file.address not in refused.value.message and with_replica.address not in refused.value.message
        with_neither.command("CONFIG", "SET", "appendonly", "yes")
        await start_sender(cluster.url)


async def test_a_process_that_has_started_goes_on_also_with_a_new_connection() -> None:
    with Server(*DURABLE) as server:
        app = RedBroker(server.url)
        orders = app.topic("orders", value=str)
        async with app:
            server.commands(("CONFIG", "SET", "maxmemory-policy", "allkeys-lru"), ("CLIENT", "KILL", "TYPE", "normal"))
            await orders.send("after a reconnect")
        app._host.forget_parent()
        async with app.sending():
            await orders.send("after a fork")


def test_a_worker_that_its_supervisor_starts_again_is_not_refused() -> None:
    with Server(*DURABLE) as server:
        workers = Process("worker", "--workers", "2", "--port", "0", "--storage", server.url)
        try:
            server.command("CONFIG", "SET", "maxmemory-policy", "allkeys-lru")
            child, _ = Path(f"/proc/{workers.pid}/task/{workers.pid}/children").read_text().split()
            os.kill(int(child), signal.SIGKILL)
            wait_until(lambda: "is ready again" in "".join(workers.last_lines))
        finally:
            assert workers.stop() == 0


async def test_a_web_server_that_has_started_without_redis_waits_for_its_fix(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("redbroker.app.sending.late_start.GRACE_S", 0.1)
    with Server() as server:
        server.kill()
        app = RedBroker(server.url)
        async with app.lifespan(None):
            server.start()
            await until(lambda: "CONFIG SET appendonly yes" in app.health()["waiting"]["reason"])
            assert app.health()["healthy"]
            server.command("CONFIG", "SET", "appendonly", "yes")
            await until(lambda: app.health()["progressing"])


def test_a_job_in_its_own_process_sends_although_redis_has_changed_since_the_start() -> None:
    with Server(*DURABLE) as server:
        done = subprocess.run([*WARM, "-c", JOB_IN_OWN_PROCESS, server.url], capture_output=True, text=True, timeout=50)
    assert done.stdout == "sent\n", done.stderr


async def test_a_web_server_with_an_outbox_starts_and_sends_when_redis_is_fixed(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("redbroker.app.sending.late_start.GRACE_S", 0.1)
    database = sa.create_engine(f"sqlite:///{tmp_path}/shop.db")
    tables = sa.MetaData()
    outbox_tables(tables)
    tables.create_all(database)

    def count_rows() -> int:
        with database.connect() as db:
            return int(db.scalar(sa.text("SELECT count(*) FROM redbroker_outbox")))

    with Server() as server:
        with pytest.raises(KafkaError, match=NO_FILE):  # it has no table in which events could wait
            await RedBroker(server.url).lifespan(None).__aenter__()
        app = RedBroker(server.url)
        orders = app.topic("orders", value=str)
        outbox = app.outbox(database)
        with pytest.raises(KafkaError, match=NO_FILE):  # not in a web server
            await app.__aenter__()
        async with app.lifespan(None):
            with database.begin() as db:
                outbox.add(db, orders, "tea")
            await until(lambda: app.health()["outbox"]["waiting"] == 1)
            health = app.health()
            assert health["healthy"] and "CONFIG SET appendonly yes" in health["waiting"]["reason"]
            assert "CONFIG SET appendonly yes" in caplog.text and count_rows() == 1
            server.command("CONFIG", "SET", "appendonly", "yes")
            await until(lambda: not count_rows() and app.health()["progressing"])
            assert app.counts()[0] == {"orders": 1}
    database.dispose()
