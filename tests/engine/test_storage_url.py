"""The folder of an embedded server, and URLs in messages."""

from pathlib import Path

import pytest

from redbroker.base.errors import KafkaError
from redbroker.engine.redis.target import parse_target
from redbroker.engine.storage_url import embedded_directory, format_storage_name, url_with_voters
from redbroker.settings.config import Settings


def test_the_default_folder_is_in_the_users_data_folder(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_DATA_HOME", "/data")
    assert embedded_directory("embedded:") == Path("/data/redbroker")
    assert embedded_directory("embedded:here") == tmp_path / "here"
    assert embedded_directory("embedded:///abs") == Path("/abs")
    monkeypatch.delenv("XDG_DATA_HOME")
    monkeypatch.setenv("HOME", "/home/user")
    assert embedded_directory("embedded:") == Path("/home/user/.local/share/redbroker")


def test_a_folder_as_other_files_hand_it_over(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", "/home/user")
    for text in ("$HOME/a b", " /home/user/a b", "'/home/user/a b'", "~/a b"):
        assert embedded_directory(f"embedded:{text}") == Path("/home/user/a b")
    (tmp_path / "$HOME").mkdir()
    assert embedded_directory("embedded:$HOME") == tmp_path / "$HOME"


@pytest.mark.parametrize(
    ("url", "name"),
    [
        ("redis://host:1/2", "redis://host:1/2"),
        ("redis://user:secret@host", "redis://user:…@host"),
        ("redis://secret@host", "redis://…@host"),
        ("redis+sentinel://a,b/main?sentinel_password=secret", "redis+sentinel://a,b/main?…"),
        ("redis+sentinel://a,b/main?sentinel_password=sec@ret", "redis+sentinel://…"),
        ("redis://host?password=secret", "redis://host?…"),
        ("redis://user:sec?ret@host", "redis://…"),
        ("redis://user:sec://ret@host", "redis://user:…@host"),
        ("user:secret@host", "…"),
        ("redis://user:sec", "redis://…"),
        ("redis://host:1,password=secret", "redis://…"),
        ("sentinel://secret@a:1;sentinel://secret@b:1", "sentinel://…@b:1"),
        ("unix:///run/redis.sock?db=2", "unix:///run/redis.sock?db=2"),
        ("unix://:secret@/run/redis.sock", "unix://:…@/run/redis.sock"),
        ("redis://host:1/secret", "redis://…"),
        ("redis://host:1/0/secret", "redis://…"),
        ("redis://host:1/12345678", "redis://…"),
        ("redis://user:sec@host:ret", "redis://…"),
        ("redis://host:1@user:secret", "redis://…"),
        ("redis://host:1 secret", "redis://…"),
        ("redis://user%3Asecret%40host", "redis://…"),
        ("redis+sentinel://host/main/secret", "redis+sentinel://…"),
        ("kafka://host:1/secret", "kafka://…"),
        ("sec://ret", "…"),
        ("embedded:/data", "embedded:/data"),
    ],
)
def test_messages_name_the_storage_without_its_passwords(url: str, name: str) -> None:
    assert format_storage_name(url) == name


@pytest.mark.parametrize(
    "url",
    [
        "redis://",
        "redis:///2",
        "redis://:6379",
        "valkeys://a.example.com:1, b_2:2//",
        "redis://[::1]:1?db=3",
        "redis://a:1/3;redis://b:2",
        "redis+sentinel://a:1,b/my-master/2",
        "redis+socket:///run/a b.sock",
        "kafka://a:1,kafka://b:2",
        "kafka+sasl_ssl://a:1 b:2/",
    ],
)
def test_a_valid_url_without_a_login_is_its_own_name(url: str) -> None:
    assert format_storage_name(url) == url


@pytest.mark.parametrize(
    ("known", "url"),
    [
        ({}, "redis+voters://a:1,b"),
        ({"storage_tls_ca_file": "ca.pem"}, "rediss+voters://a:1,b"),
        ({"storage_url": "redis://c", "storage_tls_ca_file": "ca.pem"}, "redis+voters://a:1,b"),
        ({"storage_url": "rediss://user:p%40@c:1/0"}, "rediss+voters://user:p%40@a:1,b"),
        ({"storage_url": "redis+sentinel://:p@c/m?sentinel_password=s"}, "redis+voters://:p@a:1,b"),
        (
            {"storage_url": "valkeys://c?db=0&password=p&ssl_ca_certs=c"},
            "rediss+voters://a:1,b?password=p&ssl_ca_certs=c",
        ),
        ({"storage_url": "sentinel://:p@c;sentinel://:p@d?master_name=m"}, "redis+voters://:p@a:1,b"),
        ({"storage_url": "rediss+voters://c?voters_password=v"}, "rediss+voters://a:1,b?voters_password=v"),
    ],
)
def test_new_voters_have_the_login_of_the_storage(known: dict[str, str], url: str) -> None:
    assert url_with_voters(Settings(**known), "a:1,b") == url
    assert url_with_voters(Settings(**known), "redis+voters://d") == "redis+voters://d"


@pytest.mark.parametrize(
    "url",
    ["unix:///run/r.sock&password=secret", "unix:///r,Password=secret", "redis+sentinel://a/main&password=secret"],
)
def test_a_password_in_the_path_is_rejected_before_an_error_can_name_that_path(url: str) -> None:
    with pytest.raises(KafkaError, match=r"as in \?password=") as raised:
        parse_target(Settings(storage_url=url))
    assert "secret" not in str(raised.value) + format_storage_name(url)


@pytest.mark.parametrize("url", ["unix:///run/passwords/r.sock?password=secret", "redis://:password=x@a"])
def test_a_password_at_its_place_is_accepted(url: str) -> None:
    assert parse_target(Settings(storage_url=url)).access.password in ("secret", "password=x")
