"""All forms of storage_url work, and a wrong one is reported."""

import asyncio
from pathlib import Path

import pytest

from redbroker.app.wiring.engine import EXTENSIONS
from redbroker.base.errors import ErrorCode
from redbroker.engine.redis.storage import RedisStorage
from redbroker.engine.redis.target import Access, parse_target
from redbroker.engine.storage import Address, StorageError
from redbroker.settings.config import Settings
from tests.support.clusters import TlsServer
from tests.support.servers import Server, free_port
from tests.support.storages import ONCE, keys_of, on_masters, opened

pytestmark = pytest.mark.slow


def target(url: str) -> object:
    return parse_target(Settings(storage_url=url))


def test_every_form_of_url_is_parsed() -> None:
    parsed = parse_target(Settings(storage_url="redis://us%40er:p%3Aw@one,two:7000, [::1]:7001/3"))
    assert parsed.seeds == (Address("one", 6379), Address("two", 7000), Address("::1", 7001))
    assert parsed.access == Access(None, "us@er", "p:w", 3)
    unix = parse_target(Settings(storage_url="unix://:pw@/run/redis.sock?db=2"))
    assert (unix.seeds, unix.access) == ((Address("/run/redis.sock", 0),), Access(None, "", "pw", 2))
    watched = parse_target(Settings(storage_url="redis+sentinel://a,b:5000/main/1?sentinel_password=s"))
    assert watched.seeds == (Address("a", 26379), Address("b", 5000))
    assert (watched.sentinel, watched.access.database, watched.seed_access.password) == ("main", 1, "s")
    secure = parse_target(Settings(storage_url="rediss://h"))
    assert secure.access.tls is not None and secure.access.tls.context().check_hostname


@pytest.mark.parametrize(
    "url",
    [
        "localhost:6379",
        "http://h",
        "redis://,",
        "redis://h:port",
        "redis://h:70000",
        "redis://h/x",
        "redis://h/1/2",
        "unix://relative",
        "redis+sentinel://h:1",
        "redis://user:hidden@h:x",
        "redis://h?pasword=hidden",
        "redis://u:12?hidden@h",
        "redis://u:12?=hidden@h",
        "redis://:hidden?x@h",
        "redis://h/hidden?x@h",
        "user:hidden@h",
        "redis://h:6,379",
        "redis://h:1;h:2",
        "redis://$HOST:1",
        "redis://::1",
        "redis://user:hidden:6379",
        "redis://user%3Ahidden%40h",
        "redis://h/0/hidden",
    ],
)
def test_a_wrong_url_is_rejected_without_showing_its_password(url: str) -> None:
    with pytest.raises(StorageError, match="storage_url") as rejected:
        target(url)
    assert rejected.value.code is ErrorCode.INVALID_CONFIG
    assert "hidden" not in rejected.value.message


def test_user_and_password_file_complete_the_url(tmp_path: Path) -> None:
    file = tmp_path / "password"
    settings = {"storage_username": "redbroker", "storage_password_file": file}
    access = parse_target(Settings(storage_url="redis://h", **settings)).access
    for content, password in ((b"first\n", b"first"), (b" a b:\xc3\xbf\r\n", b" a b:\xc3\xbf")):
        file.write_bytes(content)
        assert (access.username, access.read_password()) == ("redbroker", password)
    assert parse_target(Settings(storage_url="redis://redbroker@h", **settings)).access == access
    watched = "redis+sentinel://h/main"
    target = parse_target(Settings(storage_url=watched, storage_sentinel_password_file=file))
    assert target.seed_access.read_password() == password
    assert target.access.read_password() == b""


@pytest.mark.parametrize(
    ("url", "sentence"),
    [
        ("redis://:hidden@h", "storage_password_file is set, too"),
        ("redis://other@h", "different users"),
        ("redis+sentinel://h/m?sentinel_password=hidden", "storage_sentinel_password_file is set, too"),
    ],
)
def test_two_passwords_or_users_are_rejected(url: str, sentence: str) -> None:
    file = "storage_sentinel_password_file" if "sentinel" in url else "storage_password_file"
    with pytest.raises(StorageError, match=sentence) as rejected:
        parse_target(Settings(storage_url=url, storage_username="redbroker", **{file: "/x"}))
    assert "hidden" not in rejected.value.message


async def test_a_password_file_that_cannot_be_read_is_reported(valkey: Server, tmp_path: Path) -> None:
    empty = tmp_path / "empty"
    empty.touch()
    for file, reason in ((tmp_path / "hidden", "No such file"), (tmp_path, "Is a directory"), (empty, "is empty")):
        with pytest.raises(StorageError, match=rf"storage_password_file .*{reason}") as failed:
            await RedisStorage.open(Settings(storage_url=valkey.url, storage_password_file=file), EXTENSIONS)
        assert failed.value.code is ErrorCode.INVALID_CONFIG
        assert "hidden" not in failed.value.message, "some people set the password instead of a path"


async def test_an_unreachable_server_is_reported() -> None:
    port = free_port()
    with pytest.raises(StorageError, match=rf"storage_url \(127.0.0.1:{port}: .*refused") as failed:
        await RedisStorage.open(Settings(storage_url=f"redis://127.0.0.1:{port}"), EXTENSIONS)
    assert failed.value.code is ErrorCode.BROKER_NOT_AVAILABLE


async def test_a_port_of_another_protocol_is_reported() -> None:
    async def greet(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"HTTP/1.1 400 Bad Request\r\n\r\n")
        await writer.drain()
        await reader.read()
        writer.close()

    async with await asyncio.start_server(greet, "127.0.0.1", 0) as server:
        port = server.sockets[0].getsockname()[1]
        with pytest.raises(StorageError, match=r"storage_url .*not a Redis reply"):
            await RedisStorage.open(Settings(storage_url=f"redis://127.0.0.1:{port}"), EXTENSIONS)


async def test_passwords_and_acl_users_are_accepted_and_wrong_ones_reported() -> None:
    with Server(password="first") as server:
        rules = ("on", ">sec:ret", "~rb:*", "&rb:*", "+@all", "-@dangerous", "+info", "-set")
        server.command("ACL", "SETUSER", "worker", *rules)
        for url in (server.url, server.unix_url, f"redis://worker:sec%3Aret@{server.address}"):
            async with opened(url) as storage:
                assert await storage.run(ONCE, keys_of("acl"), [1, b""]) == 1
        async with opened(f"redis://worker:sec%3Aret@{server.address}") as storage:
            with pytest.raises(Exception, match="CLUSTER_AUTHORIZATION_FAILED"):
                await storage.call(b"rb:x", "SET", "rb:x", 1)
        for wrong in (f"redis://:wrong@{server.address}", f"redis://{server.address}", f"redis://x:y@{server.address}"):
            with pytest.raises(StorageError, match="storage_url") as failed:
                await RedisStorage.open(Settings(storage_url=wrong), EXTENSIONS)
            assert failed.value.code is ErrorCode.CLUSTER_AUTHORIZATION_FAILED
        with pytest.raises(StorageError, match="database in storage_url"):
            await RedisStorage.open(Settings(storage_url=server.url + "/99"), EXTENSIONS)


async def test_a_database_number_is_selected(valkey: Server) -> None:
    async with opened(valkey.url + "/3") as storage:
        await storage.call(b"k", "SET", "k", 1)
    assert valkey.info("db3").startswith("keys=1")


async def test_a_unix_socket_can_be_used(redis7: Server) -> None:
    async with opened(redis7.unix_url) as storage:
        assert await storage.run(ONCE, keys_of("unix"), [1, b"x" * 10_000]) == 1
        assert [address for address, _ in await on_masters(storage, "PING")] == [redis7.socket_path]


@pytest.mark.needs("redis-server", "openssl")
async def test_tls_works_and_certificates_are_checked() -> None:
    with TlsServer() as server:
        assert isinstance(server, TlsServer)
        async with opened(server.tls_url, storage_tls_ca_file=server.certificate) as storage:
            calls = [storage.run(ONCE, keys_of("tls"), [n, b"x" * 300_000]) for n in range(1, 11)]
            assert await asyncio.gather(*calls) == list(range(1, 11))
        async with opened(server.tls_url, storage_tls_verify=False) as storage:
            assert await storage.call(b"k", "GET", "k") is None
        with pytest.raises(StorageError, match=r"storage_url .*certificate.*; fix: set storage_tls_ca_file.*reqs=none"):
            await RedisStorage.open(Settings(storage_url=server.tls_url), EXTENSIONS)
        with pytest.raises(StorageError, match="storage_url must begin with rediss"):
            await RedisStorage.open(Settings(storage_url=server.tls_url.replace("rediss", "redis")), EXTENSIONS)
        server.command("CONFIG", "SET", "tls-auth-clients", "yes")
        with pytest.raises(StorageError, match=r"storage_url .*; fix: set storage_tls_cert_file and storage_tls_key"):
            await RedisStorage.open(
                Settings(storage_url=server.tls_url, storage_tls_ca_file=server.certificate), EXTENSIONS
            )
    with pytest.raises(StorageError, match="storage_tls_ca_file"):
        await RedisStorage.open(Settings(storage_url="rediss://h", storage_tls_ca_file="/nonexistent"), EXTENSIONS)


async def test_a_replica_is_not_accepted_as_a_master(valkey: Server) -> None:
    with Server("--replicaof", f"127.0.0.1 {valkey.port}") as replica:
        with pytest.raises(StorageError, match=r"storage_url .*replica"):
            await RedisStorage.open(Settings(storage_url=replica.url), EXTENSIONS)
        async with opened(f"redis://{replica.address},{valkey.address}") as storage:
            assert await storage.call(b"k", "SET", "k", 1) == b"OK"
