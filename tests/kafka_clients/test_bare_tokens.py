"""Logins with version 0 of SaslHandshake, after which the messages of the mechanism have no Kafka header."""

import asyncio
import logging
import time
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import orjson
import pytest

from redbroker.base.errors import ErrorCode
from redbroker.broker.api import Api, api_versions, metadata, sasl_authenticate, sasl_handshake
from redbroker.broker.audit import Event
from redbroker.broker.server import Server
from tests.support.certificates import Authority
from tests.support.logins import PASSWORD, LoginClient, login_client, login_required, scram_final, set_password
from tests.support.raw import framed
from tests.support.tokens import AUDIENCE, NAME, Issuer
from tests.support.waiting import until

pytestmark = pytest.mark.slow


@pytest.fixture
async def server(valkey: Any) -> AsyncIterator[Server]:
    async with login_required(valkey.url) as server:
        yield server


async def begin(client: LoginClient, mechanism: str) -> None:
    assert (await client.ask(sasl_handshake.API, 0, mechanism=mechanism)).error_code == 0


async def read_token(client: LoginClient) -> bytes:
    async with asyncio.timeout(10):
        size = int.from_bytes(await client.client.reader.readexactly(4), "big")
        return await client.client.reader.readexactly(size)


async def exchange(client: LoginClient, token: bytes) -> bytes:
    client.client.send(framed(token))
    return await read_token(client)


async def plain(client: LoginClient, password: str = PASSWORD, name: str = "alice") -> None:
    await begin(client, "PLAIN")
    assert await exchange(client, f"\0{name}\0{password}".encode()) == b""


async def scram(client: LoginClient, password: str = PASSWORD) -> None:
    await begin(client, "SCRAM-SHA-256")
    first = await exchange(client, b"n,,n=alice,r=abc")
    assert (await exchange(client, scram_final(first, "alice", password))).startswith(b"v=")


async def assert_closed_without_a_response(client: LoginClient) -> None:
    async with asyncio.timeout(10):
        try:
            received = await client.client.reader.read()
        except ConnectionError:
            return
    assert received == b""


@pytest.mark.parametrize("protocol", ["sasl_plaintext", "sasl_ssl"])
async def test_each_mechanism_logs_in(valkey: Any, tmp_path: Path, protocol: str) -> None:
    with Issuer() as issuer:

        async def oauth(client: LoginClient) -> None:
            await begin(client, "OAUTHBEARER")
            assert await exchange(client, f"n,,\1auth=Bearer {issuer.token(user='alice')}\1\1".encode()) == b""

        settings: dict[str, Any] = {"oauth_jwks_url": issuer.jwks_url, "oauth_issuer": NAME, "oauth_audience": AUDIENCE}
        if protocol == "sasl_ssl":
            settings["tls_cert_file"] = Authority(tmp_path).issue("worker").both
        async with login_required(valkey.url, listeners=(f"main={protocol}://127.0.0.1:0",), **settings) as server:
            for log_in in (plain, scram, oauth):
                async with login_client(server) as client:
                    await log_in(client)
                    assert (await client.ask(metadata.API, topics=[])).brokers
                    assert [connection.session.principal for connection in server.connections] == ["User:alice"]
                await until(lambda: not server.connections)


async def test_a_token_may_be_shorter_than_any_request(server: Server) -> None:
    await set_password(server.engine, "b", "c")
    async with login_client(server) as client:
        await plain(client, password="c", name="b")
        assert (await client.ask(metadata.API, topics=[])).brokers


async def test_a_short_frame_that_is_no_token_is_malformed(server: Server) -> None:
    async with login_client(server) as client:
        client.client.send(framed(b"abc"))
        await assert_closed_without_a_response(client)
    assert server.metrics.connections_closed == {"malformed": 1}


@pytest.mark.parametrize("log_in", [plain, scram])
async def test_a_wrong_password_is_audited_and_closes_the_connection(
    server: Server, log_in: Any, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.DEBUG)
    async with login_client(server) as client:
        began_s = time.monotonic()
        with pytest.raises(asyncio.IncompleteReadError) as closed:
            await log_in(client, "wrong-canary")
        assert time.monotonic() - began_s >= 0.25, "the delay of a failure, and then that of the close"
    assert closed.value.partial == b""
    [line] = [orjson.loads(record.getMessage()) for record in caplog.records if record.name == "redbroker.audit"]
    assert (line["event"], line["user"]) == ("login_failed", "alice")
    assert "wrong-canary" not in caplog.text


@pytest.mark.parametrize("api", [metadata.API, api_versions.API, sasl_handshake.API, sasl_authenticate.API])
async def test_a_request_in_the_place_of_a_token_is_a_failed_login(server: Server, api: Api) -> None:
    async with login_client(server) as client:
        await begin(client, "SCRAM-SHA-256")
        await exchange(client, b"n,,n=alice,r=abc")
        client.send(api, 1)
        await assert_closed_without_a_response(client)
    assert server.broker.audit.counts[Event.LOGIN_FAILED] == 1


@pytest.mark.parametrize("password", [PASSWORD, "wrong"])
async def test_a_request_behind_a_token_waits_for_the_login(server: Server, password: str) -> None:
    async with login_client(server) as client:
        client.send(sasl_handshake.API, 0, mechanism="PLAIN")
        client.client.send(framed(f"\0alice\0{password}".encode()))
        client.send(metadata.API, 12, topics=[])
        assert (await client.response(sasl_handshake.API, 0)).error_code == 0
        if password == PASSWORD:
            assert await read_token(client) == b""
            assert (await client.response(metadata.API, 12)).brokers
        else:
            await assert_closed_without_a_response(client)
    await until(lambda: not server.budget.held_bytes)


async def test_a_large_token_is_rejected_by_its_size(server: Server) -> None:
    async with login_client(server) as client:
        await begin(client, "PLAIN")
        client.client.send((600_000).to_bytes(4, "big"))
        await assert_closed_without_a_response(client)
    assert server.metrics.connections_closed == {"malformed": 1}


async def test_a_client_that_sends_no_token_is_disconnected(valkey: Any) -> None:
    async with login_required(valkey.url, login_timeout_ms=1_000) as server, login_client(server) as client:
        await begin(client, "PLAIN")
        await assert_closed_without_a_response(client)


async def test_a_session_ends_and_cannot_be_renewed_with_bare_tokens(valkey: Any) -> None:
    async with login_required(valkey.url, connections_max_reauth_ms=1_000) as server, login_client(server) as client:
        await plain(client)
        await asyncio.sleep(1.1)
        assert (await client.ask(sasl_handshake.API, 0, mechanism="PLAIN")).error_code == ErrorCode.ILLEGAL_SASL_STATE
        client.send(metadata.API, 12, topics=[])
        await assert_closed_without_a_response(client)
