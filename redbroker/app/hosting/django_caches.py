"""Refuses a Redis database that is also a cache of Django, because `cache.clear()` runs FLUSHDB."""

import re
from urllib.parse import parse_qs, urlsplit

from django import conf

from redbroker.security.addresses import is_loopback
from redbroker.settings.config import SettingsError

SCHEMES = ("redis", "rediss", "valkey", "valkeys", "unix")
SHARED_DATABASE = (
    "Django's cache {alias!r} uses the same Redis database as RedBroker, so cache.clear() would delete all topics and"
    " jobs. Fix: in CACHES, give its LOCATION another database number, or another Redis."
)


def check_caches(storage_url: str) -> None:
    """Raise `SettingsError` if a cache in Django's settings names the database of this URL."""
    database = _identify_database(storage_url)
    if database is None or not conf.settings.configured:
        return
    for alias, cache in conf.settings.CACHES.items():
        location = cache.get("LOCATION", "")
        urls = location if isinstance(location, list | tuple) else re.split("[;,]", str(location))
        options = cache.get("OPTIONS") or {}
        default_number = options.get("db", options.get("DB", 0))
        if any(_identify_database(str(url), default_number) == database for url in urls):
            raise SettingsError(SHARED_DATABASE.format(alias=alias))


def _identify_database(url: str, default_number: object = 0) -> tuple[str, str] | None:
    """Return the server and the database number in the URL of a single Redis, or None for any other URL."""
    try:
        parts = urlsplit(url)
        port = parts.port or 6379
    except ValueError:  # it has several hosts
        return None
    if parts.scheme not in SCHEMES:
        return None
    number = parse_qs(parts.query).get("db", [""])[0]
    if parts.scheme == "unix":
        return parts.path, number or str(default_number)
    host = parts.hostname or "localhost"
    if is_loopback(host):
        host = "localhost"
    return f"{host}:{port}", number or parts.path.strip("/") or str(default_number)
