"""Describes the cluster to which a process sends, and decides what its relay may do with a table. Nothing is stored."""

from __future__ import annotations

import functools
import hashlib
import json
import re
import socket
from typing import TYPE_CHECKING, Literal, NamedTuple
from urllib.parse import urlsplit

from redbroker.engine.storage_url import format_storage_name, is_embedded
from redbroker.security.addresses import is_loopback
from redbroker.settings.config import NotGiven

if TYPE_CHECKING:
    from redbroker.settings.config import Settings

Verdict = Literal["send", "claim", "replace", "borrow", "wait", "refuse"]
TEST_PREFIX = re.compile(r"test-[0-9a-f]{16}")
"""The key prefixes of the fixture `redbroker_storage`. By its form, a process that a test starts knows one too."""


class Cluster(NamedTuple):
    """A cluster, as one process reaches it. Only `id` identifies it: other processes may use another address.

    id        empty if its Redis has lost all data
    storage   the URL without passwords
    machine   the name of the process's machine, if the storage is on that machine too. Otherwise it is empty
    """

    id: str
    storage: str
    prefix: str
    machine: str

    @classmethod
    def from_settings(cls, cluster_id: str, settings: Settings) -> Cluster:
        """Describe the cluster that a process with these settings has found."""
        storage = format_storage_name(settings.storage_url)
        machine = socket.gethostname() if _is_local(storage) else ""
        return cls(id=cluster_id, storage=storage, prefix=settings.key_prefix, machine=machine)

    def __str__(self) -> str:
        name = f"cluster {self.id}" if self.id else "an empty Redis"
        return f"{name} at {self.storage} (key prefix {self.prefix})"


class TableState(NamedTuple):
    """What a relay knows about a table when it decides.

    cluster            the one to which the table belongs. A table of 0.8 has none
    is_locked          another relay holds the lock
    has_foreign_rows   rows wait that were not added with the storage of this process
    """

    cluster: Cluster | None
    is_locked: bool
    has_rows: bool
    has_foreign_rows: bool


def decide(
    table: TableState, cluster: Cluster, *, has_address: bool, is_starting: bool, is_test: bool = False
) -> Verdict:
    """Return what a relay of `cluster` does with a table. Without `has_address`, it has the default storage.

    With `is_test`, it has a storage of the pytest fixture. That ends with the test, so it never gets the table.

    send      the table belongs to its cluster
    claim     the table has no cluster, and gets this one
    replace   the table gets this cluster instead of an earlier one of this machine, but only for rows added with it
    borrow    it sends the rows that were added with its storage, and the table does not get its cluster
    wait      a relay that names no cluster holds the lock, so it is too early to claim the table
    refuse    it sends nothing
    """
    if table.cluster is None:
        if is_test or not has_address:
            return "refuse" if table.has_foreign_rows else "borrow"
        return "wait" if table.is_locked else "claim"
    if table.cluster.id == cluster.id:
        return "send"
    if is_test:  # it may share the database of a developer
        return "borrow" if _is_local_successor(cluster, table.cluster) and not table.has_foreign_rows else "refuse"
    is_unused = not (table.is_locked or table.has_rows)
    if is_starting and is_unused and _is_local_successor(cluster, table.cluster):
        return "replace"
    return "refuse"


def has_address(settings: Settings) -> bool:
    """Return whether the user has chosen the storage. A process without an address may only have forgotten it."""
    return not isinstance(settings.storage_url, NotGiven)


def has_test_storage(settings: Settings) -> bool:
    """Return whether the storage is one of the fixture `redbroker_storage`, and the user has not set a cluster id."""
    return bool(TEST_PREFIX.fullmatch(settings.key_prefix)) and not settings.cluster_id


@functools.lru_cache(64)
def hash_local_storage(storage_url: str, prefix: str) -> str:
    """Return a short name for a storage on this machine, or an empty string for any other.

    All storages of the pytest fixture have one name, so that a test also sends the rows that an earlier one has left.
    """
    if TEST_PREFIX.fullmatch(prefix):
        return "tests"
    storage = format_storage_name(storage_url)
    if not _is_local(storage):
        return ""
    description = json.dumps([socket.gethostname(), storage, prefix])
    return hashlib.blake2b(description.encode(), digest_size=8).hexdigest()


def _is_local_successor(new: Cluster, old: Cluster) -> bool:
    """Return whether `new` looks like the next Redis of a developer or a test run, after `old`.

    Another database or key prefix of the same server does not, and neither does the embedded storage after a Redis.
    """
    if not new.machine or new.machine != old.machine:
        return False
    if is_embedded(new.storage):
        return is_embedded(old.storage)
    if _parse_server(new.storage) == _parse_server(old.storage):
        return (new.storage, new.prefix) == (old.storage, old.prefix)
    return True


def _is_local(storage: str) -> bool:
    """Return whether a result of `format_storage_name` names one server on this machine."""
    if is_embedded(storage) or storage.startswith("unix:"):
        return True
    try:
        return is_loopback(urlsplit(storage).hostname or "")
    except ValueError:  # a list of IPv6 addresses
        return False


def _parse_server(storage: str) -> str:
    """Return the port or the socket file of a local storage."""
    if is_embedded(storage):
        return storage
    parts = urlsplit(storage)
    if parts.scheme == "unix":
        return parts.path
    _, _, port = parts.netloc.rpartition(":")
    return port if port.isdigit() else "6379"
