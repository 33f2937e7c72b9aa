"""Logins of the HTTP port: passwords, tokens, and files that are missing, wrong or changed."""

import asyncio
import base64
import threading
import time
from collections.abc import Callable
from itertools import count
from pathlib import Path
from typing import Any, cast

import anyio
import bcrypt
import pytest
from starlette.applications import Starlette

from grafana.prometheus import Prometheus
from redbroker.broker.http.login import PROBES
from redbroker.broker.http.login_files import verify_password
from redbroker.broker.http.server import HttpServer
from redbroker.broker.logins.passwords import FAILURE_S
from redbroker.broker.server import Server
from redbroker.settings.config import SettingsError
from tests.broker.http.calls import port_of, response_to
from tests.support.certificates import Authority
from tests.support.raw import serving_raw
from tests.support.waiting import at_best_within, until

pytestmark = pytest.mark.slow


# ruff: noqa: ASYNC240  the files are small

TOKEN = "0123456789abcdef"
BEYOND_LOOPBACK = {"http_port": 0, "http_host": "0.0.0.0"}


def basic(user: str, password: str) -> str:
    """The header of a login with a password."""
    return "Basic " + base64.b64encode(f"{user}:{password}".encode()).decode()


def hashed(password: str, cost: int = 4, prefix: str = "2y") -> str:
    """The hash as htpasswd writes it."""
    return f"${prefix}{bcrypt.hashpw(password.encode(), bcrypt.gensalt(cost)).decode()[3:]}"


@pytest.fixture
def users(tmp_path: Path) -> Path:
    """A file with the user alice, whose password is "secret"."""
    file = tmp_path / "users"
    file.write_text(f"alice:{hashed('secret')}\n", "utf-8-sig")
    return file


async def get(server: Server, path: str = "/metrics", authorization: str = "", host: str = "foreign.example") -> int:
    """Return the status of one HTTP request."""
    headers = [f"Authorization: {authorization}"] if authorization else []
    return (await response_to(server, path, *headers, host=host))[0]


async def test_every_route_except_the_probes_needs_the_login(users: Path) -> None:
    async with serving_raw(http_port=0, http_users_file=users) as server:
        routes = cast("Starlette", cast("HttpServer", server.http).login.app).routes
        paths = {cast("Any", route).path for route in routes}
        assert paths > PROBES
        for path in (paths - PROBES) | {
            "/",
            "/nothing",
            "/livez/",
            "//livez",
            "/metrics?x=/livez",
            "/livez/../metrics",
        }:
            assert await get(server, path) == 401, path
        for path in PROBES:
            assert await get(server, path) == 200


async def test_only_the_right_password_opens_the_metrics(users: Path) -> None:
    async with serving_raw(**BEYOND_LOOPBACK, http_users_file=users) as server:
        for _ in range(2):  # the second time, the worker remembers the password
            assert await get(server, authorization=basic("alice", "secret")) == 200
            assert await get(server, authorization=basic("alice", "secret2")) == 401
        pairs = [("bob", "secret"), ("", "secret"), ("alice", ""), ("alice", "secret\0")]
        for wrong in (*(basic(*pair) for pair in pairs), "Basic !", "Basic", "x"):
            assert await get(server, authorization=wrong) == 401, wrong
        assert await get(server, authorization=f"Bearer {TOKEN}") == 401, "there is no file with tokens"


async def test_every_token_of_the_file_is_valid(tmp_path: Path) -> None:
    file = tmp_path / "tokens"
    file.write_text(f"Bearer {TOKEN}new # Loki\n# the old one\n'{TOKEN}'\nfour words of text\n", "utf-8-sig")
    async with serving_raw(http_port=0, http_tokens_file=file) as server:
        assert await get(server, authorization=f"Bearer {TOKEN}") == 200
        assert await get(server, authorization=f"bearer {TOKEN}new") == 200
        assert await get(server, authorization=f"Bearer '{TOKEN}'") == 200, "as Prometheus sends it with the same file"
        assert await get(server, authorization="Bearer four words of text") == 200
        for wrong in ("", "Bearer", f"Bearer {TOKEN}n", f"Bearer {TOKEN[:-1]}", basic("alice", "secret")):
            assert await get(server, authorization=wrong) == 401, wrong


async def test_beyond_loopback_the_metrics_need_a_login_or_a_setting() -> None:
    async with serving_raw(**BEYOND_LOOPBACK) as server:
        for path, status in (("/metrics", 403), ("/healthz", 403), ("/livez", 200), ("/readyz", 200)):
            assert await get(server, path) == status
    async with serving_raw(**BEYOND_LOOPBACK, http_allow_anonymous=True) as server:
        assert await get(server) == 200


async def test_another_web_site_cannot_read_the_metrics_with_a_browser_on_this_machine() -> None:
    """DNS rebinding: the site gives its own name the address 127.0.0.1."""
    async with serving_raw(http_port=0, advertise="kafka-1.example.com:9092") as server:
        for path in ("/metrics", "/healthz"):
            for host in ("evil.example:9644", "printer.local", "printer"):
                assert await get(server, path, host=host) == 403, host
            for host in ("127.0.0.1:9644", "[::1]", "localhost:1", "Kafka-1.example.com", "host.docker.internal:9644"):
                assert await get(server, path, host=host) == 200, host
        assert await get(server, "/readyz", host="evil.example") == 200, "a single word"
    async with serving_raw(http_port=0, http_allow_anonymous=True) as server:
        assert await get(server, host="metrics.example.com") == 200, "a reverse proxy can keep the name"


async def test_a_login_is_needed_even_if_anonymous_clients_are_allowed(users: Path) -> None:
    async with serving_raw(http_port=0, http_users_file=users, http_allow_anonymous=True) as server:
        assert await get(server) == 401


@pytest.mark.parametrize(
    ("setting", "content", "reason"),
    [
        ("http_users_file", None, "it cannot be read: No such file or directory."),
        ("http_users_file", "\n# alice\n", "it contains no user; fix: add one with `htpasswd -B`."),
        ("http_users_file", "\nalice:secret", "line 2 is not `user:bcrypt-hash`; fix: write it with `htpasswd -B`."),
        ("http_users_file", f"a:$2b$31${'x' * 53}", "the bcrypt cost in line 1 is not between 4 and 14."),
        ("http_tokens_file", "", "it contains no token; fix: create one with `openssl rand -hex 32`."),
        ("http_tokens_file", "secret", "the token in line 1 has fewer than 16 characters; fix: create one with"),
    ],
)
async def test_a_worker_with_a_wrong_file_does_not_start(
    tmp_path: Path, setting: str, content: str | None, reason: str
) -> None:
    file = tmp_path / "file"
    if content is not None:
        file.write_text(content)
    with pytest.raises(SettingsError) as raised:
        async with serving_raw(http_port=0, **{setting: file}):
            pass
    assert str(raised.value).startswith(f"{setting} = '{file}' is wrong: {reason}")
    assert "secret" not in str(raised.value)


async def test_a_changed_file_counts_at_once_and_a_wrong_one_allows_no_login(
    users: Path, caplog: pytest.LogCaptureFixture
) -> None:
    alice = basic("alice", "secret")
    bob = basic("bob", "other")
    async with serving_raw(http_port=0, http_users_file=users) as server:
        assert (await get(server, authorization=alice), await get(server, authorization=bob)) == (200, 401)
        users.write_text(f"# as in Prometheus' web.yml\n  bob: '{hashed('other', prefix='2b')}'\n")
        assert (await get(server, authorization=alice), await get(server, authorization=bob)) == (401, 200)
        for break_file in cast("list[Callable[[], Any]]", [lambda: users.write_text(""), users.unlink]):
            break_file()
            assert [await get(server, authorization=each) for each in ("", alice, bob)] == [401, 401, 401]
            assert "Its logins fail now: http_users_file" in caplog.text
            caplog.clear()
        users.write_text(f"alice:{hashed('secret')}\n")
        assert await get(server, authorization=alice) == 200


async def test_a_check_does_not_block_the_event_loop(users: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    has_begun = threading.Event()
    may_end = threading.Event()

    def verify_slowly(*arguments: Any) -> bool:
        has_begun.set()
        return may_end.wait(20) and verify_password(*arguments)

    monkeypatch.setattr("redbroker.broker.http.login.verify_password", verify_slowly)
    async with serving_raw(http_port=0, http_users_file=users) as server:
        login = asyncio.create_task(get(server, authorization=basic("alice", "secret")))
        await until(has_begun.is_set)
        assert await get(server, "/livez") == 200
        assert not login.done()
        may_end.set()
        assert await login == 200


async def test_a_flood_of_wrong_logins_stops_neither_prometheus_nor_a_new_login(
    users: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """All come from the address of a proxy."""
    monkeypatch.setattr("redbroker.broker.logins.passwords.FAILURE_S", 0.01)
    users.write_text(f"{users.read_text()}\nprometheus:{hashed('secret')}\n")
    async with serving_raw(http_port=0, http_users_file=users) as server:
        assert await get(server, authorization=basic("prometheus", "secret")) == 200
        numbers = count()
        ended = asyncio.Event()

        async def guess() -> None:
            while not ended.is_set():
                assert await get(server, authorization=basic("alice", str(next(numbers)))) == 401

        flood = [asyncio.create_task(guess()) for _ in range(30)]
        await asyncio.sleep(0.3)
        for user in ("prometheus", "alice"):
            assert await get(server, authorization=basic(user, "secret")) == 200
        ended.set()
        await asyncio.gather(*flood)
    denied = [each.message for each in caplog.records if each.name == "redbroker.audit"]
    assert len(denied) <= 3, "equal events are counted together"
    assert '"event":"login_failed"' in denied[0]
    assert '"user":"alice"' in denied[0]
    assert '"host":"127.0.0.1"' in denied[0]


@pytest.mark.parametrize("scheme", ["basic", "bearer", "unknown"])
async def test_wrong_logins_are_as_slow_as_at_the_kafka_port(users: Path, tmp_path: Path, scheme: str) -> None:
    (tmp_path / "tokens").write_text(TOKEN)
    async with serving_raw(http_port=0, http_users_file=users, http_tokens_file=tmp_path / "tokens") as server:

        def guess(number: int) -> str:
            return basic("alice", str(number)) if scheme == "basic" else f"{scheme} {TOKEN}{number}"

        began_s = time.monotonic()
        assert await get(server, authorization=guess(0)) == 401
        assert time.monotonic() - began_s >= FAILURE_S
        if scheme != "unknown":
            guesses = [get(server, authorization=guess(each)) for each in range(1, 5)]
            assert set(await asyncio.gather(*guesses)) == {401}
            assert time.monotonic() - began_s >= 5 * FAILURE_S, "more connections are no faster"


async def test_a_connection_is_for_one_guess(users: Path) -> None:
    async with serving_raw(http_port=0, http_users_file=users) as server:
        reader, writer = await asyncio.open_connection("127.0.0.1", port_of(server))
        for each in range(5):
            login = f"Authorization: {basic('alice', str(each))}\r\nConnection: keep-alive\r\n"
            writer.write(f"GET /metrics HTTP/1.1\r\nHost: x\r\n{login}\r\n".encode())
        assert (await reader.read()).count(b"HTTP/1.1 401") == 1
        writer.close()


async def test_a_client_that_disconnects_holds_no_place(users: Path) -> None:
    async def attempt() -> float:
        async with serving_raw(http_port=0, http_users_file=users) as server:
            port = port_of(server)
            for each in range(50):
                _, writer = await asyncio.open_connection("127.0.0.1", port)
                login = f"Authorization: {basic('alice', str(each))}"
                writer.write(f"GET /metrics HTTP/1.1\r\nHost: x\r\n{login}\r\n\r\n".encode())
                await writer.drain()
                writer.close()
            await asyncio.sleep(0.05)
            began_s = time.monotonic()
            assert await get(server, authorization=basic("alice", "secret")) == 200
            return time.monotonic() - began_s

    await at_best_within(10 * FAILURE_S, attempt)


def test_an_unknown_user_takes_as_long_as_a_known_one() -> None:
    hashes = {b"alice": hashed("secret", 8).encode()}

    def seconds(user: bytes) -> float:
        began = time.thread_time()
        assert not verify_password(hashes, user, b"wrong")
        return time.thread_time() - began

    known, unknown = (min(seconds(user) for _ in range(5)) for user in (b"alice", b"bob"))
    assert known * 0.5 < unknown < known * 2


@pytest.mark.parametrize("tls", [False, True])
async def test_a_silent_client_is_disconnected(monkeypatch: pytest.MonkeyPatch, tmp_path: Path, tls: bool) -> None:
    monkeypatch.setattr("redbroker.broker.http.server.CONNECTION_S_MAX", 0.05)
    monkeypatch.setattr("redbroker.broker.connections.handshakes.HANDSHAKE_S", 0.05)
    certificate = Authority(tmp_path).issue("worker", "127.0.0.1").both
    async with serving_raw(http_port=0, http_tls=tls, tls_cert_file=certificate) as server:
        reader, writer = await asyncio.open_connection("127.0.0.1", port_of(server))
        writer.write(b"" if tls else b"GET /livez HTTP/1.1\r\n")
        with anyio.fail_after(5):
            assert await reader.read() == b""
        writer.close()


@pytest.mark.needs("prometheus")
async def test_prometheus_can_log_in_in_all_three_ways(users: Path, tmp_path: Path) -> None:
    (tmp_path / "password").write_text("secret")
    (tmp_path / "tokens").write_text(TOKEN)
    authority = Authority(tmp_path)
    own = authority.issue("worker", "127.0.0.1")
    client = authority.issue("prometheus")
    logins = {
        "password": {"basic_auth": {"username": "alice", "password_file": str(tmp_path / "password")}},
        "token": {"authorization": {"credentials_file": str(tmp_path / "tokens")}},
        "certificate": {"tls_config": {"cert_file": str(client.cert), "key_file": str(client.key)}},
        "nothing": {},
    }
    settings = {
        "http_port": 0,
        "http_users_file": users,
        "http_tokens_file": tmp_path / "tokens",
        "http_client_subjects": "CN=prometheus,OU=clients,O=RedBroker",
        "http_tls": True,
        "tls_cert_file": own.cert,
        "tls_key_file": own.key,
        "tls_client_ca_file": authority.ca,
    }
    async with serving_raw(**settings) as server:
        targets = [{"targets": [f"127.0.0.1:{port_of(server)}"]}]
        jobs = []
        for name, login in logins.items():
            tls = {"ca_file": str(authority.ca), **login.pop("tls_config", {})}
            jobs.append({"job_name": name, "scheme": "https", "tls_config": tls, "static_configs": targets, **login})

        def scraped() -> dict[str, float]:
            with Prometheus(tmp_path, [], jobs=jobs) as prometheus:
                prometheus.wait_for('count(up{job!=""}) == 4', 20)
                return {name: prometheus.values(f'up{{job="{name}"}}')[0] for name in logins}

        assert await asyncio.to_thread(scraped) == {"password": 1, "token": 1, "certificate": 1, "nothing": 0}
