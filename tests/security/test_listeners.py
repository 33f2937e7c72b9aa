"""The setting `listeners`: what it means, and what an operator reads after a mistake."""

import re
from typing import Any

import pytest

from redbroker.security.listeners import Listener, load_checked_listeners
from redbroker.settings.config import Settings, SettingsError


def test_without_listeners_there_is_one_at_host_and_port() -> None:
    [listener] = load_checked_listeners(Settings(host="::1", port=1, advertise="[::2]:0"))
    assert listener == Listener(name="kafka", protocol="plaintext", host="::1", port=1, advertised=("::2", 0))
    assert listener.get_advertised_address(4) == ("::2", 4)


def test_listeners_come_from_one_text_or_a_list(monkeypatch: pytest.MonkeyPatch) -> None:
    texts = "a=PLAINTEXT://[::1]:0", "b=sasl_plaintext://h:1,advertise=x.example:2"
    monkeypatch.setenv("REDBROKER_LISTENERS", " ".join(texts))
    assert load_checked_listeners(Settings.load()) == load_checked_listeners(Settings(listeners=texts))
    first, second = load_checked_listeners(Settings.load())
    assert (first.host, first.port, first.requires_login, second.requires_login) == ("::1", 0, False, True)
    assert second.get_advertised_address(5) == ("x.example", 2)


@pytest.mark.parametrize(
    ("settings", "sentence"),
    [
        ({"listeners": "public://:9092"}, "write NAME=PROTOCOL://HOST:PORT"),
        ({"listeners": "a=http://h:9092"}, "http is no protocol"),
        ({"listeners": "a=plaintext://h"}, "'h' is no address"),
        ({"listeners": "a=plaintext://h:70000"}, "is no address"),
        ({"listeners": "a=plaintext://h:1,advertise=$HOST:1"}, "is no address"),
        ({"listeners": "a=plaintext://h:1,advertised=h:2"}, "advertised is no option"),
        ({"listeners": "a=plaintext://h:1 a=plaintext://h:2"}, "two listeners have the name a"),
    ],
)
def test_a_mistake_is_named(settings: dict[str, Any], sentence: str) -> None:
    with pytest.raises(SettingsError, match=re.escape(sentence)):
        load_checked_listeners(Settings(**settings))


def test_listeners_replace_the_address_that_the_image_sets(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("REDBROKER_HOST", "0.0.0.0")
    monkeypatch.setenv("REDBROKER_PORT", "9092")
    [listener] = load_checked_listeners(Settings(listeners="a=sasl_ssl://h:1"))
    assert (listener.host, listener.port) == ("h", 1)


@pytest.mark.parametrize(
    "settings",
    [
        {"host": "0.0.0.0"},
        {"host": ""},
        {"host": "10.0.0.1"},
        {"listeners": "a=ssl://kafka.example.com:1"},
        {"listeners": "a=ssl://[::]:1,client_auth=requested"},
        {"listeners": "a=plaintext://127.0.0.1:1 b=plaintext://h:2"},
    ],
)
def test_other_machines_need_a_login_unless_the_settings_allow_them(settings: dict[str, Any]) -> None:
    with pytest.raises(SettingsError, match=r"sasl_ssl://HOST:PORT\), or set allow_anonymous = true"):
        load_checked_listeners(Settings(**settings))
    assert load_checked_listeners(Settings(**settings, allow_anonymous=True))


@pytest.mark.parametrize(
    "settings",
    [
        {},
        {"host": "localhost"},
        {"host": "127.1.2.3"},
        {"host": "::1"},
        {"listeners": "a=sasl_plaintext://h:1"},
        {"listeners": "a=ssl://h:1,client_auth=required"},
    ],
)
def test_other_listeners_need_no_permission(settings: dict[str, Any]) -> None:
    assert load_checked_listeners(Settings(**settings))
