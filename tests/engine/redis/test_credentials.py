"""Logins that expire: connections use the present one, and open ones log in again."""

import asyncio
import threading
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest
import redis.credentials
from redis.credentials import CredentialProvider, UsernamePasswordCredentialProvider

from redbroker import Admin, Consumer, Producer, RedBroker
from redbroker.app.wiring.engine import EXTENSIONS
from redbroker.base.errors import ErrorCode
from redbroker.blocking import Producer as BlockingProducer
from redbroker.engine.redis import credentials, login_renewal
from redbroker.engine.redis.connection import open_connection
from redbroker.engine.redis.credentials import Credentials
from redbroker.engine.redis.exposure import accepts_anyone
from redbroker.engine.redis.storage import RedisStorage
from redbroker.engine.redis.target import parse_target
from redbroker.engine.storage import Address, StorageError
from redbroker.settings.config import Settings, SettingsError
from tests.support.clusters import a_master
from tests.support.servers import Server
from tests.support.storages import Load, opened
from tests.support.waiting import until


class Provider(CredentialProvider):
    """Returns `login`, or raises it."""

    def __init__(self, *login: str) -> None:
        self.login: tuple[str, ...] | Exception = login
        self.calls = 0

    def get_credentials(self) -> tuple[str, ...]:
        self.calls += 1
        if isinstance(self.login, Exception):
            raise self.login
        return self.login


class Streaming(Provider, redis.credentials.StreamingCredentialProvider):
    """Reports a new login, as that of redis-entraid does."""

    def on_next(self, callback: Callable[[object], None]) -> None:
        self.report = callback

    def on_error(self, callback: Callable[[Exception], None]) -> None:
        pass

    def is_streaming(self) -> bool:
        return True


def users_of(server: Server) -> set[str]:
    """The users of all open connections that send commands."""
    clients = server.command("CLIENT", "LIST", "TYPE", "normal").decode().splitlines()
    return {each.partition(" user=")[2].partition(" ")[0] for each in clients if "name=redbroker" in each}


async def test_open_connections_log_in_again_under_load(caplog: pytest.LogCaptureFixture) -> None:
    """Replies stay in order, and no connection is lost when the old login ends."""
    with a_master() as (server, _):
        for user in ("first", "second"):
            server.command("ACL", "SETUSER", user, "on", f">token-of-{user}", "~*", "&*", "+@all")
        provider = Streaming("first", "token-of-first")
        async with opened(server.url, credential_provider=provider) as storage:
            async with Load(storage, ["a", "b"]) as load, Load(storage, ["c", "d"], replicas=1) as acked:
                assert users_of(server) == {"first"}
                provider.login = ("second", "token-of-second")
                threading.Thread(target=provider.report, args=(None,)).start()
                await until(lambda: users_of(server) == {"second"})
                server.command("ACL", "DELUSER", "first")  # closes its connections
                await asyncio.gather(load.goes_on(), acked.goes_on())
            assert load.errors + acked.errors == []
            assert storage.stats.lost == 0
            await load.check()
            await acked.check()
    assert "token-of" not in caplog.text


async def test_a_changed_password_file_is_used_for_open_connections(
    valkey: Server, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(login_renewal, "RENEW_S", 0.02)
    valkey.command("ACL", "SETUSER", "changing", "on", ">old", "~*", "&*", "+@all")
    file = tmp_path / "password"
    file.write_text("old")
    async with opened(f"redis://changing@{valkey.address}", storage_password_file=file) as storage:
        file.write_text("new-secret")
        await until(lambda: "An open connection keeps its login" in caplog.text)  # the server does not know it yet
        valkey.command("ACL", "SETUSER", "changing", "resetpass", ">new-secret")
        connection = storage.masters.list_connections()[0][1]
        await until(lambda: connection.login == ("changing", b"new-secret"))
        assert await storage.call(b"k", "SET", "k", 1) == b"OK"
        assert storage.stats.lost == 0
    valkey.command("ACL", "DELUSER", "changing")
    assert "new-secret" not in caplog.text


async def test_a_connection_that_is_lost_meanwhile_does_not_delay_the_others(valkey: Server) -> None:
    provider = Provider("default", "old")
    address = Address("127.0.0.1", valkey.port)
    access = parse_target(Settings(storage_url=valkey.url, credential_provider=provider)).access
    lost, kept = [await open_connection(address, access, timeout_s=10) for _ in range(2)]
    lost.abort(ConnectionError("as a test"))
    await lost.closed.wait()
    provider.login = ("default", "new")
    access.credentials.expire()
    access.credentials.changed.set()
    renewing = asyncio.create_task(login_renewal.renew_logins(access, lambda: [(address, lost), (address, kept)]))
    await until(lambda: kept.login == ("default", b"new"), timeout_s=2)
    renewing.cancel()
    kept.abort(ConnectionError("done"))


async def test_a_provider_that_fails_or_blocks_is_reported_and_asked_again(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(credentials, "RETRY_S", 0.05)
    provider = Provider()
    provider.login = OSError("no answer to https://sts.example.com/?Signature=secret")
    read = Credentials(provider)
    with pytest.raises(StorageError, match="credential_provider failed with OSError") as failed:
        await read.login()
    assert failed.value.code is ErrorCode.BROKER_NOT_AVAILABLE, "which is tried again at the start"
    provider.login = ("token",)
    read.expire()
    assert await read.login() == ("", b"token")

    free = threading.Event()
    monkeypatch.setattr(credentials, "SLOW_S", 0.05)
    monkeypatch.setattr(provider, "get_credentials", lambda: free.wait() and ("user", "new"))
    read.expire()
    assert await read.login() == ("", b"token"), "the last login stays in use"
    await until(lambda: "credential_provider has not returned a login" in caplog.text)
    free.set()
    await until(lambda: read._login == ("user", b"new"))
    assert "secret" not in caplog.text


async def test_a_provider_that_hangs_is_asked_again_in_another_thread(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("SLOW_S", "FIRST_S", "RETRY_S", "HUNG_S"):
        monkeypatch.setattr(credentials, name, 0.02)
    free = threading.Event()
    provider = Provider("user", "token")
    monkeypatch.setattr(credentials, "THREADS_MAX", 2)
    read = Credentials(provider)
    monkeypatch.setattr(provider, "get_credentials", free.wait)
    before = threading.active_count()
    for _ in range(9):
        with pytest.raises(StorageError, match="credential_provider"):
            await read.login()
        read.expire()
    assert threading.active_count() - before == 2
    free.set()
    await until(lambda: threading.active_count() == before)
    monkeypatch.undo()
    assert await read.login() == ("user", b"token")


@pytest.mark.parametrize(
    ("returned", "expected"),
    [
        ((b"user", b"token"), ("user", b"token")),
        (["user", "token"], ("user", b"token")),
        ((None, "token"), ("", b"token")),
        ("token", "returned str, but must return a tuple: (user, password)"),
        (None, "returned NoneType"),
        ((), "returned tuple"),
        (("user", None), "returned tuple"),
        ((7, "token"), "returned tuple"),
        (("user", "token", 60), "returned tuple"),
        (SystemExit(1), "failed with SystemExit"),
        (StopIteration(), "failed with StopIteration"),
    ],
    ids=str,
)
async def test_what_a_provider_may_return(returned: object, expected: object) -> None:
    def get() -> object:
        if isinstance(returned, BaseException):
            raise returned
        return returned

    read = Credentials(provider := Provider())
    provider.get_credentials = get  # type: ignore[method-assign, assignment]
    if isinstance(expected, tuple):
        assert await read.login() == expected
    else:
        with pytest.raises(StorageError) as failed:
            await read.login()
        assert str(expected) in failed.value.message


async def test_a_provider_may_be_asynchronous_or_named() -> None:
    class Asynchronous(CredentialProvider):
        async def get_credentials_async(self) -> tuple[str, str]:
            return "user", "token"

    assert await Credentials(Asynchronous()).login() == ("user", b"token")
    assert await Credentials(UsernamePasswordCredentialProvider("user", "token")).login() == ("user", b"token")
    assert await Credentials(UsernamePasswordCredentialProvider(password="token")).login() == ("", b"token")
    assert await Credentials(f"{__name__}:named").login() == ("named", b"token")
    for wrong in ("no_such_module:x", f"{__name__}:missing", "os:getcwd", "user:password", "user:pass!word"):
        with pytest.raises(StorageError, match=r"credential_provider cannot .*; fix: name a function") as failed:
            Credentials(wrong)
        assert "word" not in failed.value.message
    with pytest.raises(SettingsError, match="expected MODULE:FUNCTION"):
        Settings(credential_provider=5)
    with pytest.raises(StorageError, match="there is a password, too"):
        await RedisStorage.open(Settings(storage_url="redis://:x@h", credential_provider="a:b"), EXTENSIONS)


def named() -> Provider:
    return Provider("named", "token")


async def test_a_rejected_login_is_reported() -> None:
    with Server(password="other") as server:
        settings = Settings(storage_url=f"redis://{server.address}", credential_provider=Provider("default", "hidden"))
        with pytest.raises(StorageError, match="rejected the login of the credential_provider") as rejected:
            await RedisStorage.open(settings, EXTENSIONS)
        assert "hidden" not in rejected.value.message
        address = Address("127.0.0.1", server.port)
        access = parse_target(settings).access
        assert not await accepts_anyone(address, replace(access, credentials=Credentials(Provider("other"))))


async def test_every_client_accepts_a_provider(valkey: Server) -> None:
    valkey.command("ACL", "SETUSER", "named", "on", ">token", "~*", "&*", "+@all")
    for client in (Producer, Admin, RedBroker, partial(Consumer, "orders")):
        provider = named()
        async with client(storage=valkey.url, credential_provider=provider):
            assert users_of(valkey) == {"named"}
        assert provider.calls == 1
    with BlockingProducer(valkey.url, credential_provider=provider):
        assert users_of(valkey) == {"named"}
    valkey.command("ACL", "DELUSER", "named")
