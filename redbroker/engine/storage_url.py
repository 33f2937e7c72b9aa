"""Reads the setting `storage_url` without a connection: the folder of an embedded server, and a name for messages."""

import asyncio
import os
import re
import shutil
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from redbroker.base.secret import Secret
from redbroker.base.text_files import strip_quotes

if TYPE_CHECKING:
    from redbroker.settings.config import Settings

EMBEDDED = "embedded:"
SCHEME_ALIASES = {"valkey": "redis", "valkeys": "rediss", "redis+socket": "unix", "socket": "unix"}
URL_PARTS = re.compile(r"(?:([^?]*)@)?([^/?]*)([^?]*)\??(.*)", re.DOTALL)
"""Splits a URL without its scheme into login, hosts, path and options."""
KNOWN_SCHEME = re.compile(r"(redis|valkey|sentinel|unix|socket|kafka)[a-z_+]*")
HOST_AND_PORT = re.compile(r"([\w.-]*|\[[\da-fA-F:.]+(%\w+)?\])(:\d{1,5})?")
DATABASE_PATH = re.compile(r"\d{0,5}/*")
SENTINEL_PATH = re.compile(r"[^/=&#]*(/\d{0,5})?/*")
MISPLACED_PASSWORD = re.compile("password=", re.IGNORECASE)
TLS_OR_LOGIN_OPTION = re.compile("ssl_|username|password|credential")


def is_embedded(url: str) -> bool:
    """Return whether the URL asks for the embedded server, which a process of this machine starts."""
    return url.startswith(EMBEDDED)


def is_kafka(url: str) -> bool:
    """Return whether the URL names Kafka ports, which only the SDK can use as its storage."""
    return re.match(r"kafka[\w+]*://", url) is not None


def embedded_directory(url: str) -> Path:
    """Return the data folder that `embedded:[DIR]` names, or the default one.

    If DIR does not exist as it is written, spaces and quotes around it are removed, and its variables are expanded.
    This corrects common mistakes: systemd does not expand `$HOME`, and YAML can leave spaces or quotes in a value.
    """
    path = url.removeprefix(EMBEDDED).removeprefix("//")
    if not path:
        data_home = os.environ.get("XDG_DATA_HOME")
        parent = Path(data_home) if data_home else Path("~/.local/share").expanduser()
        return parent / "redbroker"
    folder = Path(path).expanduser().absolute()
    if folder.exists():
        return folder
    cleaned_path = os.path.expandvars(strip_quotes(path.strip()))
    return Path(cleaned_path).expanduser().absolute()


async def read_free_disk_bytes(url: str) -> int | None:
    """Return the free space on the disk of the embedded server; None for other servers, or if its folder is gone."""
    with suppress(OSError):
        if is_embedded(url):
            usage = await asyncio.to_thread(shutil.disk_usage, embedded_directory(url))
            return usage.free
    return None


def format_storage_name(url: str) -> str:
    """Return the URL for messages: without passwords, or with the folder of the embedded server."""
    return f"{EMBEDDED}{embedded_directory(url)}" if is_embedded(url) else redact_url(url)


def normalize_url(url: str) -> str:
    """Convert a URL of valkey-py or Celery to our form: replace its scheme, and merge a list of URLs into one."""
    url = re.sub(r"^unix:/(?!/)", "unix:///", url)
    scheme, separator, rest = url.partition("://")
    listed_urls = rest.split(f";{scheme}://")
    if len(listed_urls) > 1:
        merged = _merge_urls(listed_urls)
        if merged is not None:
            rest = merged
    return SCHEME_ALIASES.get(scheme, scheme) + separator + rest


def _merge_urls(urls: list[str]) -> str | None:
    """Merge the URLs of Celery's `sentinel://a;sentinel://b`, without their schemes, into one with several hosts.

    Returns None if a later URL has another login or database than the first one. A later URL may omit both.
    """
    parts = [URL_PARTS.findall(url)[0] for url in urls]
    logins, hosts, paths, options = zip(*parts, strict=True)
    databases = {path.strip("/") for path in paths}
    logins_agree = set(logins) <= {logins[0], ""}
    databases_agree = databases <= {paths[0][1:], ""}
    if not (logins_agree and databases_agree):
        return None
    all_hosts = ",".join(hosts)
    all_options = "&".join(filter(None, options))
    return f"{logins[0]}@{all_hosts}{paths[0]}?{all_options}".lstrip("@").rstrip("?")


def uses_tls(url: str) -> bool:
    """Return whether a result of `normalize_url` asks for TLS: by its scheme, or by Celery's options for Sentinel."""
    return re.match(r"rediss|sentinel://[^?]*\?(.*&)?ssl_", url) is not None


def redact_url(url: str) -> str:
    """Return the URL without its passwords, and without options except `db`.

    If any part is not what belongs at its position, it may be a password, and only the scheme is shown.
    The outbox stores the result, so that of a valid URL must not change.
    """
    scheme, separator, rest = url.partition("://")
    if not separator or not KNOWN_SCHEME.fullmatch(scheme):
        return "…"
    credentials, at_sign, location = rest.rpartition("@")
    location, question_mark, options = location.partition("?")
    # With a "?" before the "@", it is unclear whether a password contains the first, or an option the second.
    if "?" in credentials or not _is_valid_location(scheme, location, url):
        return f"{scheme}{separator}…"
    if not re.fullmatch(r"(db=\d{1,5})?", options):
        options = "…"
    user, colon, _ = credentials.partition(":")
    if colon and "@" not in user:
        login = f"{user}:…@"
    elif at_sign:
        login = "…@"  # what looks like a user may be a password by mistake
    else:
        login = ""
    return f"{scheme}{separator}{login}{location}{question_mark}{options}"


def _is_valid_location(scheme: str, location: str, url: str) -> bool:
    """Return whether the part between the login and the options has only hosts, ports and the path of its scheme."""
    if MISPLACED_PASSWORD.search(location):
        return False
    if SCHEME_ALIASES.get(scheme, scheme) == "unix":
        return location.startswith("/") or url.startswith(f"{scheme}:///")  # in the latter, "@" is part of the path
    if is_kafka(url):
        location = location.replace(" ", ",")
    valid_path = SENTINEL_PATH if scheme.endswith("+sentinel") else DATABASE_PATH
    for listed_url in re.split(f"[;,]{re.escape(scheme)}://", location):
        hosts, _, path = listed_url.partition("/")
        has_valid_hosts = all(HOST_AND_PORT.fullmatch(host.strip()) for host in hosts.split(","))
        if not (has_valid_hosts and valid_path.fullmatch(path)):
            return False
    return True


def url_with_voters(settings: Settings, voters: str) -> Secret:
    """Return the storage URL for the value of the flag `--voters`.

    If `voters` is a URL, it is returned as it is. Otherwise it is a list, `HOST:PORT,…`. The result is then a
    `redis+voters://` URL with these hosts, which keeps the TLS options, user and passwords of `settings.storage_url`.
    """
    if "://" in voters:
        return Secret(voters)
    url = normalize_url(settings.storage_url)
    scheme, _, rest = url.partition("://")
    tls = uses_tls(url)
    if is_embedded(settings.storage_url):
        rest = ""
        tls = bool(settings.storage_tls_ca_file or settings.storage_tls_cert_file)
    location, _, options = rest.partition("?")
    credentials, at_sign, _ = location.rpartition("@")
    if not scheme.endswith("+voters"):
        kept_options = [option for option in options.split("&") if TLS_OR_LOGIN_OPTION.match(option)]
        options = "&".join(kept_options)
    new_scheme = "rediss+voters" if tls else "redis+voters"
    query = f"?{options}" if options else ""
    return Secret(f"{new_scheme}://{credentials}{at_sign}{voters}{query}")
