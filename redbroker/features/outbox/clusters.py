"""Describes the cluster to which a process sends, and decides what its relay may do with a table. Nothing is stored."""

import re
import socket
from typing import TYPE_CHECKING, Literal, NamedTuple
from urllib.parse import urlsplit

from redbroker.engine.storage_url import format_storage_name, is_embedded
from redbroker.security.addresses import is_loopback
from redbroker.settings.config import NotGiven

if TYPE_CHECKING:
    from redbroker.settings.config import Settings

TableAccess = Literal["own", "claim", "replace", "borrow", "wait", "refuse"]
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
    def from_address(cls, cluster_id: str, storage_url: str, prefix: str) -> Cluster:
        """Describe the cluster that this process has found at an address."""
        storage = format_storage_name(storage_url)
        machine = socket.gethostname() if _is_local(storage) else ""
        return cls(id=cluster_id, storage=storage, prefix=prefix, machine=machine)

    @property
    def address(self) -> tuple[str, str, str]:
        """Where the process looks for its cluster. A Redis that has lost its data has the same address."""
        return self.machine, self.storage, self.prefix

    def __str__(self) -> str:
        name = f"cluster {self.id}" if self.id else "an empty Redis"
        return f"{name} at {self.storage} (key prefix {self.prefix})"


class TableState(NamedTuple):
    """What a relay knows about a table when it decides.

    cluster            the one to which the table belongs. None until a relay has claimed it
    is_locked          another relay holds the lock
    has_foreign_rows   rows wait that may be meant for another storage than that of this process
    """

    cluster: Cluster | None
    is_locked: bool
    has_foreign_rows: bool


def decide(
    table: TableState, cluster: Cluster, *, has_address: bool, owned_id: str | None, is_disposable: bool
) -> TableAccess:
    """Return what a relay of `cluster` does with a table.

    Without `has_address`, it has the default storage. `owned_id` is the cluster id that the table had when this relay
    last owned it. A Redis that has lost all its data counts as another cluster, unless it `is_disposable`.

    own       the table belongs to its cluster, so it sends all rows
    claim     the table has no cluster, and gets this one
    replace   the table gets this cluster, because the disposable Redis of its earlier one has lost all its data
    borrow    it sends only the rows that were added with its storage
    wait      a relay that names no cluster holds the lock, so it is too early to claim the table
    refuse    it sends nothing, and leaves the lock to a relay that can send the rows
    """
    if table.cluster is None:
        if has_address and cluster.id:
            return "wait" if table.is_locked else "claim"
        return "refuse" if table.has_foreign_rows else "borrow"
    if table.cluster.id == cluster.id:
        return "own"
    has_same_address = table.cluster.address == cluster.address
    # A table with another id than `owned_id` was moved, so the relay must not take it back.
    has_lost_data = has_same_address if owned_id is None else table.cluster.id == owned_id
    if has_lost_data:
        if not is_disposable:  # it may be another installation at the same address, or a backup may be on its way
            return "refuse"
        if not cluster.id:  # Redis gets its next id when a process starts
            return "own"
        return "refuse" if table.is_locked else "replace"
    if owned_id is not None or table.is_locked:
        return "refuse"
    return "borrow" if has_address and not table.has_foreign_rows else "refuse"


def has_address(settings: Settings) -> bool:
    """Return whether the user has chosen the storage. A process without an address may only have forgotten it."""
    return not isinstance(settings.storage_url, NotGiven)


def has_test_storage(settings: Settings) -> bool:
    """Return whether the storage is one of the fixture `redbroker_storage`, and the user has not set a cluster id."""
    return bool(TEST_PREFIX.fullmatch(settings.key_prefix)) and not settings.cluster_id


def _is_local(storage: str) -> bool:
    """Return whether a result of `format_storage_name` names one server on this machine."""
    if is_embedded(storage) or storage.startswith("unix:"):
        return True
    try:
        return is_loopback(urlsplit(storage).hostname or "")
    except ValueError:  # a list of IPv6 addresses
        return False
