"""Who can open the console on the HTTP port, and as which user."""

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import bcrypt
import httpx
import pytest
from starlette.requests import Request
from starlette.responses import PlainTextResponse

from redbroker.app.wiring.engine import open_engine
from redbroker.broker.logins.passwords import FAILURE_S
from redbroker.broker.server import Server
from redbroker.security.listeners import choose_console_mode
from redbroker.settings.config import Settings
from tests.broker.http.calls import port_of
from tests.support.certificates import Authority
from tests.support.kafka_port import serving
from tests.support.logins import PASSWORD, set_password
from tests.support.raw import trusting
from tests.support.servers import Server as Valkey

LOCAL = "kafka=plaintext://127.0.0.1:0"
REMOTE = "kafka=plaintext://0.0.0.0:0"
LOGIN = "kafka=sasl_plaintext://127.0.0.1:0"
CERTIFICATES = "kafka=ssl://0.0.0.0:0,client_auth=required"


async def echo(scope: Any, receive: Any, send: Any) -> None:
    """Return the principal that the console gets."""
    await PlainTextResponse(Request(scope).state.principal)(scope, receive, send)


@asynccontextmanager
async def worker(valkey: Valkey, **settings: Any) -> AsyncIterator[Server]:
    """Run a worker whose HTTP port has a console. The Kafka user alice exists."""
    given = Settings(storage_url=valkey.url, http_port=0, allow_anonymous=True, **settings)
    async with open_engine(given) as engine:
        await set_password(engine, "alice", PASSWORD)
        async with serving(engine, given, echo) as server:
            yield server


async def ask(server: Server, path: str = "/topics", *user: str, **options: Any) -> tuple[int, str]:
    """Return the status and the text of a response."""
    port = port_of(server)
    scheme = "https" if server.settings.http_tls else "http"
    async with httpx.AsyncClient(verify=options.pop("tls", False), timeout=10) as client:
        response = await client.get(f"{scheme}://127.0.0.1:{port}{path}", auth=user or None, **options)
    return response.status_code, response.text


@pytest.mark.parametrize(
    ("listeners", "http_host", "mode"),
    [
        ([LOCAL], "127.0.0.1", "read"),
        ([REMOTE], "127.0.0.1", "read"),
        ([LOCAL, "public=sasl_ssl://0.0.0.0:0"], "127.0.0.1", "read"),
        ([LOGIN], "127.0.0.1", "off"),
        ([CERTIFICATES], "127.0.0.1", "off"),
        ([LOCAL], "0.0.0.0", "off"),
        ([REMOTE], "0.0.0.0", "off"),
    ],
)
def test_an_update_opens_the_console_only_where_kafka_is_open(listeners: list[str], http_host: str, mode: str) -> None:
    settings = Settings(listeners=listeners, http_host=http_host, http_port=0, http_allow_anonymous=True)
    assert choose_console_mode(settings) == mode
    assert choose_console_mode(settings.model_copy(update={"console": "write"})) == "write"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("listener", "http", "status"),
    [
        (LOCAL, {}, 200),
        (LOGIN, {}, 401),
        (LOCAL, {"http_host": "0.0.0.0"}, 403),
        (LOCAL, {"http_host": "0.0.0.0", "http_allow_anonymous": True}, 403),
        (REMOTE, {"http_host": "0.0.0.0"}, 403),
        (REMOTE, {"http_host": "0.0.0.0", "http_allow_anonymous": True}, 200),
        (LOGIN, {"http_host": "0.0.0.0", "http_allow_anonymous": True}, 403),
        (LOCAL, {"http_users_file": "users"}, 401),
        (LOCAL, {"http_tokens_file": "tokens"}, 403),
    ],
)
async def test_no_login_is_needed_only_where_kafka_clients_need_none(
    valkey: Valkey, tmp_path: Path, listener: str, http: dict[str, Any], status: int
) -> None:
    (tmp_path / "users").write_text(f"bob:{bcrypt.hashpw(b'x', bcrypt.gensalt(4)).decode()}")
    (tmp_path / "tokens").write_text("0123456789abcdef")
    files = {name: tmp_path / value for name, value in http.items() if name.endswith("_file")}
    async with worker(valkey, listeners=[listener], **{**http, **files}) as server:
        assert (await ask(server))[0] == status


async def test_kafka_users_open_the_console_but_not_the_metrics(valkey: Valkey, tmp_path: Path) -> None:
    users = tmp_path / "users"
    users.write_text(
        "\n".join(f"{each}:{bcrypt.hashpw(b'secret', bcrypt.gensalt(4)).decode()}" for each in ("bob", "alice"))
    )
    async with worker(valkey, listeners=[LOGIN], http_users_file=users) as server:
        assert await ask(server, "/topics", "alice", PASSWORD) == (200, "User:alice")
        assert await ask(server, "/topics", "bob", "secret") == (200, "User:bob")
        for path in ("/metrics", "/healthz"):
            assert (await ask(server, path, "alice", PASSWORD))[0] == 401
            assert (await ask(server, path, "bob", "secret"))[0] == 200
        for path in ("/metrics%0A", "//metrics", "/metrics/"):
            assert await ask(server, path, "alice", PASSWORD) == (200, "User:alice"), "the console has this path"
        assert (await ask(server, "/topics", "alice", "secret"))[0] == 401, "the file must not open a Kafka user"
        for wrong in (("alice", "wrong"), ("bob", PASSWORD), ("carol", "secret"), ("", "secret")):
            assert (await ask(server, "/topics", *wrong))[0] == 401, wrong
        await set_password(server.engine, "alice", None)
        assert (await ask(server, "/topics", "alice", PASSWORD))[0] == 401, "a deleted user"


async def test_kafka_passwords_need_tls_or_the_setting(valkey: Valkey) -> None:
    remote = {"listeners": [LOGIN], "http_host": "0.0.0.0"}
    async with worker(valkey, **remote) as server:
        status, text = await ask(server, "/topics", "alice", PASSWORD)
        assert (status, "fix: set http_users_file" in text) == (403, True)
    async with worker(valkey, **remote, sasl_secrets_without_tls=True) as server:
        assert (await ask(server, "/topics", "alice", PASSWORD))[0] == 200


async def test_certificates_have_the_principal_of_the_kafka_port(authority: Authority, valkey: Valkey) -> None:
    settings = {
        "http_tls": True,
        "http_client_subjects": "CN=carol,OU=clients,O=RedBroker",
        "listeners": [LOGIN],
        "tls_cert_file": authority.issue("worker", "127.0.0.1").both,
        "tls_client_ca_file": authority.ca,
        "tls_principal_mapping_rules": "RULE:^CN=([^,]+),.*$/$1/",
    }
    async with worker(valkey, **settings) as server:
        for name, expected in (("carol", (200, "User:carol")), ("dave", None)):
            context = trusting()
            context.load_cert_chain(authority.issue(name).both)
            response = await ask(server, tls=context)
            assert response == expected or (expected is None and response[0] == 401)


async def test_a_visitor_can_change_the_user(valkey: Valkey) -> None:
    async with worker(valkey, listeners=[LOCAL, "public=sasl_plaintext://127.0.0.1:0"]) as server:
        assert await ask(server) == (200, "User:ANONYMOUS")
        assert (await ask(server, "/topics", "alice", "wrong"))[0] == 401
        assert (await ask(server, "/login"))[0] == 401, "the browser asks for a password"
        assert (await ask(server, "/login", "alice", PASSWORD))[0] == 303
        assert (await ask(server, "/login?not=alice", "alice", PASSWORD))[0] == 401
        assert (await ask(server, "/login?not=bob", "alice", PASSWORD))[0] == 303
        proxy = {"X-Forwarded-Prefix": "/tools"}
        assert (await ask(server, "/tools/login?not=alice", "alice", PASSWORD, headers=proxy))[0] == 401


async def test_wrong_logins_are_in_the_audit_log_and_wait_for_each_other(
    valkey: Valkey, caplog: pytest.LogCaptureFixture
) -> None:
    async with worker(valkey, listeners=[LOGIN]) as server:
        assert (await ask(server, "/topics", "alice", PASSWORD))[0] == 200
        began_s = time.monotonic()
        flood = [asyncio.create_task(ask(server, "/topics", "alice", str(each))) for each in range(8)]
        assert (await ask(server, "/topics", "alice", PASSWORD))[0] == 200
        assert {status for status, _ in await asyncio.gather(*flood)} == {401}
        assert time.monotonic() - began_s >= 8 * FAILURE_S, "more connections are no faster"
    lines = [each.message for each in caplog.records if each.name == "redbroker.audit"]
    assert '"event":"login_failed"' in lines[0]
    assert '"user":"alice"' in lines[0]
    assert len(lines) <= 2, "equal events are counted together"
