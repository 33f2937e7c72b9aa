"""Real clients log in: with the right password, with a wrong one, and as an unknown user."""

import asyncio
import itertools
import time
from collections.abc import AsyncIterator
from typing import Any

import confluent_kafka
import pytest
from confluent_kafka.admin import AdminClient, ScramCredentialInfo, UserScramCredentialDeletion
from confluent_kafka.admin import ScramMechanism as Scram
from confluent_kafka.admin import UserScramCredentialUpsertion as Upsertion

from redbroker.broker.audit import Event
from redbroker.broker.server import Server
from redbroker.security.scram import ITERATIONS_NEW
from tests.support.logins import PASSWORD, login_required, set_password
from tests.support.repetitions import in_long
from tests.support.secure_clients import exchange, librdkafka, need_client
from tests.support.secure_servers import Login

pytestmark = pytest.mark.slow


@pytest.fixture
async def server(valkey: Any) -> AsyncIterator[Server]:
    """A worker that knows the users alice, who may do everything, and carol, whose password is older."""
    async with login_required(valkey.url, super_users="alice") as server:
        await set_password(server.engine, "alice", PASSWORD, iterations=ITERATIONS_NEW)
        await set_password(server.engine, "carol", PASSWORD)
        yield server


def login(server: Server, mechanism: str, user: str = "alice", password: str = PASSWORD) -> Login:
    return Login(address=f"127.0.0.1:{server.port}", mechanism=mechanism, user=user, password=password)


ALL_PAIRS = itertools.product(
    ["confluent-kafka", "kafka-python", "aiokafka", "kcat"], ["PLAIN", "SCRAM-SHA-256", "SCRAM-SHA-512"]
)
QUICK_PAIRS = [("confluent-kafka", "SCRAM-SHA-256"), ("kafka-python", "SCRAM-SHA-512"), ("aiokafka", "PLAIN")]
OTHER_PAIRS = [pair for pair in ALL_PAIRS if pair not in QUICK_PAIRS]


@pytest.mark.parametrize(("client", "mechanism"), [*QUICK_PAIRS, *in_long(*OTHER_PAIRS)])
async def test_a_client_logs_in(server: Server, client: str, mechanism: str) -> None:
    need_client(client)
    assert await asyncio.to_thread(exchange, client, login(server, mechanism), "orders") == ""
    assert server.broker.audit.counts[Event.LOGIN_FAILED] == 0


@pytest.mark.parametrize("mechanism", ["PLAIN", "SCRAM-SHA-256"])
@pytest.mark.parametrize(("user", "password"), [("alice", "wrong"), ("bob", PASSWORD)])
async def test_a_wrong_password_and_an_unknown_user_are_rejected(
    server: Server, mechanism: str, user: str, password: str
) -> None:
    wrong = login(server, mechanism, user, password)
    assert "The login failed" in await asyncio.to_thread(exchange, "confluent-kafka", wrong, "orders")
    assert server.broker.audit.counts[Event.LOGIN_FAILED]


async def test_an_admin_client_manages_users(server: Server) -> None:
    def manage() -> None:
        admin = AdminClient(librdkafka(login(server, "SCRAM-SHA-512")))
        new = Upsertion("dora", ScramCredentialInfo(Scram.SCRAM_SHA_256, 8_192), b"dora's", b"salt")
        admin.alter_user_scram_credentials([new])["dora"].result(10)
        found = admin.describe_user_scram_credentials(["dora"])["dora"].result(10)
        assert [each.iterations for each in found.scram_credential_infos] == [8_192]
        assert set(admin.describe_user_scram_credentials().result(10)) == {"alice", "carol", "dora"}
        carol = AdminClient(librdkafka(login(server, "SCRAM-SHA-256", "carol")))
        with pytest.raises(confluent_kafka.KafkaException, match="CLUSTER_AUTHORIZATION_FAILED"):
            carol.alter_user_scram_credentials([new])["dora"].result(10)
        dora = AdminClient(librdkafka(login(server, "SCRAM-SHA-256", "dora", "dora's")))
        assert dora.list_topics(timeout=10).brokers
        admin.alter_user_scram_credentials([UserScramCredentialDeletion("dora", Scram.SCRAM_SHA_256)])["dora"].result(
            10
        )
        with pytest.raises(confluent_kafka.KafkaException):
            dora.list_topics(timeout=0.5)

    await asyncio.to_thread(manage)


@pytest.mark.long
async def test_clients_renew_their_logins_under_load(valkey: Any) -> None:
    """They log in again every two seconds, on the same connections, and no record is lost or repeated."""

    def use(server: Server) -> None:
        errors: list[Any] = []
        settings: dict[str, Any] = {**librdkafka(login(server, "SCRAM-SHA-256")), "error_cb": errors.append}
        producer = confluent_kafka.Producer(settings)
        consumer = confluent_kafka.Consumer(settings | {"group.id": "readers"})
        consumer.assign([confluent_kafka.TopicPartition("orders", 0, 0)])
        sent = 0
        received = []
        end_s = time.monotonic() + 4.5
        while time.monotonic() < end_s or len(received) < sent:
            if time.monotonic() < end_s:
                producer.produce("orders", b"%d" % sent, partition=0)
                sent += 1
            producer.poll(0.001)
            received += [int(message.value()) for message in consumer.consume(1_000, 0.001)]
            assert time.monotonic() < end_s + 20
        consumer.close()
        assert received == list(range(sent))
        assert not errors

    async with login_required(valkey.url, super_users="alice", connections_max_reauth_ms=2_000) as server:
        await server.engine.topics.create("orders", 1, {})
        await asyncio.to_thread(use, server)
        logins = sum(server.metrics.get_request_stats("SaslHandshake").by_error.values())
        assert logins >= server.metrics.connections_accepted + 4
        assert "session_expired" not in server.metrics.connections_closed
