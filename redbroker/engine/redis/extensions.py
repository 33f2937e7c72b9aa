"""What the storage on Redis needs of features. It is the part of `engine.extensions.Extensions` for connecting."""

from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from redbroker.engine.health.findings import Finding
    from redbroker.engine.redis.acked_pipeline import AckedPipeline
    from redbroker.engine.redis.pipeline import Router
    from redbroker.engine.redis.target import Target
    from redbroker.engine.redis.topology import Topology
    from redbroker.engine.storage import Address, VotedState


class Voters(Protocol):
    """What the storage does differently if `storage_url` names voters, which select its masters."""

    @property
    def config_names(self) -> tuple[str, ...]:
        """The settings of Redis that `check_copy` needs."""

    async def discover(
        self, target: Target, known_masters: Iterable[Address] = (), *, timeout_s: float = ...
    ) -> Topology:
        """Return the masters and their replicas, as the voters have stored them. Raises `StorageError`."""

    def create_pipeline(self, router: Router, address: Address, copies_key: bytes) -> AckedPipeline:
        """Return a pipeline to a master whose writes wait for the copies that the hash `copies_key` names."""

    def check_copy(
        self, server: str, info: Mapping[str, str], config: Mapping[str, str] | None, state: VotedState
    ) -> list[Finding]:
        """Check the settings of a master or replica that matter only with voters."""

    async def inspect(self, state: VotedState, target: Target) -> list[Finding]:
        """Ask and check the voters, and the copies of each shard."""


class StorageExtensions(Protocol):
    """The parts of features in the storage."""

    def load_voters(self) -> Voters:
        """Import and return what the storage needs with voters."""

    def list_lua_folders(self) -> tuple[Path, ...]:
        """Return the folders with the scripts of all features.

        A managed service gets one library of functions for all processes, whichever features each of them uses.
        """
