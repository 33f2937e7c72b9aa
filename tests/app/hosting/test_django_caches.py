"""An app does not start in the Redis database that Django's `cache.clear()` empties."""

import contextlib
from types import SimpleNamespace
from typing import Any

import django.db  # noqa: F401 - an app looks at the caches only in a process with Django
import pytest

from redbroker import RedBroker
from redbroker.app.hosting import django_caches
from redbroker.settings.config import SettingsError


def set_cache(monkeypatch: pytest.MonkeyPatch, **cache: Any) -> None:
    monkeypatch.setattr(django_caches.conf, "settings", SimpleNamespace(configured=True, CACHES={"default": cache}))


@pytest.mark.parametrize(
    ("cache", "is_shared"),
    [
        ({"LOCATION": "redis://localhost"}, True),
        ({"LOCATION": ["redis://:secret@127.0.0.1:6379/0", "redis://127.0.0.1:6380"]}, True),
        ({"LOCATION": "redis://127.0.0.1/1"}, False),
        ({"LOCATION": "redis://127.0.0.1?db=1"}, False),
        ({"LOCATION": "redis://127.0.0.1", "OPTIONS": {"db": 1}}, False),
        ({"LOCATION": "redis://127.0.0.1:6380"}, False),
        ({"LOCATION": "127.0.0.1:11211"}, False),
        ({}, False),
    ],
)
def test_only_the_same_database_counts(monkeypatch: pytest.MonkeyPatch, cache: dict[str, Any], is_shared: bool) -> None:
    set_cache(monkeypatch, **cache)
    with pytest.raises(SettingsError) if is_shared else contextlib.nullcontext():
        django_caches.check_caches("redis://127.0.0.1:6379/0")


async def test_an_app_is_refused_unless_its_data_may_be_lost(monkeypatch: pytest.MonkeyPatch, valkey: Any) -> None:
    set_cache(monkeypatch, LOCATION=valkey.url)
    with pytest.raises(SettingsError, match="another database number"):
        async with RedBroker(valkey.url, storage_disposable=False):
            pass
    async with RedBroker(valkey.url, storage_disposable=True):
        pass
    async with RedBroker(valkey.url, storage_disposable=False).test():
        pass
