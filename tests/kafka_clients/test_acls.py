"""Users with few permissions: what real clients can do, and how they report what they cannot."""

import asyncio
import os
import subprocess
import sys
from collections.abc import AsyncIterator, Callable
from functools import partial
from typing import Any

import pytest
from aiokafka import AIOKafkaConsumer
from aiokafka.errors import GroupAuthorizationFailedError, TopicAuthorizationFailedError
from confluent_kafka import Consumer, KafkaError, KafkaException, Producer
from confluent_kafka.admin import (
    AclBinding,
    AclBindingFilter,
    AclOperation,
    AclPermissionType,
    AdminClient,
    NewTopic,
    ResourcePatternType,
    ResourceType,
    ScramCredentialInfo,
    ScramMechanism,
    UserScramCredentialUpsertion,
)

from redbroker.broker.server import Server as Worker
from tests.support.logins import PASSWORD, login_required, set_password
from tests.support.secure_clients import librdkafka
from tests.support.secure_servers import Login
from tests.support.servers import Server
from tests.support.waiting import until

pytestmark = pytest.mark.slow


ANY_ACL = AclBindingFilter(
    ResourceType.ANY, None, ResourcePatternType.ANY, None, None, AclOperation.ANY, AclPermissionType.ANY
)


@pytest.fixture
async def worker(valkey: Server) -> AsyncIterator[Worker]:
    """A worker with the super user alice, and bob, who has no permissions."""
    async with login_required(valkey.url, super_users=("User:alice",), num_partitions=1) as worker:
        await set_password(worker.engine, "bob", PASSWORD)
        yield worker


def as_user(worker: Worker, user: str, **config: Any) -> dict[str, Any]:
    """Return the settings of a librdkafka client."""
    login = Login(address=f"127.0.0.1:{worker.port}", mechanism="SCRAM-SHA-256", user=user, password=PASSWORD)
    return librdkafka(login) | {name.replace("_", "."): value for name, value in config.items()}


async def in_thread[T](work: Callable[[], T]) -> T:
    """Run a blocking client. The worker runs in the event loop of the test."""
    return await asyncio.wait_for(asyncio.to_thread(work), 30)


async def allow(
    worker: Worker,
    name: str,
    *operations: AclOperation,
    kind: ResourceType = ResourceType.TOPIC,
    admin: str = "alice",
) -> None:
    """Allow bob something, as an administrator does it."""
    client = AdminClient(as_user(worker, admin))
    acls = [
        AclBinding(kind, name, ResourcePatternType.LITERAL, "User:bob", "*", each, AclPermissionType.ALLOW)
        for each in operations
    ]
    for future in client.create_acls(acls).values():
        await in_thread(lambda future=future: future.result(10))  # type: ignore[misc]


def produce(worker: Worker, topic: str, **config: Any) -> KafkaError | None:
    """Send a record as bob, and return its error."""
    results: list[KafkaError | None] = []
    producer = Producer(as_user(worker, "bob", message_timeout_ms=8_000, **config))
    producer.produce(topic, b"v", on_delivery=lambda error, _: results.append(error))
    producer.flush(10)
    return results[0]


async def test_an_administrator_creates_describes_and_deletes_acls(worker: Worker) -> None:
    await allow(worker, "orders", AclOperation.READ, AclOperation.WRITE)
    admin = AdminClient(as_user(worker, "alice"))
    described = await in_thread(lambda: admin.describe_acls(ANY_ACL).result(10))
    assert {(acl.name, acl.principal, acl.operation) for acl in described} == {
        ("orders", "User:bob", AclOperation.READ),
        ("orders", "User:bob", AclOperation.WRITE),
    }
    deleted = await in_thread(lambda: admin.delete_acls([ANY_ACL])[ANY_ACL].result(10))
    assert len(deleted) == 2
    assert not worker.engine.security.acls
    with pytest.raises(KafkaException, match="CLUSTER_AUTHORIZATION_FAILED"):
        await allow(worker, "orders", AclOperation.READ, admin="bob")


async def test_without_acls_data_can_be_open_but_not_the_cluster(valkey: Server) -> None:
    """With `allow_everyone_if_no_acl_found`, a user could give himself all permissions, and take over other users."""
    async with login_required(valkey.url, allow_everyone_if_no_acl_found=True, num_partitions=1) as worker:
        await set_password(worker.engine, "bob", PASSWORD)
        admin = AdminClient(as_user(worker, "bob"))
        before = dict(worker.engine.security.users)
        with pytest.raises(KafkaException, match="CLUSTER_AUTHORIZATION_FAILED"):
            await allow(worker, "*", AclOperation.ALL, admin="bob")
        stolen = UserScramCredentialUpsertion(
            "alice", ScramCredentialInfo(ScramMechanism.SCRAM_SHA_256, 4_096), b"another password"
        )
        changed = admin.alter_user_scram_credentials([stolen])["alice"]
        with pytest.raises(KafkaException, match="CLUSTER_AUTHORIZATION_FAILED"):
            await in_thread(lambda: changed.result(10))
        assert (worker.engine.security.users, dict(worker.engine.security.acls)) == (before, {})

        # What ordinary clients do: create topics, also by using them, write with and without transactions, and read.
        created = admin.create_topics([NewTopic("orders", 1)])["orders"]
        await in_thread(lambda: created.result(10))
        assert await in_thread(lambda: produce(worker, "new", enable_idempotence=True)) is None
        await in_thread(lambda: transaction(worker))
        described = await in_thread(lambda: admin.describe_cluster().result(10))
        assert len(described.nodes) == 1
        consumer = Consumer(as_user(worker, "bob", group_id="billing", auto_offset_reset="earliest"))
        consumer.subscribe(["orders"])
        try:
            record = await in_thread(lambda: consumer.poll(20))
            assert record is not None and record.value() == b"tea", record and record.error()
            await in_thread(lambda: consumer.commit(asynchronous=False))
        finally:
            await in_thread(consumer.close)


def transaction(worker: Worker) -> None:
    """Write a record in a transaction, as bob."""
    producer = Producer(as_user(worker, "bob", transactional_id="billing-1"))
    producer.init_transactions(10)
    producer.begin_transaction()
    producer.produce("orders", b"tea")
    producer.commit_transaction(10)


@pytest.mark.parametrize("idempotent", [False, True])
async def test_a_producer_needs_only_the_right_to_write(worker: Worker, idempotent: bool) -> None:
    await worker.engine.topics.create("orders", 1, {})
    rejected = await in_thread(lambda: produce(worker, "orders", enable_idempotence=idempotent))
    assert rejected is not None
    assert rejected.code() in (KafkaError.TOPIC_AUTHORIZATION_FAILED, KafkaError.CLUSTER_AUTHORIZATION_FAILED)
    await allow(worker, "orders", AclOperation.WRITE)
    assert await in_thread(lambda: produce(worker, "orders", enable_idempotence=idempotent)) is None


async def test_a_consumer_reports_which_right_is_missing(worker: Worker) -> None:
    await worker.engine.topics.create("orders", 1, {})
    options = {
        "bootstrap_servers": f"127.0.0.1:{worker.port}",
        "security_protocol": "SASL_PLAINTEXT",
        "sasl_mechanism": "SCRAM-SHA-256",
        "sasl_plain_username": "bob",
        "sasl_plain_password": PASSWORD,
        "auto_offset_reset": "earliest",
        "group_id": "billing",
    }

    async def read() -> Any:
        async with AIOKafkaConsumer("orders", **options) as consumer:
            return await asyncio.wait_for(consumer.getone(), 10)

    with pytest.raises(TopicAuthorizationFailedError):
        await read()
    await allow(worker, "orders", AclOperation.READ, AclOperation.WRITE)
    with pytest.raises(GroupAuthorizationFailedError):
        await read()
    await allow(worker, "billing", AclOperation.READ, kind=ResourceType.GROUP)
    assert await in_thread(lambda: produce(worker, "orders")) is None
    assert (await read()).value == b"v"


async def test_a_pattern_skips_topics_that_the_user_may_not_see(worker: Worker) -> None:
    for name in ("orders", "secrets"):
        await worker.engine.topics.create(name, 1, {})
    await allow(worker, "orders", AclOperation.READ)
    await allow(worker, "billing", AclOperation.READ, kind=ResourceType.GROUP)

    def assigned() -> set[str]:
        consumer = Consumer(as_user(worker, "bob", group_id="billing", group_protocol="consumer"))
        consumer.subscribe(["^.*"])
        try:
            for _ in range(100):
                message = consumer.poll(0.1)
                assert message is None or message.error() is None, message.error()
                if partitions := consumer.assignment():
                    return {each.topic for each in partitions}
            return set()
        finally:
            consumer.close()

    assert await in_thread(assigned) == {"orders"}


async def test_the_permissions_of_a_service_with_transactions(worker: Worker, valkey: Server) -> None:
    """Those that docs/guides/security.md lists are enough, and the one for the transactional id is needed."""
    await worker.engine.topics.create("orders", 1)
    await worker.engine.topics.create("invoices", 1)

    def run() -> str | None:
        """Read a record, write one, and commit both. Returns the name of the error."""
        producer = Producer(as_user(worker, "bob", transactional_id="billing-1"))
        consumer = Consumer(as_user(worker, "bob", group_id="billing", auto_offset_reset="earliest"))
        consumer.subscribe(["orders"])
        try:
            producer.init_transactions(10)
            producer.begin_transaction()
            while not (record := consumer.poll(10)):
                pass
            if error := record.error():
                return str(error.name())
            producer.produce("invoices", record.value())
            offsets = consumer.position(consumer.assignment())
            producer.send_offsets_to_transaction(offsets, consumer.consumer_group_metadata(), 10)
            producer.commit_transaction(10)
        except KafkaException as error:
            return str(error.args[0].name())
        finally:
            consumer.close()
        return None

    alice = Producer(as_user(worker, "alice"))
    alice.produce("orders", b"tea")
    assert await in_thread(lambda: alice.flush(10)) == 0
    for words, error in (
        ("--consumer --topic orders --group billing", "TRANSACTIONAL_ID_AUTHORIZATION_FAILED"),
        ("--producer --topic invoices --transactional-id billing-*", None),
    ):
        known = len(worker.engine.security.acls)
        line = [sys.executable, "-m", "redbroker", "acl", "add", "bob", *words.split(), "--storage", valkey.url]
        environment = {**os.environ, "REDBROKER_KEY_PREFIX": worker.engine.settings.key_prefix}
        await in_thread(partial(subprocess.run, line, check=True, capture_output=True, env=environment))
        await until(lambda known=known: len(worker.engine.security.acls) > known)
        assert await in_thread(run) == error
