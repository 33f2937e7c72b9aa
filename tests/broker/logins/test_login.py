"""Logins of raw clients: states, limits, failures, the end of a session."""

import asyncio
import contextlib
import itertools
import logging
import time
from asyncio import IncompleteReadError
from collections.abc import AsyncIterator
from types import SimpleNamespace
from typing import Any

import orjson
import pytest

from redbroker.app.wiring.engine import open_engine
from redbroker.base.errors import ErrorCode
from redbroker.broker.api import APIS, Api, api_versions, fetch, metadata, produce, sasl_authenticate
from redbroker.broker.logins.login import FAILED
from redbroker.broker.logins.sasl import jwks
from redbroker.broker.server import Server
from redbroker.security.scram import Mechanism, ScramCredential, derive
from tests.support.logins import PASSWORD, LoginClient, login_client, login_required, scram_final, set_password
from tests.support.raw import framed
from tests.support.tokens import AUDIENCE, NAME, Issuer
from tests.support.waiting import at_best_within, until
from tests.support.worker import a_batch

pytestmark = pytest.mark.slow


WantedTopic, Wanted = (fetch.API.request.struct(name) for name in ("topics", "topics.partitions"))
Data, Part = (produce.API.request.struct(name) for name in ("topic_data", "topic_data.partition_data"))
ALL = ["SCRAM-SHA-256", "SCRAM-SHA-512", "PLAIN"]


@pytest.fixture
async def server(valkey: Any) -> AsyncIterator[Server]:
    """A worker that requires a login."""
    async with login_required(valkey.url) as server:
        yield server


@pytest.fixture
async def client(server: Server) -> AsyncIterator[LoginClient]:
    """A connection to it."""
    async with login_client(server) as client:
        yield client


async def principal(client: LoginClient, server: Server) -> str:
    """The principal that the worker uses for the only connection, which must be open."""
    assert (await client.ask(metadata.API, topics=[])).brokers
    [connection] = server.connections
    return connection.session.principal


async def test_logins_give_the_connection_a_principal(server: Server) -> None:
    for log_in in (LoginClient.plain, LoginClient.scram):
        async with login_client(server) as client:
            assert (await client.ask(api_versions.API, client_software_name="a", client_software_version="1")).api_keys
            assert (await log_in(client)).error_code == 0
            assert await principal(client, server) == "User:alice"


async def test_all_other_apis_require_a_login(server: Server) -> None:
    async def attempt(api: Api) -> None:
        async with login_client(server) as client:
            client.send(api, api.high)
            with pytest.raises((IncompleteReadError, ConnectionError)):
                await client.client.response()

    others = ("SaslHandshake", "SaslAuthenticate", "ApiVersions")
    await asyncio.gather(*(attempt(api) for api in APIS.values() if api.name not in others))


async def test_a_large_frame_is_rejected_before_the_login(server: Server, client: LoginClient) -> None:
    client.client.send((600_000).to_bytes(4, "big") + bytes(8))
    assert await client.client.closed()


@pytest.mark.parametrize("log_in", [LoginClient.plain, LoginClient.scram])
async def test_all_failures_look_alike(server: Server, log_in: Any) -> None:
    """Each attempt is a new one, because a worker remembers a wrong password, and does not check it again."""
    numbers = itertools.count()

    async def fail(name: str, password: str) -> float:
        async with login_client(server) as client:
            began_s = time.monotonic()
            response = await log_in(client, name, password)
            took_s = time.monotonic() - began_s
            assert (response.error_code, response.error_message) == (ErrorCode.SASL_AUTHENTICATION_FAILED, FAILED)
            assert await client.client.closed()
        assert took_s >= 0.1
        return took_s

    await at_best_within(0.2, lambda: fail("alice", f"wrong {next(numbers)}"))
    await at_best_within(0.2, lambda: fail(f"bob{next(numbers)}", PASSWORD))


async def test_a_password_of_an_unknown_user_costs_the_same_work(
    server: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise, many logins at once show which users exist."""
    costs = []

    def matches(mechanism: Mechanism, credential: ScramCredential, password: str) -> bool:
        costs.append((mechanism, credential.iterations))
        return False

    monkeypatch.setattr("redbroker.broker.logins.sasl.plain.password_matches", matches)
    strong = derive(Mechanism.SCRAM_SHA_512, PASSWORD, 8_192)
    await server.engine.security.change(users={"1:alice": None, "2:alice": strong.pack()})
    for name in ("alice", "unknown"):
        async with login_client(server) as client:
            assert (await client.plain(name)).error_code == ErrorCode.SASL_AUTHENTICATION_FAILED
    assert costs == [(Mechanism.SCRAM_SHA_512, 8_192)] * 2


async def test_clients_that_disconnect_do_not_wait_for_their_login(
    server: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise, they could delay the logins of others for hours."""
    checked: list[str] = []

    def matches(mechanism: Mechanism, credential: ScramCredential, password: str) -> bool:
        checked.append(password)
        time.sleep(0.1)
        return password == PASSWORD

    monkeypatch.setattr("redbroker.broker.logins.sasl.plain.password_matches", matches)
    for _ in range(30):
        async with login_client(server) as client:
            await client.begin("PLAIN")
            client.send(sasl_authenticate.API, 2, auth_bytes=b"\0alice\0wrong")
            await asyncio.sleep(0.01)
    async with login_client(server) as client:
        checked.clear()
        assert (await client.plain()).error_code == 0
        assert checked.index(PASSWORD) < 9


async def test_the_connection_ends_after_the_client_has_read_why(client: LoginClient) -> None:
    assert (await client.plain(password="wrong")).error_message == FAILED
    assert not await client.client.closed(0.05)
    assert await client.client.closed()


async def test_requests_behind_a_login_wait_for_its_end(server: Server) -> None:
    for password, answered in ((PASSWORD, True), ("wrong", False)):
        async with login_client(server) as client:
            await client.begin("PLAIN")
            client.send(sasl_authenticate.API, 2, auth_bytes=f"\0alice\0{password}".encode())
            client.send(metadata.API, 12, topics=[])
            assert ((await client.response(sasl_authenticate.API, 2)).error_code == 0) is answered
            if answered:
                assert (await client.response(metadata.API, 12)).brokers
            assert await client.client.closed(0.05 if answered else 1) is not answered


async def test_mechanisms(server: Server, client: LoginClient) -> None:
    response = await client.begin("GSSAPI")
    assert (response.error_code, response.mechanisms) == (ErrorCode.UNSUPPORTED_SASL_MECHANISM, ALL)
    assert await client.client.closed()


async def test_without_tls_only_scram_is_offered(valkey: Any) -> None:
    async with login_required(valkey.url, sasl_secrets_without_tls=False) as server, login_client(server) as client:
        response = await client.begin("PLAIN")
        assert (response.error_code, response.mechanisms) == (ErrorCode.UNSUPPORTED_SASL_MECHANISM, ALL[:2])


async def test_messages_out_of_place(server: Server) -> None:
    async with login_client(server) as client:
        assert (await client.message(b"")).error_code == ErrorCode.ILLEGAL_SASL_STATE
        assert await client.client.closed()
    async with login_client(server) as client:
        await client.begin("PLAIN")
        assert (await client.begin("PLAIN")).error_code == ErrorCode.ILLEGAL_SASL_STATE
        assert await client.client.closed()
    async with login_client(server) as client:
        await client.plain()
        assert (await client.begin("PLAIN")).error_code == ErrorCode.ILLEGAL_SASL_STATE
        assert (await client.message(b"")).error_code == ErrorCode.ILLEGAL_SASL_STATE
        assert await principal(client, server) == "User:alice"


async def test_passwords_work_while_the_identity_provider_does_not(
    valkey: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(jwks, "RETRY_S", 0.1)
    with Issuer() as issuer:
        issuer.status = 503
        oauth = {"oauth_jwks_url": issuer.jwks_url, "oauth_issuer": NAME, "oauth_audience": AUDIENCE}
        async with login_required(valkey.url, **oauth) as server:

            async def token_error() -> int:
                async with login_client(server) as client:
                    await client.begin("OAUTHBEARER")
                    return (await client.message(f"n,,\1auth=Bearer {issuer.token()}\1\1".encode())).error_code

            async with login_client(server) as client:
                assert (await client.plain()).error_code == 0
            assert await token_error() == ErrorCode.SASL_AUTHENTICATION_FAILED
            issuer.status = 200

            async def accepted() -> bool:
                return await token_error() == 0

            await until(accepted, 4)


async def test_a_listener_without_logins(valkey: Any) -> None:
    listeners = ("main=plaintext://127.0.0.1:0",)
    async with login_required(valkey.url, listeners=listeners) as server, login_client(server) as client:
        assert (await client.begin("PLAIN")).error_code == ErrorCode.ILLEGAL_SASL_STATE
        assert (await client.message(b"")).error_code == ErrorCode.ILLEGAL_SASL_STATE
        assert await principal(client, server) == "User:ANONYMOUS"


async def test_a_client_that_does_not_log_in_is_disconnected(valkey: Any) -> None:
    async with (
        login_required(valkey.url, login_timeout_ms=300) as server,
        login_client(server) as idle,
        login_client(server) as logged_in,
    ):
        await logged_in.plain()
        assert await idle.client.closed(2)
        assert not await logged_in.client.closed(0.3)


@pytest.mark.parametrize("change", [None, "other"])
async def test_a_deleted_or_changed_user_is_disconnected_at_once(server: Server, change: str | None) -> None:
    async with login_client(server) as scram, login_client(server) as plain, login_client(server) as bob:
        await set_password(server.engine, "bob", "b")
        await scram.scram()
        await plain.plain()
        await bob.scram("bob", "b")
        await set_password(server.engine, "alice", PASSWORD, Mechanism.SCRAM_SHA_512)
        assert not await scram.client.closed(0.05), "this login did not use the changed password"
        async with open_engine(server.settings) as other_process:
            await set_password(other_process, "alice", change)
        assert await scram.client.closed(3)
        assert await plain.client.closed(3)
        assert not await bob.client.closed(0.05)
    async with login_client(server) as client:
        assert (await client.plain()).error_code == ErrorCode.SASL_AUTHENTICATION_FAILED


async def test_clients_without_a_login_cannot_occupy_all_connections(valkey: Any) -> None:
    async with login_required(valkey.url, connections_max=3) as server, contextlib.AsyncExitStack() as stack:
        clients = [await stack.enter_async_context(login_client(server)) for _ in range(3)]
        assert (await clients[0].plain()).error_code == 0
        for _ in range(2):
            client = await stack.enter_async_context(login_client(server))
            assert (await client.plain()).error_code == 0
        assert [await client.client.closed(3) for client in clients[1:]] == [True, True]
        assert not await clients[0].client.closed(0.1)
        async with login_client(server) as client:
            with pytest.raises((IncompleteReadError, ConnectionError)):
                await client.plain()  # the others have logged in, too


async def test_requests_that_wait_end_with_their_user(valkey: Any) -> None:
    """The Produce request waits until the Fetch request in front of it ends."""
    async with login_required(valkey.url, super_users="alice") as server:
        topic = await server.engine.topics.ensure("orders")
        async with login_client(server) as client:
            await client.scram()
            wanted = Wanted(partition=0, fetch_offset=0, partition_max_bytes=1)
            client.send(
                fetch.API,
                12,
                max_wait_ms=5_000,
                min_bytes=1,
                max_bytes=1,
                topics=[WantedTopic(topic="orders", partitions=[wanted])],
            )
            data = Data(name="orders", partition_data=[Part(index=0, records=a_batch())])
            client.send(produce.API, 12, acks=1, timeout_ms=1_000, topic_data=[data])
            tail = server.engine.log.partitions.get(topic, 0).keys.tail
            await until(lambda: server.engine.notifications.is_awaited(tail))
            await set_password(server.engine, "alice", None)
            assert await client.client.closed(3)
        await until(lambda: not server.budget.held_bytes)
        [bounds] = await server.engine.log.bounds([(topic, 0)])
        assert bounds.high_watermark == 0


async def test_a_user_deleted_during_the_login(server: Server, client: LoginClient) -> None:
    await client.begin("SCRAM-SHA-256")
    first = await client.message(b"n,,n=alice,r=abc")
    await set_password(server.engine, "alice", None)
    final = await client.message(scram_final(first.auth_bytes, "alice", PASSWORD))
    assert final.error_code == ErrorCode.SASL_AUTHENTICATION_FAILED


async def test_a_session_ends_and_can_be_renewed(valkey: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    now_s = time.monotonic()
    monkeypatch.setattr("redbroker.broker.logins.login.time", SimpleNamespace(monotonic=lambda: now_s, time=time.time))
    async with (
        login_required(valkey.url, connections_max_reauth_ms=1_500) as server,
        login_client(server) as client,
        login_client(server) as silent,
    ):
        assert 0 < (await client.plain()).session_lifetime_ms <= 1_500
        await silent.plain()
        assert (await client.begin("PLAIN")).error_code == ErrorCode.ILLEGAL_SASL_STATE, "at most one a second"
        now_s += 1.1
        assert (await client.plain()).error_code == 0
        now_s += 0.5
        assert (await client.ask(metadata.API, topics=[])).brokers
        silent.send(metadata.API, 12, topics=[])
        assert await silent.client.closed(3)


async def test_a_renewal_cannot_change_the_user_or_the_mechanism(valkey: Any) -> None:
    async with login_required(valkey.url, connections_max_reauth_ms=60_000) as server:
        await set_password(server.engine, "bob", "b")
        async with login_client(server) as first, login_client(server) as second:
            await first.plain()
            await second.plain()
            await asyncio.sleep(1.1)
            assert (await first.plain("bob", "b")).error_code == ErrorCode.SASL_AUTHENTICATION_FAILED
            assert (await second.scram()).error_code == ErrorCode.SASL_AUTHENTICATION_FAILED
            assert await first.client.closed()


MALFORMED = [
    b"",
    b"\0",
    b"\0\0",
    b"\0alice\0",
    b"\0\0secret",
    b"bob\0alice\0" + PASSWORD.encode(),
    b"\0\xff\0x",
    b"a\0b\0c\0d",
    b"\0" + b"a" * 500_000 + b"\0x",
    b"n,,n=" + b"a" * 500_000 + b",r=x",
    b"n,,n=\0,r=x",
    b"n,,n=,r=x",
    b"{}",
    b"\x60\x82",
]


@pytest.mark.parametrize("mechanism", ALL)
async def test_hostile_messages_fail_like_wrong_passwords(
    server: Server, mechanism: str, caplog: pytest.LogCaptureFixture
) -> None:
    async def attempt(data: bytes) -> None:
        async with login_client(server) as client:
            await client.begin(mechanism)
            response = await client.message(data)
            assert (response.error_code, response.error_message) == (ErrorCode.SASL_AUTHENTICATION_FAILED, FAILED)
            assert await client.client.closed()

    await asyncio.gather(*map(attempt, MALFORMED))
    assert all(len(record.getMessage()) < 1_000 for record in caplog.records)


async def test_failures_are_in_the_audit_log(server: Server, caplog: pytest.LogCaptureFixture) -> None:
    async with login_client(server) as client:
        await client.plain("bob", "x")
    [line] = [orjson.loads(record.getMessage()) for record in caplog.records if record.name == "redbroker.audit"]
    expected = {"event": "login_failed", "mechanism": "PLAIN", "user": "bob", "host": "127.0.0.1", "listener": "main"}
    assert expected.items() <= line.items()


async def test_logs_contain_no_passwords(server: Server, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.DEBUG)
    messages = [
        f"\0alice\0{PASSWORD}",
        f"\0bob\0{PASSWORD}",
        f"\0{PASSWORD}",
        f"\0alice\0{PASSWORD}\0x",
        f"x\0y\0{PASSWORD}",
    ]
    for message in messages:
        async with login_client(server) as client:
            await client.begin("PLAIN")
            await client.message(message.encode())
    async with login_client(server) as client:  # a mistake of an old client: the message without a Kafka header
        await client.begin("PLAIN")
        client.client.send(framed(f"\0alice\0{PASSWORD}".encode()))
        assert await client.client.closed()
    assert caplog.records
    lines = [record.getMessage() + str(record.exc_info or "") for record in caplog.records]
    assert not [line for line in lines if PASSWORD in line]
    assert not [line for line in lines if str(PASSWORD.encode()) in line]
