"""Reads the setting `storage_url`: the addresses of Redis, and how to log in.

    redis://[user[:password]@]host[:port][,host:port…][/db]      rediss:// with TLS
    unix://[user[:password]@]/path/of/socket[?db=n]
    redis+sentinel://[user[:password]@]host[:port],…/master-name[/db]     rediss+sentinel://
    redis+voters://[user[:password]@]host[:port],…                        rediss+voters://

If there are several hosts, one that replies is enough. User and password may be percent-encoded. Sentinels and voters
can have credentials of their own: `?sentinel_username=…&sentinel_password=…` or `?voters_password=…`.
The forms and options of redis-py, valkey-py and Celery work too: see `normalize_url` and `url_options.py`.

Passwords can also be in files, or come from a `credential_provider`. They are read again for new connections, so a new
password needs no restart.
"""

import asyncio
import logging
import re
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple
from urllib.parse import unquote

from redbroker.base.secret import SecretBytes, hide_locals
from redbroker.base.text_files import NotUtf8Error, extract_password
from redbroker.base.unix import IS_UNIX, describe_need_of_unix
from redbroker.engine.redis.credentials import Credentials, Login
from redbroker.engine.redis.local_password import password_for
from redbroker.engine.redis.tls import StorageTls
from redbroker.engine.redis.url_options import ESCAPES_HINT, IGNORED_OPTIONS, build_url_error, log_once, read_options
from redbroker.engine.storage import Address
from redbroker.engine.storage_url import MISPLACED_PASSWORD, normalize_url, redact_url, uses_tls

if TYPE_CHECKING:
    from redbroker.settings.config import Settings

REDIS_PORT = 6379
SENTINEL_PORT = 26379
VOTER_PORT = 6400
SCHEMES = ("redis", "rediss", "unix", "sentinel", "redis+sentinel", "rediss+sentinel", "redis+voters", "rediss+voters")
PASSWORD_BYTES_MAX = 65_536
URL_FORMS = (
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
    password_file: Path | None = field(default=None, repr=False)  # some people set the password itself
    setting: str = "storage_password_file"
    """The name of the setting that contains `password_file`."""
    credentials: Credentials | None = None
    """The credential provider, if there is one. It supplies the login instead of `password` or `password_file`."""
    optional: bool = False
    """Whether the password was not configured, but taken from a local cluster. The server may then need none."""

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
        """Return the user and the password as they are now. Raises `StorageError`."""
        if self.credentials is not None:
            username, password = await self.credentials.login()
            return username or self.username, password
        if self.password_file:  # a thread reads it, because a network file system can hang
            password = await asyncio.to_thread(self.read_password)
        else:
            password = self.read_password()
        return self.username, password

    @hide_locals
    def read_password(self) -> SecretBytes:
        """Return the password as it is now, without the line end of its file. Raises `StorageError`.

        The error does not name the file, because some people set the password itself instead of a path.
        """
        if self.password_file is None:
            return SecretBytes(self.password.encode())
        try:
            with self.password_file.open("rb") as file:
                password = extract_password(file.read(PASSWORD_BYTES_MAX))
        except NotUtf8Error as error:
            raise build_url_error(f"The file of {self.setting} is {error}.") from None
        except (OSError, ValueError) as error:
            reason = error.strerror if isinstance(error, OSError) else "its name is wrong"
            raise build_url_error(f"The file of {self.setting} cannot be read: {reason}.") from None
        if not password:
            raise build_url_error(f"The file of {self.setting} is empty.")
        return SecretBytes(password.encode())


@dataclass(frozen=True, slots=True)
class Target:
    """A parsed `storage_url`: the servers to contact first (`seeds`), and how to log in at Redis (`access`).

    If the seeds are Sentinels, `sentinel` is the name under which they know the master. Otherwise it is empty.
    """

    seeds: tuple[Address, ...]
    access: Access
    sentinel: str = ""
    voters: bool = False
    """The seeds are the voters of a quorum."""
    seed_access: Access = Access()
    """How to log in at Sentinels or voters."""


class UrlParts(NamedTuple):
    """A `storage_url` that is split up, but not checked yet."""

    url: str
    scheme: str
    username: str
    password: str
    hosts: str
    """`host:port,host:port`, or the path of a unix socket."""
    path: list[str]
    """The segments after the hosts: the name of Sentinel's master, and the database."""
    options: dict[str, str]


@hide_locals
def parse_target(settings: Settings, *, find_password: bool = True) -> Target:
    """Parse `storage_url`, and the settings for TLS and logins. Raises `StorageError`.

    With `find_password`, voters without any login get the password of a local cluster, if there is one.
    """
    parts = _split_url(normalize_url(settings.storage_url))
    url = parts.url
    tls = _build_tls(parts, settings)
    master_name, path = _take_master_name(parts)
    access = _build_access(parts, path, tls, settings)
    if parts.scheme == "unix":
        if not IS_UNIX:
            raise build_url_error(describe_need_of_unix("storage_url unix://", otherwise="use redis://host:port"))
        if not parts.hosts.startswith("/"):
            raise build_url_error(
                f"storage_url {redact_url(url)} must name an absolute path, as in unix:///run/redis.sock."
            )
        return Target(seeds=(Address(unquote(parts.hosts), port=0),), access=access)
    if parts.scheme.endswith("sentinel") and not master_name:
        raise build_url_error(
            f"storage_url {redact_url(url)} must end with the master's name, as in redis+sentinel://h:p/mymaster."
        )
    if len(path) > 1:
        raise build_url_error(f"storage_url {redact_url(url)} has too many parts after the hosts.")
    if parts.scheme.endswith("voters"):
        return _build_voters_target(parts, access, settings, find_password=find_password)
    sentinel_access = _add_login_settings(
        Access(tls, parts.options.get("sentinel_username", ""), parts.options.get("sentinel_password", "")),
        settings.storage_sentinel_username,
        settings.storage_sentinel_password_file,
        prefix="storage_sentinel",
    )
    seeds = _parse_hosts(parts, SENTINEL_PORT if master_name else REDIS_PORT)
    return Target(seeds, access, sentinel=master_name, seed_access=sentinel_access)


def _split_url(url: str) -> UrlParts:
    """Split a result of `normalize_url` into its parts. Raises `StorageError` for a wrong scheme or option."""
    scheme, separator, rest = url.partition("://")
    if not separator or scheme not in SCHEMES:
        raise build_url_error(f"storage_url must be one of {URL_FORMS}.")
    if f";{scheme}://" in rest:
        raise build_url_error(
            "storage_url is a list of URLs with different logins or databases; fix: give each the same."
        )
    options = read_options(url)
    if ignored := ", ".join(name for name in options if name in IGNORED_OPTIONS):
        log_once(logging.INFO, f"These options of storage_url have no meaning here, and are ignored: {ignored}.")
    location = rest.partition("?")[0]
    credentials = ""
    if not url.startswith("unix:///"):  # there, "@" can only be a part of the path
        credentials, _, location = location.rpartition("@")
    if MISPLACED_PASSWORD.search(location):  # errors name a socket or a master, and would show it
        raise build_url_error(
            "storage_url has a password before its options; fix: begin them with ?, as in ?password=…."
        )
    username, _, password = credentials.partition(":")
    if scheme == "unix":
        hosts = location
        path = []
    else:
        hosts, *path = location.rstrip("/").split("/")
    if scheme in ("redis", "rediss") and re.fullmatch(r"(:\d+)?", hosts):
        hosts = f"localhost{hosts}"
        log_once(logging.WARNING, "storage_url names no host, so localhost is used.")
    return UrlParts(
        url=url,
        scheme=scheme,
        username=unquote(username) or options.get("username", ""),
        password=unquote(password) or options.get("password", ""),
        hosts=hosts,
        path=path,
        options=options,
    )


def _build_tls(parts: UrlParts, settings: Settings) -> StorageTls | None:
    """Return the TLS settings, or None if the URL asks for no TLS.

    Raises `StorageError` if a URL without TLS has an option `ssl_*`.
    """
    tls_options = {name: value for name, value in parts.options.items() if name.startswith("ssl_")}
    if uses_tls(parts.url):
        hosts = [address.host for address in _parse_hosts(parts, REDIS_PORT)]
        return StorageTls(settings, hosts, tls_options)
    if tls_options:
        option = min(tls_options)
        raise build_url_error(
            f"storage_url has {option}, but no TLS; fix: begin it with rediss://, or remove the option."
        )
    return None


def _take_master_name(parts: UrlParts) -> tuple[str, list[str]]:
    """Return the name under which Sentinel knows the master, and the remaining segments of the URL's path.

    The name is empty if the URL is not for Sentinel.
    """
    if parts.scheme == "sentinel":  # the form of Celery
        master_name = parts.options.get("master_name", "")
        if not master_name:
            raise build_url_error(
                "storage_url lacks the master's name; fix: add ?master_name=NAME, from Celery's transport options."
            )
        return master_name, parts.path
    if parts.scheme.endswith("+sentinel") and parts.path:
        return parts.path[0], parts.path[1:]
    return "", parts.path


def _build_access(parts: UrlParts, path: list[str], tls: StorageTls | None, settings: Settings) -> Access:
    """Return how to log in at the Redis servers, and their database. `path` begins with the database, if it has one."""
    database = parts.options.get("db") or parts.options.get("virtual_host", "").lstrip("/")
    if path:
        if database not in ("", path[0]):
            log_once(logging.WARNING, "storage_url names two databases. Unlike in redis-py, that of its path is used.")
        database = path[0]
    url_access = Access(tls, parts.username, parts.password, _parse_database(parts.url, database))
    access = _add_login_settings(
        url_access, settings.storage_username, settings.storage_password_file, prefix="storage"
    )
    provider = settings.credential_provider
    if provider is None:
        provider = parts.options.get("credential_provider")
    if provider is None:
        return access
    if access.password or access.password_file:
        raise build_url_error("credential_provider is set, and there is a password, too: remove one.")
    return replace(access, credentials=Credentials(provider))


def _build_voters_target(parts: UrlParts, access: Access, settings: Settings, *, find_password: bool) -> Target:
    """Return the target for a URL that names voters. `access` is that of the Redis servers.

    With `find_password`, and if neither a login nor TLS is configured, the Redis servers and the voters are accessed
    with the password of the cluster that `redbroker dev` runs on this machine, if there is one.
    """
    if access.database:
        raise build_url_error(
            f"storage_url {redact_url(parts.url)} uses database {access.database}. Voters support only database 0."
        )
    seeds = _parse_hosts(parts, VOTER_PORT)
    voter_access = _add_login_settings(
        Access(access.tls, password=parts.options.get("voters_password", "")),
        username=None,
        password_file=settings.storage_voters_password_file,
        prefix="storage_voters",
    )
    has_only_defaults = access == Access() and voter_access == Access(setting=voter_access.setting)
    if find_password and has_only_defaults:
        password = password_for(seeds)
        access = replace(access, password=password, optional=True)
        voter_access = replace(voter_access, password=password, optional=True)
    return Target(seeds, access, voters=True, seed_access=voter_access)


def _parse_hosts(parts: UrlParts, default_port: int) -> tuple[Address, ...]:
    """Return the addresses of all hosts in the URL. Raises `StorageError`."""
    return tuple(_parse_address(parts.url, host, default_port) for host in parts.hosts.split(","))


def _add_login_settings(access: Access, username: str | None, password_file: Path | None, prefix: str) -> Access:
    """Return `access`, which comes from the URL, with the settings `<prefix>_username` and `<prefix>_password_file`.

    Raises `StorageError` if the URL has another user, or a password although there is a file.
    """
    if username and access.username not in ("", username):
        raise build_url_error(f"storage_url and {prefix}_username have different users: remove one.")
    if password_file is not None and access.password:
        raise build_url_error(f"storage_url has a password, and {prefix}_password_file is set, too: remove one.")
    return replace(
        access,
        username=username or access.username,
        password_file=password_file,
        setting=f"{prefix}_password_file",
    )


def _parse_address(url: str, address: str, default_port: int) -> Address:
    """Parse `host`, `host:port` or `[v6]:port`. Raises `StorageError`, whose message shows the redacted `url`.

    A host of only digits is rejected: networks accept 379 as an address, and the typo `h:6,379` would send the password
    there. So is a host with `:` or `%` that is no IPv6 address: it may be a login that lacks its `@`.
    """
    address = address.strip()
    host, separator, port = address.rpartition(":")
    if not separator or address.endswith("]"):
        host = address
        port = str(default_port)
    host = host.strip("[]")
    is_host = re.fullmatch(r"[\w.-]{2,}|\w|([\da-fA-F.]*:){2,}[\da-fA-F.]*(%[\w.-]+)?", host) and not host.isdigit()
    is_port = port.isdecimal() and 0 < int(port) < 65536
    if not (is_host and is_port):
        raise build_url_error(f"storage_url {redact_url(url)} has no usable host and port. {ESCAPES_HINT}")
    return Address(host, int(port))


def _parse_database(url: str, database: str) -> int:
    """Parse the database number; empty means 0."""
    if database and not database.isdecimal():
        raise build_url_error(
            f"storage_url {redact_url(url)} has a database (db, virtual_host or the path) that is not a number."
        )
    return int(database or 0)
