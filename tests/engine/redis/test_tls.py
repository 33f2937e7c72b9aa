"""New certificates for Redis are used without a restart, and each server must have a valid one."""

import asyncio
import socket
import ssl
from pathlib import Path
from typing import Any

import pytest

from redbroker.base.errors import KafkaError
from redbroker.engine.redis import connection
from redbroker.engine.redis.discovery import discover
from redbroker.engine.redis.target import parse_target
from redbroker.engine.storage import Address, StorageError
from redbroker.settings.config import Settings
from tests.support.certificates import Authority
from tests.support.clusters import TlsServer, make_certificate
from tests.support.servers import Server, wait_until
from tests.support.storages import opened
from tests.support.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.needs("redis-server", "openssl")]


async def test_new_certificates_are_used_without_a_restart(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    """Server and client change to another authority: with the old files, neither would accept the other."""
    ca, cert, key = (tmp_path / name for name in ("used-ca", "used-cert", "used-key"))

    def change_authority(name: str) -> None:
        (tmp_path / name).mkdir()
        authority = Authority(tmp_path / name)
        own = authority.issue("server", "127.0.0.1")
        client = authority.issue("client")
        for file, source in ((ca, authority.ca), (cert, client.cert), (key, client.key)):
            file.write_bytes(source.read_bytes())
        values = ("tls-cert-file", str(own.cert), "tls-key-file", str(own.key), "tls-ca-cert-file", str(authority.ca))
        server.command("CONFIG", "SET", *values, "tls-auth-clients", "yes")

    with TlsServer() as server:
        assert isinstance(server, TlsServer)
        change_authority("first")
        files = {"storage_tls_ca_file": ca, "storage_tls_cert_file": cert, "storage_tls_key_file": key}
        async with opened(server.tls_url, storage_retry_ms=5_000, **files) as storage:
            assert await storage.call(b"k", "SET", "k", 1) == b"OK"
            change_authority("second")
            server.command("CLIENT", "KILL", "TYPE", "normal")
            assert await storage.call(b"k", "GET", "k") == b"1"
            cert.write_text("not a certificate")
            server.command("CLIENT", "KILL", "TYPE", "normal")
            assert await storage.call(b"k", "GET", "k") == b"1", "the last certificate stays in use"
            assert "storage_tls_cert_file or storage_tls_key_file cannot be used" in caplog.text


async def test_a_missing_client_certificate_is_named_if_redis_rejects_it_before_the_login(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    open_socket = connection._open_socket

    async def open_until_rejected(*arguments: Any) -> connection.Connection:
        rejected = await open_socket(*arguments)
        await rejected.closed.wait()
        return rejected

    monkeypatch.setattr(connection, "_open_socket", open_until_rejected)
    with TlsServer() as server:
        assert isinstance(server, TlsServer)
        server.command("CONFIG", "SET", "tls-auth-clients", "yes")
        with pytest.raises(StorageError, match="; fix: set storage_tls_cert_file and storage_tls_key_file"):
            await discover(parse_target(Settings(storage_url=server.tls_url, storage_tls_ca_file=server.certificate)))


async def test_a_missing_client_certificate_is_named_if_a_reset_hides_the_alert(tmp_path: Path) -> None:
    certificate, key = make_certificate(tmp_path)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(certificate, key)

    async def reset(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.read(1)
        writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, connection.DISCARD_UNSENT)
        writer.transport.abort()

    async with await asyncio.start_server(reset, "127.0.0.1", 0, ssl=context) as server:
        url = f"rediss://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        with pytest.raises(StorageError, match="; fix: set storage_tls_cert_file and storage_tls_key_file"):
            await discover(parse_target(Settings(storage_url=url, storage_tls_ca_file=certificate)))


async def test_a_cluster_may_report_addresses_that_its_certificates_lack(tmp_path: Path) -> None:
    """As some managed services do. The certificate must then be valid for a host of `storage_url`."""
    authority = Authority(tmp_path)
    server = TlsServer()
    server.options += ("--cluster-enabled", "yes", "--cluster-announce-ip", "127.0.0.1", "--tls-cluster", "yes")

    def use_certificate(*names: str) -> None:
        own = authority.issue("server", *names)
        server.command("CONFIG", "SET", "tls-cert-file", str(own.cert), "tls-key-file", str(own.key))

    with server:
        use_certificate("localhost")
        server.command("CLUSTER", "ADDSLOTSRANGE", 0, 16383)
        wait_until(lambda: b"cluster_state:ok" in server.command("CLUSTER", "INFO"), what="cluster")
        async with opened(f"rediss://localhost:{server.tls_port}", storage_tls_ca_file=authority.ca) as storage:
            assert storage.master_of(b"k") == Address("127.0.0.1", server.tls_port)
            assert await storage.call(b"k", "SET", "k", 1) == b"OK"
            use_certificate("other.example.com")
            server.command("CLIENT", "KILL", "TYPE", "normal")

            async def names_the_certificate() -> bool:
                """Until the next handshake has ended, the error names the lost connection."""
                with pytest.raises(KafkaError) as error:
                    await storage.call(b"k", "GET", "k")
                return "certificate is not valid for" in str(error.value)

            await until(names_the_certificate)


async def test_a_port_without_tls_is_named(valkey: Server) -> None:
    """Such as those that a Redis Cluster reports without `tls-cluster yes`. Other servers close the connection."""
    closes = await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.1", 0)
    async with closes:
        for port in (valkey.port, closes.sockets[0].getsockname()[1]):
            target = parse_target(Settings(storage_url=f"rediss://127.0.0.1:{port}"))
            with pytest.raises(StorageError, match="If this port has no TLS: a Redis Cluster needs tls-cluster yes"):
                await discover(target, timeout_s=0.1)
