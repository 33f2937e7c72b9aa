"""Reads the setting `storage_url` without a connection: the folder of an embedded server, and a name for messages."""

from __future__ import annotations

import asyncio
import os
import re
import shutil
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from redbroker.base.text_files import without_quotes

if TYPE_CHECKING:
    from redbroker.settings.config import Settings

EMBEDDED = "embedded:"
SAME_SCHEMES = {"valkey": "redis", "valkeys": "rediss", "redis+socket": "unix", "socket": "unix"}
PARTS = re.compile(r"(?:([^?]*)@)?([^/?]*)([^?]*)\??(.*)", re.DOTALL)
"""Login, hosts, path and options."""


def is_embedded(url: str) -> bool:
    """Whether a process of this machine starts the server."""
    return url.startswith(EMBEDDED)


def is_kafka(url: str) -> bool:
    """Whether the URL names Kafka ports, which only the SDK can use as its storage."""
    return re.match(r"kafka[\w+]*://", url) is not None


def embedded_directory(url: str) -> Path:
    """The folder of `embedded:[DIR]`. systemd leaves `$HOME` in it, and YAML a space or quotes."""
    named = url.removeprefix(EMBEDDED).removeprefix("//")
    if named:
        folder = Path(named).expanduser().absolute()
        if not folder.exists():
            folder = Path(os.path.expandvars(without_quotes(named.strip()))).expanduser().absolute()
        return folder
    home = os.environ.get("XDG_DATA_HOME")
    return (Path(home) if home else Path("~/.local/share").expanduser()) / "redbroker"


async def free_disk_bytes(url: str) -> int | None:
    """Free space on the disk of the embedded server. None: the server is not embedded, or its folder is gone."""
    with suppress(OSError):
        if is_embedded(url):
            return (await asyncio.to_thread(shutil.disk_usage, embedded_directory(url))).free
    return None


def storage_name(url: str) -> str:
    """The URL for messages: without passwords, or with the folder of the embedded server."""
    return f"{EMBEDDED}{embedded_directory(url)}" if is_embedded(url) else redacted(url)


def plain_url(url: str) -> str:
    """Our form of a URL of valkey-py or Celery. A list `sentinel://a;sentinel://b` stays one if its parts disagree."""
    scheme, separator, rest = re.sub(r"^unix:/(?!/)", "unix:///", url).partition("://")
    parts = [PARTS.findall(each)[0] for each in rest.split(f";{scheme}://")]
    logins, hosts, paths, options = zip(*parts, strict=True)
    if len(parts) > 1 and set(logins) <= {logins[0], ""} and {each.strip("/") for each in paths} <= {paths[0][1:], ""}:
        rest = f"{logins[0]}@{','.join(hosts)}{paths[0]}?{'&'.join(filter(None, options))}".lstrip("@").rstrip("?")
    return SAME_SCHEMES.get(scheme, scheme) + separator + rest


def uses_tls(url: str) -> bool:
    """Whether a plain URL asks for TLS. For Sentinel, Celery has no scheme with TLS, only options."""
    return re.match(r"rediss|sentinel://[^?]*\?(.*&)?ssl_", url) is not None


def redacted(url: str) -> str:
    """The URL without its passwords, even if it cannot be parsed. It keeps no option except `db`."""
    head, separator, rest = url.partition("://")
    if not separator or re.search("[:@,]", head):
        return "…"
    credentials, at, place = rest.rpartition("@")
    if "?" in credentials:  # in a password, or an option contains "@"
        return f"{head}{separator}…"
    place, mark, options = place.partition("?")
    if re.match(r"(?!/).*[=&#]" if at else r"(?!/).*[=&#]|[^\[/:;]*:(?!\d+([,;/ ]|$))", place):
        return f"{head}{separator}…"  # options without "?", or a URL that was cut off in its password
    if not re.fullmatch(r"(db=\d+)?", options):
        options = "…"
    user, colon, _ = credentials.partition(":")
    login = f"{user}:…@" if colon and "@" not in user else f"{at and '…@'}"  # it may be a password by mistake
    return f"{head}{separator}{login}{place}{mark}{options}"


def url_with_voters(known: Settings, voters: str) -> str:
    """Return the storage URL for `--voters`: a URL, or HOST:PORT,… with the TLS, user and passwords that are known."""
    if "://" in voters:
        return voters
    scheme, _, rest = (url := plain_url(known.storage_url)).partition("://")
    tls = uses_tls(url)
    if is_embedded(known.storage_url):
        rest = ""
        tls = bool(known.storage_tls_ca_file or known.storage_tls_cert_file)
    place, _, options = rest.partition("?")
    credentials, at, _ = place.rpartition("@")
    if not scheme.endswith("+voters"):
        options = "&".join(each for each in options.split("&") if re.match("ssl_|username|password|credential", each))
    return f"redis{'s' * tls}+voters://{credentials}{at}{voters}{options and '?'}{options}"
