"""Who else can use Redis: rules for servers on other machines, and checks of real servers."""

import pytest

from redbroker.engine.redis.exposure import accepts_anyone, check_encryption, check_exposure, check_version
from redbroker.engine.redis.target import Access, parse_target
from redbroker.engine.redis.tls import StorageTls
from redbroker.engine.storage import Address
from redbroker.settings.config import Settings
from tests.support.command import command
from tests.support.servers import Server
from tests.support.storages import opened

DATABASE = Address("10.0.0.5", 6379)


def test_a_connection_to_another_machine_must_be_encrypted_and_verified() -> None:
    tls = Access(StorageTls(Settings()))
    [plain] = check_encryption(DATABASE, Access(), Settings())
    assert "not encrypted" in plain.sentence
    assert list(check_encryption(DATABASE, tls, Settings())) == []
    [unverified] = check_encryption(DATABASE, tls, Settings(storage_tls_verify=False))
    assert "storage_tls_verify is false" in unverified.sentence


@pytest.mark.parametrize(
    ("name", "version", "update"),
    [
        ("redis", "7.0.15", "redis 7.2.16"),
        ("redis", "7.4.9", "redis 7.4.11"),
        ("redis", "8.0.6", "redis 8.2.9"),
        ("redis", "8.6.3", "redis 8.6.6"),
        ("redis", "8.6.6", ""),
        ("redis", "8.8.1", "redis 8.8.2"),
        ("redis", "8.10.0", "redis 8.10.1"),
        ("redis", "8.12.0", ""),
        ("redis", "9.0.0", ""),
        ("valkey", "8.1.7", "valkey 8.1.9"),
        ("valkey", "8.1.9", ""),
        ("valkey", "9.0.4", "valkey 9.0.5"),
        ("valkey", "8.0.9", "valkey 8.0.10"),
        ("valkey", "9.1.1", "valkey 9.1.2"),
        ("valkey", "9.1.2", ""),
        ("other", "1.0.0", ""),
        ("redis", "", ""),
    ],
)
def test_versions_with_serious_holes_are_found(name: str, version: str, update: str) -> None:
    info = {"redis_version": "7.2.4", "server_name": name, f"{name}_version": version}
    found = list(check_version("s", info))
    assert [finding.fix for finding in found] == ([f"update to {update} or later"] if update else [])


@pytest.mark.parametrize(("version", "fix"), [("9.1.2", "update to valkey 9.1.3 or later"), ("9.1.3", None)])
def test_a_cluster_has_one_more_hole(version: str, fix: str | None) -> None:
    info = {"server_name": "valkey", "valkey_version": version, "server_mode": "cluster"}
    assert [finding.fix for finding in check_version("s", info)] == ([fix] if fix else [])


async def test_a_server_without_a_password_accepts_anyone(valkey: Server) -> None:
    address = Address("127.0.0.1", valkey.port)
    with Server(password="secret") as closed:
        assert await accepts_anyone(address, Access())
        assert await accepts_anyone(address, Access(None, "", "unused"))
        assert not await accepts_anyone(
            Address("127.0.0.1", closed.port), parse_target(Settings(storage_url=closed.url)).access
        )


@pytest.mark.parametrize("server", ["valkey", "redis7"])
async def test_permissions_that_are_not_needed_are_found(server: str, request: pytest.FixtureRequest) -> None:
    redis: Server = request.getfixturevalue(server)
    url = f"redis://redbroker:secret@{redis.address}"

    async def findings() -> str:
        async with opened(url) as storage:
            return " ".join(map(str, await check_exposure(storage, Settings(storage_url=url))))

    try:
        redis.command(*command("doctor", "--redis-acl", "worker").out.split(), ">secret")
        redis.command("ACL", "LOG", "RESET")
        assert "may also run" not in await findings()
        redis.command("ACL", "SETUSER", "redbroker", "+flushall")
        assert "may also run FLUSHALL:" in await findings()
        redis.command("ACL", "SETUSER", "redbroker", "+@all", "~*")
        assert "ACL SETUSER" in (found := await findings()) and "commands on all keys" in found
        assert redis.command("ACL", "LOG") == []
    finally:
        redis.command("ACL", "DELUSER", "redbroker")


async def test_an_ignored_option_is_a_note(valkey: Server) -> None:
    async with opened(url := f"{valkey.url}?db=0&socket_timeout=5") as storage:
        [note] = await check_exposure(storage, Settings(storage_url=url))
    assert (note.level, note.sentence) == ("note", "ignored: socket_timeout")


async def test_nothing_is_reported_for_a_local_server_with_its_default_user(valkey: Server) -> None:
    async with opened(valkey.url) as storage:
        assert await check_exposure(storage, Settings(storage_url=valkey.url)) == []
