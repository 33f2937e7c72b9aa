"""Reads the setting `storage_url`: the addresses of Redis, and how to log in.

    redis://[user[:password]@]host[:port][,host:port…][/db]      rediss:// with TLS
    unix://[user[:password]@]/path/of/socket[?db=n]
    redis+sentinel://[user[:password]@]host[:port],…/master-name[/db]     rediss+sentinel://
    redis+voters://[user[:password]@]host[:port],…                        rediss+voters://

If there are several hosts, one that replies is enough. User and password may be percent-encoded. Sentinels and voters
can have credentials of their own: `?sentinel_username=…&sentinel_password=…` or `?voters_password=…`.
The forms and options of redis-py, valkey-py and Celery work too: see `plain_url` and `url_options.py`.

Passwords can also be in files, or come from a `credential_provider`. They are read again for new connections, so a new
password needs no restart.
"""

from __future__ import annotations

import asyncio
import logging
import re
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING
from urllib.parse import unquote

from redbroker.base.text_files import password_in
from redbroker.engine.redis.credentials import Credentials, Login
from redbroker.engine.redis.local_password import password_for
from redbroker.engine.redis.tls import StorageTls
from redbroker.engine.redis.url_options import ESCAPES, IGNORED, log_once, read_options
from redbroker.engine.redis.url_options import wrong as wrong
from redbroker.engine.storage import Address
from redbroker.engine.storage_url import plain_url, redacted, uses_tls

if TYPE_CHECKING:
    from redbroker.settings.config import Settings

REDIS_PORT = 6379
SENTINEL_PORT = 26379
VOTER_PORT = 6400
SCHEMES = ("redis", "rediss", "unix", "sentinel", "redis+sentinel", "rediss+sentinel", "redis+voters", "rediss+voters")
PASSWORD_BYTES_MAX = 65_536
FORMS = (
    "embedded:[DIR], redis://host:port, rediss://…, unix:///path, redis+sentinel://host:port/name or"
    " redis+voters://host:port"
)


@dataclass(frozen=True, slots=True)
class Access:
    """What a connection needs to log in."""

    tls: StorageTls | None = None
    username: str = ""
    password: str = field(default="", repr=False)
    database: int = 0
    password_file: Path | None = None
    setting: str = "storage_password_file"
    """The name of the setting that contains `password_file`."""
    credentials: Credentials | None = None
    """Returns the login instead, and it can expire."""
    optional: bool = False
    """The user has given no password: this one was found, and the server may have none."""

    @property
    def source(self) -> str:
        """The setting to change if the password is wrong."""
        if self.credentials is not None:
            return "credential_provider"
        return self.setting if self.password_file is not None else "storage_url"

    @property
    def can_change(self) -> bool:
        """Whether the login can change while connections are open."""
        return self.credentials is not None or self.password_file is not None

    async def login(self) -> Login:
        """The user and the password as they are now. Raises `StorageError`."""
        if self.credentials is not None:
            username, password = await self.credentials.login()
            return username or self.username, password
        # A thread reads the file, because a network file system can hang.
        password = await asyncio.to_thread(self.read_password) if self.password_file else self.read_password()
        return self.username, password

    def read_password(self) -> bytes:
        """The password as it is now, without the line end of its file. Raises `StorageError`.

        The error does not name the file, because some people set the password itself instead of a path.
        """
        if self.password_file is None:
            return self.password.encode()
        try:
            with self.password_file.open("rb") as file:
                password = password_in(file.read(PASSWORD_BYTES_MAX))
        except (OSError, ValueError) as error:
            reason = error.strerror if isinstance(error, OSError) else "its name is wrong"
            raise wrong(f"The file of {self.setting} cannot be read: {reason}.") from None
        if not password:
            raise wrong(f"The file of {self.setting} is empty.")
        return password


@dataclass(frozen=True, slots=True)
class Target:
    """A parsed `storage_url`. `sentinel`: the name of the master, if the seeds are Sentinels."""

    seeds: tuple[Address, ...]
    access: Access
    sentinel: str = ""
    voters: bool = False
    """The seeds are the voters of a quorum."""
    seed_access: Access = Access()
    """How to log in at Sentinels or voters."""


def parse_target(settings: Settings, *, find_password: bool = True) -> Target:
    """Parse `storage_url` and the settings `storage_tls_*`. Raises `StorageError`.

    `find_password`: without a password, look for that of a local cluster.
    """
    url = plain_url(settings.storage_url)
    scheme, separator, rest = url.partition("://")
    if not separator or scheme not in SCHEMES:
        raise wrong(f"storage_url must be one of {FORMS}.")
    if f";{scheme}://" in rest:
        raise wrong("storage_url is a list of URLs with different logins or databases; fix: give each the same.")
    options = read_options(url)
    rest = rest.partition("?")[0]
    if ignored := ", ".join(name for name in options if name in IGNORED):
        log_once(logging.INFO, f"These options of storage_url have no meaning here, and are ignored: {ignored}.")
    credentials, _, place = ("", "", rest) if url.startswith("unix:///") else rest.rpartition("@")
    username, _, password = map(unquote, credentials.partition(":"))
    username = username or options.get("username", "")
    password = password or options.get("password", "")
    hosts, *path = [place] if scheme == "unix" else place.rstrip("/").split("/")
    if scheme in ("redis", "rediss") and re.fullmatch(r"(:\d+)?", hosts):
        hosts = f"localhost{hosts}"
        log_once(logging.WARNING, "storage_url names no host, so localhost is used.")
    tls = None
    for_tls = {name: value for name, value in options.items() if name.startswith("ssl_")}
    if uses_tls(url):
        tls = StorageTls(settings, [_address(url, host, REDIS_PORT).host for host in hosts.split(",")], for_tls)
    elif for_tls:
        raise wrong(f"storage_url has {min(for_tls)}, but no TLS; fix: begin it with rediss://, or remove the option.")
    sentinel = path.pop(0) if scheme.endswith("+sentinel") and path else ""
    if scheme == "sentinel" and not (sentinel := options.get("master_name", "")):
        raise wrong("storage_url lacks the master's name; fix: add ?master_name=NAME, from Celery's transport options.")
    database = options.get("db") or options.get("virtual_host", "").lstrip("/")
    if path and database not in ("", path[0]):
        log_once(logging.WARNING, "storage_url names two databases. Unlike in redis-py, that of its path is used.")
    access = _access(
        Access(tls, username, password, _database(url, path[0] if path else database)),
        settings.storage_username,
        settings.storage_password_file,
        "storage",
    )
    provider = settings.credential_provider
    if provider is not None or (provider := options.get("credential_provider")):
        if access.password or access.password_file:
            raise wrong("credential_provider is set, and there is a password, too: remove one.")
        access = replace(access, credentials=Credentials(provider))
    if scheme == "unix":
        if not place.startswith("/"):
            raise wrong(f"storage_url {redacted(url)} must name an absolute path, as in unix:///run/redis.sock.")
        return Target((Address(unquote(place), 0),), access)
    if scheme.endswith("sentinel") and not sentinel:
        raise wrong(
            f"storage_url {redacted(url)} must end with the master's name, as in redis+sentinel://h:p/mymaster."
        )
    if len(path) > 1:
        raise wrong(f"storage_url {redacted(url)} has too many parts after the hosts.")
    if scheme.endswith("voters"):
        if access.database:
            raise wrong(f"storage_url {redacted(url)} uses database {access.database}. Voters support only database 0.")
        seeds = tuple(_address(url, host, VOTER_PORT) for host in hosts.split(","))
        login = Access(tls, password=options.get("voters_password", ""))
        own = _access(login, None, settings.storage_voters_password_file, "storage_voters")
        if find_password and (access, own) == (Access(), Access(setting=own.setting)):
            found = password_for(seeds)
            access, own = (replace(each, password=found, optional=True) for each in (access, own))
        return Target(seeds, access, voters=True, seed_access=own)
    own = _access(
        Access(tls, options.get("sentinel_username", ""), options.get("sentinel_password", "")),
        settings.storage_sentinel_username,
        settings.storage_sentinel_password_file,
        "storage_sentinel",
    )
    port = SENTINEL_PORT if sentinel else REDIS_PORT
    return Target(tuple(_address(url, host, port) for host in hosts.split(",")), access, sentinel, seed_access=own)


def _access(access: Access, username: str | None, password_file: Path | None, prefix: str) -> Access:
    """Add the settings `<prefix>_username` and `<prefix>_password_file` to what is in the URL."""
    if username and access.username not in ("", username):
        raise wrong(f"storage_url and {prefix}_username have different users: remove one.")
    if password_file is not None and access.password:
        raise wrong(f"storage_url has a password, and {prefix}_password_file is set, too: remove one.")
    return replace(
        access,
        username=username or access.username,
        password_file=password_file,
        setting=f"{prefix}_password_file",
    )


def _address(url: str, text: str, default_port: int) -> Address:
    """Parse `host`, `host:port` or `[v6]:port`.

    Networks accept 999 as an address, and `h:6,379` would send the password there.
    """
    text = text.strip()
    host, separator, port = text.rpartition(":")
    if not separator or text.endswith("]"):
        host = text
        port = str(default_port)
    host = host.strip("[]")
    is_host = re.fullmatch(r"[\w.:%-]{2,}|\w", host) and not host.isdigit()
    if not is_host or not port.isdecimal() or not 0 < int(port) < 65536:
        raise wrong(f"storage_url {redacted(url)} has no usable host and port. {ESCAPES}")
    return Address(host, int(port))


def _database(url: str, text: str) -> int:
    """Parse the database number; empty means 0."""
    if text and not text.isdecimal():
        raise wrong(f"storage_url {redacted(url)} has a database (db, virtual_host or the path) that is not a number.")
    return int(text or 0)
