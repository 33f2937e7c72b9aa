"""A short choice of test_security_matrix.py, and what a consumer gets if it loses its right during a long poll."""

import asyncio
import time
from collections.abc import Iterator
from typing import Any

import pytest
from confluent_kafka import Consumer, KafkaError, TopicPartition

from redbroker.engine.log.log import Append
from redbroker.security.acls import AclBinding, Operation, PatternType, PermissionType, ResourceType
from tests.support.certificates import Authority
from tests.support.logins import PASSWORD, login_required
from tests.support.repetitions import in_long
from tests.support.secure_clients import exchange, librdkafka, need_client
from tests.support.secure_servers import Login, SecureServers
from tests.support.secure_workers import secure_workers
from tests.support.servers import Server
from tests.support.tokens import Issuer
from tests.support.worker import a_batch

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def workers(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SecureServers]:
    """Two workers with TLS and logins."""
    authority = Authority(tmp_path_factory.mktemp("certificates"))
    with Server() as storage, Issuer() as issuer, secure_workers(storage.unix_url, authority, issuer) as workers:
        yield workers


@pytest.mark.parametrize(
    ("client", "listener", "mechanism"),
    [
        ("kcat", "mutual", ""),
        ("confluent-kafka", "sasl_ssl", "PLAIN"),
        *in_long(("kafkajs", "sasl_ssl", "SCRAM-SHA-512")),
    ],
)
def test_a_client_logs_in_writes_and_reads(
    workers: SecureServers, client: str, listener: str, mechanism: str, topic: str
) -> None:
    need_client(client)
    assert exchange(client, workers.login(listener, mechanism), topic) == ""


async def test_a_consumer_loses_its_right_during_a_long_poll(valkey: Server) -> None:
    """The worker must reject the waiting request, and not answer it with the next record."""
    read, group = (
        AclBinding(kind, PatternType.LITERAL, "orders", "User:alice", "*", Operation.READ, PermissionType.ALLOW).pack()
        for kind in (ResourceType.TOPIC, ResourceType.GROUP)
    )
    async with login_required(valkey.url) as worker:
        topic = await worker.engine.topics.create("orders", 1, {})
        await worker.engine.security.change(acls={read: "", group: ""})
        login = Login(address=f"127.0.0.1:{worker.port}", mechanism="SCRAM-SHA-256", user="alice", password=PASSWORD)
        settings: dict[str, Any] = {**librdkafka(login), "group.id": "orders", "fetch.wait.max.ms": 20_000}
        consumer = Consumer(settings | {"socket.timeout.ms": 30_000, "auto.offset.reset": "earliest"})
        consumer.assign([TopicPartition("orders", 0, 0)])
        try:
            assert await asyncio.to_thread(consumer.poll, 1) is None
            await worker.engine.security.change(acls={read: None})
            began_s = time.monotonic()
            await worker.engine.log.append(
                [Append.of(topic, 0, memoryview(a_batch(b"secret")))], acks=1, timeout_ms=5_000
            )
            message = await asyncio.to_thread(consumer.poll, 10)
            assert message is not None
            assert message.error() is not None and message.error().code() == KafkaError.TOPIC_AUTHORIZATION_FAILED
            assert time.monotonic() - began_s < 5
        finally:
            await asyncio.to_thread(consumer.close)
