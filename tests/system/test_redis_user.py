"""Workers and apps run with the permissions that `redbroker doctor --redis-acl` prints: `ACL LOG` stays empty."""

import asyncio
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from confluent_kafka import Consumer, Producer

from examples.clients import Consuming, Producing, create_topic
from examples.processes import Process, stop_all
from redbroker.app.app import RedBroker
from tests.support.clusters import Cluster
from tests.support.command import command
from tests.support.repetitions import in_long
from tests.support.servers import Server, wait_until
from tests.support.waiting import until
from tests.support.worker_process import running_workers

pytestmark = pytest.mark.slow


PASSWORD = "a:b/c?d"
ESCAPED = "a%3Ab%2Fc%3Fd"
USERS = {"worker": "redbroker", "app": "redbroker-app"}
OFTEN = {
    "REDBROKER_COMPACTION_CHECK_MS": "50",
    "REDBROKER_COMPACTION_DIRTY_BYTES_MIN": "0",
    "REDBROKER_RETENTION_CHECK_MS": "50",
    "REDBROKER_RETENTION_BYTES_CHECK_MS": "50",
}


@pytest.fixture(params=["cluster", *in_long("Redis 7.0")])
def nodes(request: pytest.FixtureRequest) -> Iterator[list[Server]]:
    """Servers with both users."""
    if request.param == "cluster":
        cluster: Cluster = request.getfixturevalue("cluster")
        servers = cluster.nodes
    else:
        servers = [request.getfixturevalue("redis7")]
    for server in servers:
        for kind in USERS:
            server.command(*command("doctor", "--redis-acl", kind).out.split(), f">{PASSWORD}")
        server.command("ACL", "LOG", "RESET")
    yield servers
    for server in servers:
        server.command("ACL", "DELUSER", *USERS.values())


@pytest.mark.parametrize("nodes", ["cluster"], indirect=True)
def test_a_replica_without_the_user_is_a_risk(nodes: list[Server]) -> None:
    """Redis does not copy users. After a failover to it, no process could log in."""
    replica = next(node for node in nodes if node.command("ROLE")[0] == b"slave")
    replica.command("ACL", "DELUSER", USERS["app"])
    result = command("doctor", "--storage", url(nodes, "app"))
    assert f"risk  {replica.address}: this replica rejects the Redis user" in result.out


def test_a_new_password_needs_no_restart_and_loses_no_record(redis7: Server, tmp_path: Path) -> None:
    """As with a cloud token that ends: Redis closes all connections, and the file follows a moment later."""
    file = tmp_path / "password"
    worker = None

    def set_password(password: str) -> None:
        redis7.command(*command("doctor", "--redis-acl", "worker").out.split(), "resetpass", f">{password}")
        redis7.command("CLIENT", "KILL", "USER", USERS["worker"])

    try:
        set_password("first")
        file.write_text("first\n")
        storage = f"redis://{USERS['worker']}@{redis7.address}"
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("REDBROKER_STORAGE_PASSWORD_FILE", str(file))
            worker = Process("worker", "--storage", storage, "--port", "0")
        create_topic(worker.address, "orders", 1)
        producer = Producing(worker.address, "orders")
        for number in range(6_000):
            if number % 2_000 == 1_000:
                redis7.command("ACL", "LOG", "RESET")
                set_password(f"number {number}")
                wait_until(lambda: redis7.command("ACL", "LOG"), what="Redis rejects the old password")
                file.write_text(f"number {number}")
            producer.send(b"", b"%d" % number, 1_000)
            producer.wait_until_unanswered(200)
        producer.close()
        consumer = Consuming(worker.address, "orders", 1)
        wait_until(lambda: consumer.count >= 6_000, what="all records are read")
        consumer.close()
        assert not producer.errors
        assert consumer.values == {b"": [b"%d" % number for number in range(6_000)]}
        assert any("rejected the password of the user" in line for line in worker.last_lines)
    finally:
        stop_all([worker] if worker else [])
        redis7.command("ACL", "DELUSER", USERS["worker"])


def url(nodes: list[Server], kind: str) -> str:
    return f"redis://{USERS[kind]}:{ESCAPED}@{','.join(node.address for node in nodes)}"


def test_the_printed_permissions_are_enough(nodes: list[Server], monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in OFTEN.items():
        monkeypatch.setenv(name, value)
    with running_workers(url(nodes, "worker")) as workers:
        use_kafka_port(workers[0].address, nodes)
        asyncio.run(use_app(url(nodes, "app")))
        for words in (["topic", "list"], ["topic", "describe", "compacted"], ["group", "list"], ["lag"], ["doctor"]):
            assert command(*words, "--storage", url(nodes, "worker")).code in (0, 3)
        assert command("topic", "delete", "compacted", "--yes", "--storage", url(nodes, "worker")).code == 0
        workers[0].stop()
        time.sleep(0.5)  # the other worker deletes the topic's logs
    assert [entry for node in nodes for entry in node.command("ACL", "LOG")] == []


def test_a_worker_needs_more_permissions_than_an_app(redis7: Server) -> None:
    redis7.command(*command("doctor", "--redis-acl", "app").out.split(), f">{PASSWORD}")
    try:
        with pytest.raises(RuntimeError, match=r"may not use a key .*doctor --redis-acl worker"):
            Process("worker", "--storage", url([redis7], "app"), "--port", "0")
    finally:
        redis7.command("ACL", "DELUSER", USERS["app"])


def use_kafka_port(address: str, nodes: list[Server]) -> None:
    """Produce, consume in a group, compact, and delete old records."""
    create_topic(address, "compacted", 1, {"cleanup.policy": "compact", "min.cleanable.dirty.ratio": "0.01"})
    create_topic(address, "short", 1, {"retention.ms": "1"})
    producer = Producer({"bootstrap.servers": address, "enable.idempotence": True, "linger.ms": 0})
    for number in range(200):
        producer.produce("compacted", b"%d" % number, b"%d" % (number % 5))
        producer.produce("short", b"old", timestamp=1_000)
        producer.poll(0)
        if number % 20 == 0:
            producer.flush(10)
    assert producer.flush(10) == 0
    consumer = Consumer({"bootstrap.servers": address, "group.id": "billing", "auto.offset.reset": "earliest"})
    consumer.subscribe(["compacted"])
    assert consumer.consume(5, timeout=20)
    consumer.commit(asynchronous=False)
    consumer.close()

    def state(topic: str, field: str) -> int:
        for node in nodes:
            if node.command("ROLE")[0] == b"master":
                try:
                    return int(node.command("HGET", f"rb:{{{topic}:0}}:state", field) or 0)
                except Exception:  # another master serves the slot
                    continue
        return 0

    wait_until(lambda: state("compacted", "cleaned") > 100, what="compaction")
    wait_until(lambda: state("short", "start") > 0, what="retention")


async def use_app(storage: str) -> None:
    """Send records, and handle them."""
    app = RedBroker(storage)
    seen = []
    orders = app.topic("orders", key=str, value=int, partitions=2)

    @orders.subscribe(group="app")
    async def handle(number: int) -> None:
        seen.append(number)

    async with app:
        for number in range(10):
            await orders.send(number, key=str(number))
        await until(lambda: len(seen) == 10)
