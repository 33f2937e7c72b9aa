"""The principal of a client that has a certificate: real TLS connections to a worker."""

import asyncio
import ssl
from typing import Any

import pytest

from redbroker.broker.server import Server
from redbroker.broker.session import ANONYMOUS
from redbroker.settings.config import SettingsError
from tests.support.certificates import Authority, Certificate
from tests.support.raw import API_VERSIONS, Client, serving_raw, trusting
from tests.support.waiting import until

SHORT = "RULE:CN=([a-z]+),OU=clients,O=RedBroker/$1/U"


@pytest.fixture
def anyio_backend(either_loop: Any) -> Any:
    return either_loop


def settings(authority: Authority, **changes: Any) -> dict[str, Any]:
    """The settings of a worker with TLS that asks for a certificate."""
    usual = {
        "listeners": "public=ssl://127.0.0.1:0,client_auth=requested",
        "tls_cert_file": authority.issue("worker", "127.0.0.1").both,
        "tls_client_ca_file": authority.ca,
    }
    return {**usual, **changes}


async def principal(server: Server, certificate: Certificate | None) -> str | None:
    """Connect. Return the principal that requests have, or None if the worker closes the connection."""
    context = trusting(maximum_version=ssl.TLSVersion.TLSv1_3)
    if certificate:
        context.load_cert_chain(certificate.both)
    reader, writer = await asyncio.open_connection("127.0.0.1", server.port, ssl=context, server_hostname="")
    client = Client(reader, writer)
    try:
        client.send(API_VERSIONS)
        await client.response()
        return next(iter(server.connections)).session.principal
    except asyncio.IncompleteReadError, ConnectionError:
        return None
    finally:
        writer.transport.abort()
        await until(lambda: not server.connections)


@pytest.mark.parametrize(
    ("rules", "alice", "worker"),
    [
        ("DEFAULT", "User:CN=alice,OU=clients,O=RedBroker", "User:CN=worker 7,OU=clients,O=RedBroker"),
        (SHORT, "User:ALICE", None),
        (f"{SHORT}, DEFAULT", "User:ALICE", "User:CN=worker 7,OU=clients,O=RedBroker"),
    ],
)
async def test_the_rules_make_the_principal(authority: Authority, rules: str, alice: str, worker: str | None) -> None:
    async with serving_raw(**settings(authority, tls_principal_mapping_rules=rules)) as server:
        assert await principal(server, authority.issue("alice")) == alice
        assert await principal(server, authority.issue("worker 7")) == worker
        assert await principal(server, None) == ANONYMOUS
        assert server.metrics.connections_closed.get("no_principal", 0) == (worker is None)
        assert server.broker.audit.counts["login_failed"] == (worker is None)


async def test_a_login_replaces_the_certificate(authority: Authority) -> None:
    listeners = "public=sasl_ssl://127.0.0.1:0,client_auth=required"
    async with serving_raw(**settings(authority, listeners=listeners, tls_principal_mapping_rules=SHORT)) as server:
        assert await principal(server, authority.issue("worker 7")) == ANONYMOUS, "until the client has logged in"


async def test_a_wrong_rule_stops_the_start(authority: Authority) -> None:
    with pytest.raises(SettingsError, match="tls_principal_mapping_rules: 'RULE:x' is not a rule"):
        async with serving_raw(**settings(authority, tls_principal_mapping_rules="RULE:x")):
            pass
