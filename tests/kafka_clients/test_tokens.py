"""Real clients log in with tokens of an identity provider, and get new ones in time."""

import asyncio
import time
from collections.abc import Iterator
from functools import partial
from typing import Any

import confluent_kafka
import pytest
from cryptography.hazmat.primitives.asymmetric.rsa import generate_private_key

from redbroker.broker.api import sasl_authenticate
from redbroker.broker.server import Server
from tests.support.logins import login_client, login_required
from tests.support.secure_clients import exchange
from tests.support.secure_servers import Login
from tests.support.tokens import AUDIENCE, NAME, Issuer
from tests.support.waiting import at_best_within

pytestmark = pytest.mark.slow


LOAD_S = 4.5


@pytest.fixture(scope="module")
def issuer() -> Iterator[Issuer]:
    with Issuer() as running:
        yield running


def settings(issuer: Issuer) -> dict[str, Any]:
    """A worker that accepts tokens of two seconds for four seconds."""
    keys = {"oauth_jwks_url": issuer.jwks_url, "oauth_issuer": NAME, "oauth_audience": AUDIENCE}
    return {**keys, "oauth_clock_skew_ms": 2_000, "super_users": "alice"}


def login(server: Server, issuer: Issuer, **token: Any) -> Login:
    """A login with these tokens."""
    return Login(address=f"127.0.0.1:{server.port}", mechanism="OAUTHBEARER", token_url=issuer.token_url(**token))


def with_oidc(login: Login, seconds: float) -> str:
    """Let librdkafka get the tokens itself. Return an empty string, or the first error."""
    errors: list[str] = []
    client = confluent_kafka.Producer(
        {
            "bootstrap.servers": login.address,
            "security.protocol": "sasl_plaintext",
            "sasl.mechanism": "OAUTHBEARER",
            "sasl.oauthbearer.method": "oidc",
            "sasl.oauthbearer.client.id": "id",
            "sasl.oauthbearer.client.secret": "secret",
            "sasl.oauthbearer.token.endpoint.url": login.token_url,
            "error_cb": lambda error: errors.append(error.str()),
            "log_level": 0,
        }
    )
    end_s = time.monotonic() + seconds
    while not errors and time.monotonic() < end_s:
        client.produce("oidc", b"value", on_delivery=lambda error, _: error and errors.append(error.str()))
        client.poll(0.005)
    if errors:
        client.purge()
    client.flush(5)
    return errors[0] if errors else ""


@pytest.mark.long
async def test_clients_renew_their_tokens_under_load(valkey: Any, issuer: Issuer) -> None:
    """librdkafka and kafka-python log in again on the same connection. aiokafka connects again. No record is lost."""
    async with login_required(valkey.url, **settings(issuer)) as server:
        token = login(server, issuer, lifetime_s=2)
        assert await asyncio.gather(
            asyncio.to_thread(with_oidc, token, LOAD_S),
            asyncio.to_thread(exchange, "kafka-python", token, "kafka-python", LOAD_S),
            asyncio.to_thread(exchange, "aiokafka", token, "aiokafka", LOAD_S),
        ) == ["", "", ""]
        logins = sum(server.metrics.get_request_stats("SaslHandshake").by_error.values())
        assert logins >= server.metrics.connections_accepted + 3
        assert server.metrics.connections_closed["session_expired"] >= 2
        assert server.broker.audit.counts["login_failed"] == 0


async def test_a_session_ends_with_its_token(valkey: Any, issuer: Issuer) -> None:
    async with login_required(valkey.url, **settings(issuer)) as server, login_client(server) as client:
        await client.begin("OAUTHBEARER")
        message = f"n,,\x01auth=Bearer {issuer.token(lifetime_s=600)}\x01\x01"
        response = await client.ask(sasl_authenticate.API, auth_bytes=message.encode())
        assert response.error_code == 0
        assert 500_000 < response.session_lifetime_ms <= 602_000


async def test_clients_report_that_a_token_is_rejected(valkey: Any, issuer: Issuer) -> None:
    async with login_required(valkey.url, **settings(issuer)) as server:

        async def rejection(token: dict[str, Any]) -> float:
            wrong = login(server, issuer, **token)
            began_s = time.monotonic()
            assert "The login failed" in await asyncio.to_thread(exchange, "aiokafka", wrong, "orders")
            return time.monotonic() - began_s

        for token in ({"aud": "other"}, {"lifetime_s": -3}):
            await at_best_within(1, partial(rejection, token))
        assert "The login failed" in await asyncio.to_thread(with_oidc, login(server, issuer, aud="other"), 5)


async def test_a_new_key_of_the_issuer_is_used_at_once(valkey: Any) -> None:
    with Issuer("first") as changing:
        async with login_required(valkey.url, **settings(changing)) as server:
            assert await asyncio.to_thread(exchange, "aiokafka", login(server, changing), "orders") == ""
            changing.key_id, changing.key = "second", generate_private_key(65537, 2048)
            assert await asyncio.to_thread(exchange, "aiokafka", login(server, changing), "others") == ""
