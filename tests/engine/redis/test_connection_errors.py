"""An error of a connection has the server's own words. Only a rejected login is reported as one."""

import asyncio
import contextlib
import socket
import ssl
import subprocess
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import hiredis
import pytest

from redbroker.base.errors import ErrorCode
from redbroker.engine.redis import connection
from redbroker.engine.redis.discovery import discover
from redbroker.engine.redis.target import parse_target
from redbroker.engine.startup import is_temporary
from redbroker.engine.storage import StorageError
from redbroker.settings.config import Settings
from tests.support.certificates import Authority
from tests.support.clusters import TlsServer, a_sentinel
from tests.support.command import command
from tests.support.servers import Server
from tests.support.storages import opened
from tests.support.waiting import until

pytestmark = pytest.mark.slow
needs_tls = pytest.mark.needs("redis-server", "openssl")

PASSWORD = "Zq7xK9Wv2Jh"
FULL = r"ERR max number of clients .*reached; fix: .*raise maxclients"


@contextlib.contextmanager
def without_free_connections(server: Server) -> Iterator[socket.socket]:
    """Lower the limit of connections to one, and yield the connection that has taken it."""
    with socket.create_connection(("127.0.0.1", server.port), timeout=30) as link:
        if server.password:
            run(link, "AUTH", server.password)
        run(link, "CONFIG", "SET", "maxclients", 1)
        yield link
        run(link, "CONFIG", "SET", "maxclients", 100)


def run(link: socket.socket, *words: str | int) -> None:
    link.sendall(hiredis.pack_command(words))
    assert not link.recv(1_000).startswith(b"-")


@contextlib.asynccontextmanager
async def a_proxy(error: str) -> AsyncIterator[str]:
    """Yield the address of a server that replies to the first command with `error`, and closes."""

    async def reject(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.read(10_000)
        writer.write(f"-{error}\r\n".encode())
        writer.close()

    async with await asyncio.start_server(reject, "127.0.0.1", 0) as server:
        yield f"127.0.0.1:{server.sockets[0].getsockname()[1]}"


async def fail_to_find(url: str, match: str, **settings: Any) -> StorageError:
    with pytest.raises(StorageError, match=match) as failed:
        await discover(parse_target(Settings(storage_url=url, **settings)), timeout_s=30)
    return failed.value


@pytest.mark.parametrize("password", ["", PASSWORD, "max-number-of-clients"])
@pytest.mark.parametrize("cluster", ["no", "yes"])
async def test_a_full_redis_is_an_outage(password: str, cluster: str) -> None:
    with Server("--cluster-enabled", cluster, password=password) as server, without_free_connections(server):
        for _ in range(20):  # the error arrives before or after the login is sent
            assert is_temporary(await fail_to_find(server.url, FULL))


async def test_a_password_in_the_place_of_the_user_is_not_printed(tmp_path: Path) -> None:
    password_file = tmp_path / "password"
    password_file.write_text(PASSWORD)
    with Server(password=PASSWORD) as server:
        url = f"redis://{PASSWORD}@127.0.0.1:{server.port}"
        for settings in ({}, {"storage_password_file": password_file}):
            error = await fail_to_find(url, "USER:PASSWORD@HOST", **settings)
            assert PASSWORD not in str(error)


async def test_an_error_that_arrives_before_the_login_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    open_socket = connection._open_socket

    async def open_until_rejected(*arguments: Any) -> connection.Connection:
        rejected = await open_socket(*arguments)
        await rejected.closed.wait()
        return rejected

    monkeypatch.setattr(connection, "_open_socket", open_until_rejected)
    with Server() as server, without_free_connections(server):
        await fail_to_find(server.url, FULL)


async def test_a_full_master_behind_sentinel_is_an_outage() -> None:
    with a_sentinel() as watched, without_free_connections(watched.master):
        assert is_temporary(await fail_to_find(watched.url, FULL))


async def test_a_running_process_reports_a_full_redis_and_continues(caplog: pytest.LogCaptureFixture) -> None:
    with Server(password=PASSWORD) as server:
        async with opened(server.url) as storage:
            with without_free_connections(server) as link:
                run(link, "CLIENT", "KILL", "TYPE", "normal")
                await until(lambda: "raise maxclients" in caplog.text)
                assert await storage.rejections() == {server.address: "connections"}
            assert await storage.call(b"k", "SET", "k", 1) == b"OK"
    assert "password" not in caplog.text


def test_doctor_names_the_limit_and_advises_no_failover(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("REDBROKER_REPLICAS", "1")
    with Server(password=PASSWORD) as server, without_free_connections(server):
        result = command("doctor", "--storage", server.url)
    assert "rejects new connections" in result.out
    assert "REPLICAOF" not in result.out
    assert "max number of clients reached" in " ".join(result.err.split())


async def test_a_busy_redis_is_an_outage() -> None:
    with Server("--busy-reply-threshold", "1") as server, socket.create_connection(("127.0.0.1", server.port)) as link:
        link.sendall(hiredis.pack_command(("EVAL", "while true do end", 0)))

        def is_busy() -> bool:
            with contextlib.suppress(hiredis.ReplyError):
                return not server.command("PING")
            return True

        await until(is_busy)
        assert is_temporary(await fail_to_find(server.url, "BUSY .*; fix: .*SCRIPT KILL"))


@pytest.mark.parametrize("login", ["", f":{PASSWORD}@"])
@pytest.mark.parametrize(
    ("error", "shown"),
    [
        ("DENIED Redis is running in protected mode because of that. More.", "of that; fix: give Redis a password"),
        ("ERR LOADING Redis is loading the dataset in memory", "LOADING .*; fix: wait"),
        ("ERR too many connections", "too many connections; fix: close other clients"),
        ("TRYAGAIN later", "TRYAGAIN later"),
    ],
)
async def test_other_rejections_of_a_connection_are_outages(login: str, error: str, shown: str) -> None:
    async with a_proxy(error) as address:
        assert is_temporary(await fail_to_find(f"redis://{login}{address}", shown))


@pytest.mark.parametrize("error", ["ERR invalid password", "DENIED no", f"ERR unknown token '{PASSWORD[:8]}'"])
async def test_the_words_of_a_proxy_for_a_wrong_password_end_the_start(error: str) -> None:
    async with a_proxy(error) as address:
        failure = await fail_to_find(f"redis://:{PASSWORD}@{address}", error.partition(" '")[0])
    assert failure.code is ErrorCode.CLUSTER_AUTHORIZATION_FAILED
    assert PASSWORD[:4] not in failure.message


@needs_tls
async def test_a_full_redis_with_tls_is_an_outage_that_names_the_limit() -> None:
    server = TlsServer()
    with server, without_free_connections(server):
        for _ in range(20):
            failure = await fail_to_find(server.tls_url, "check maxclients", storage_tls_ca_file=server.certificate)
            assert is_temporary(failure)


@needs_tls
def test_doctor_advises_a_failover_with_tls_only_if_redis_is_away(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("REDBROKER_REPLICAS", "1")
    server = TlsServer()
    with server:
        monkeypatch.setenv("REDBROKER_STORAGE_TLS_CA_FILE", str(server.certificate))
        with without_free_connections(server):
            full = " ".join(command("doctor", "--storage", server.tls_url).out.split())
        server.kill()
        away = " ".join(command("doctor", "--storage", server.tls_url).out.split())
    assert "raise maxclients" in full
    assert "does not reply" not in full
    assert "REPLICAOF" not in full
    assert "does not reply" in away
    assert "REPLICAOF" in away


@needs_tls
async def test_a_wrong_certificate_names_its_fix(tmp_path: Path) -> None:
    authority = Authority(tmp_path)
    server = TlsServer()
    with server:
        for own, fix in (
            (authority.issue("other", "other.example.com"), "fix: write a host name of the certificate"),
            (authority.issue("old", "127.0.0.1", expired=True), "fix: renew the certificate"),
        ):
            server.command("CONFIG", "SET", "tls-cert-file", str(own.cert), "tls-key-file", str(own.key))
            await fail_to_find(server.tls_url, fix, storage_tls_ca_file=authority.ca)


@needs_tls
async def test_a_certificate_without_key_identifiers_works_with_its_ca_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    create_default_context = ssl.create_default_context

    def create_as_in_python_3_13(**arguments: Any) -> ssl.SSLContext:
        context = create_default_context(**arguments)
        context.verify_flags |= ssl.VERIFY_X509_STRICT
        return context

    monkeypatch.setattr(ssl, "create_default_context", create_as_in_python_3_13)
    extensions = "subjectAltName=IP:127.0.0.1\nauthorityKeyIdentifier=none\nsubjectKeyIdentifier=none\n"
    (tmp_path / "extensions").write_text(extensions)
    new_key = "-newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes"
    for words in (
        f"req -x509 {new_key} -subj /CN=authority -keyout ca.key -out ca.crt",
        f"req {new_key} -subj /CN=127.0.0.1 -keyout key -out request",
        "x509 -req -in request -CA ca.crt -CAkey ca.key -CAcreateserial -extfile extensions -out cert",
    ):
        await asyncio.to_thread(subprocess.run, ["openssl", *words.split()], cwd=tmp_path, check=True)
    ca_file = tmp_path / "ca.crt"
    server = TlsServer()
    with server:
        server.command("CONFIG", "SET", "tls-cert-file", str(tmp_path / "cert"), "tls-key-file", str(tmp_path / "key"))
        await discover(parse_target(Settings(storage_url=server.tls_url, storage_tls_ca_file=ca_file)))
        await fail_to_find(server.tls_url, "fix: set storage_tls_ca_file", storage_tls_ca_file=server.certificate)

        monkeypatch.setenv("SSL_CERT_FILE", str(ca_file))  # the CAs of the system keep the checks of Python
        option = "?ssl_exclude_verify_flags=VERIFY_X509_STRICT"
        assert option in (await fail_to_find(server.tls_url, "fix: add")).message
        await discover(parse_target(Settings(storage_url=server.tls_url + option)))
    assert not caplog.records
