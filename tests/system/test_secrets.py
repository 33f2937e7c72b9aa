"""No output contains a password of Redis, or four of its characters: worker, commands, metrics, Kafka responses."""

import urllib.request
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import quote

import pytest
from confluent_kafka.admin import AdminClient, ConfigResource, ResourceType

from examples.processes import Process
from redbroker.engine.redis.target import parse_target
from redbroker.settings.config import Settings, SettingsError
from tests.support.clusters import Sentinels, a_sentinel
from tests.support.command import command
from tests.support.servers import Server, wait_until

pytestmark = pytest.mark.slow


SECRET = "Zq7#xK9%Wv:2@Jh/5 Rt&8=Lp+3'Yd$6"
UNESCAPED = "Zq7#xK9%Wv:2@Jh/5?Rt&8=Lp+3"
"""A URL with this password is rejected, because of the `?`."""


def parts(secret: str) -> Iterator[str]:
    for text in (secret, quote(secret, safe="")):
        yield from (text[at : at + 4] for at in range(len(text) - 3))


def check(output: str) -> None:
    assert output, "there must be an output to search"
    found = {part for secret in (SECRET, UNESCAPED) for part in parts(secret) if part in output}
    assert not found, output


@pytest.fixture(autouse=True)
def debug(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("REDBROKER_LOG_LEVEL", "debug")
    monkeypatch.setenv("REDBROKER_STORAGE_START_MS", "0")


@pytest.fixture
def secured() -> Iterator[Server]:
    """A server whose default user has the password."""
    with Server("--appendonly", "yes") as server:
        server.command("CONFIG", "SET", "requirepass", SECRET)
        server.password = SECRET
        yield server


def test_a_worker_shows_no_password(secured: Server, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    file = tmp_path / "password"
    file.write_text(SECRET)
    in_url = f"redis://:{quote(SECRET, safe='')}@{secured.address}"
    for storage, password_file in ((in_url, None), (f"redis://{secured.address}", file)):
        if password_file:
            monkeypatch.setenv("REDBROKER_STORAGE_PASSWORD_FILE", str(file))
        lines: list[str] = []
        words = ("worker", "--storage", storage, "--port", "0", "--http-port", "0")
        worker = Process(*words, listener=lines.append)
        try:
            admin = AdminClient({"bootstrap.servers": worker.address})
            broker = ConfigResource(ResourceType.BROKER, str(next(iter(admin.list_topics(timeout=10).brokers))))
            [configs] = [each.result(10) for each in admin.describe_configs([broker]).values()]
            check(str({name: entry.value for name, entry in configs.items()}))
            check(urllib.request.urlopen(f"http://{worker.http}/metrics").read().decode())
            secured.command("CONFIG", "SET", "requirepass", "another")
            secured.password = "another"
            secured.command("CLIENT", "KILL", "TYPE", "normal", "SKIPME", "yes")
            wait_until(lambda: "rejected the password" in "".join(lines), what="the worker reports the login")  # noqa: B023
        finally:
            secured.command("CONFIG", "SET", "requirepass", SECRET)
            secured.password = SECRET
            worker.stop()
        check("".join(lines))


def test_commands_show_no_password(secured: Server, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    right = quote(SECRET, safe="")
    wrong = quote(UNESCAPED, safe="")
    away = "redis://127.0.0.1:1"
    for storage in (
        f"redis://:{right}@{secured.address}",
        f"redis://:{wrong}@{secured.address}",
        f"redis://:{right}@127.0.0.1:1",
        f"redis://:{UNESCAPED}@{secured.address}",
        f"redis://{secured.address}?password={right}",
        f"{right}@host:x",
        f"redis://{right}@{secured.address}",
        f"redis+sentinel://127.0.0.1:1/main?sentinel_password={right}",
        SECRET,
    ):
        for words in (["doctor"], ["topic", "list"]):
            result = command(*words, "--storage", storage)
            check(result.out + result.err)
    monkeypatch.setenv("REDBROKER_STORAGE_PASSWORD_FILE", SECRET)  # the password instead of a path
    result = command("doctor", "--storage", away)
    check(result.out + result.err)


def test_a_server_that_repeats_the_password_in_its_error() -> None:
    with Server("--rename-command", "AUTH", "LOGIN") as server:
        result = command("doctor", "--storage", f"redis://:{quote(SECRET, safe='')}@{server.address}")
    assert "does not accept AUTH" in result.err
    check(result.err)


def test_a_sentinel_with_a_password(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    file = tmp_path / "password"
    file.write_text(SECRET)
    watched: Sentinels
    with a_sentinel() as watched:
        watched.sentinel.command("ACL", "SETUSER", "default", "resetpass", f">{SECRET}")
        monkeypatch.setenv("REDBROKER_STORAGE_SENTINEL_PASSWORD_FILE", str(file))
        accepted = command("doctor", "--storage", watched.url)
        assert accepted.code in (0, 3), accepted.err
        file.write_text(UNESCAPED)
        rejected = command("doctor", "--storage", watched.url)
        assert "storage_sentinel_password_file" in rejected.err
        check(accepted.out + accepted.err + rejected.err)


def test_settings_show_no_password(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    settings = Settings(storage_url=f"redis://:{quote(SECRET, safe='')}@host")
    check(repr(settings) + str(settings) + repr(parse_target(settings)))
    file = tmp_path / "redbroker.toml"
    file.write_text(f'storage_url = ["{SECRET}"]')
    monkeypatch.delenv("REDBROKER_STORAGE_URL")  # it would override the file
    monkeypatch.setenv("REDBROKER_CONFIG", str(file))
    with pytest.raises(SettingsError, match="storage_url is wrong") as raised:
        Settings.load()
    check(str(raised.value))
