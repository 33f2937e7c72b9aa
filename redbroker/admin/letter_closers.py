"""Stores which dead letters or retries were sent on, under a lease: over Redis, or through the Kafka port."""

from collections.abc import Collection, Sequence
from typing import TYPE_CHECKING, Any, Protocol
from uuid import uuid4

from redbroker.admin.over_redis import OverRedis
from redbroker.base.backoff import Backoff
from redbroker.base.errors import UsageError
from redbroker.client.remote.brokers import raise_if_error
from redbroker.engine.log.dead_letter_states import store_letter_states
from redbroker.engine.log.offset_ranges import LEASE_MS, take_resend_lease

if TYPE_CHECKING:
    from redbroker.admin.cluster import Cluster
    from redbroker.admin.remote.through_port import ThroughPort
    from redbroker.engine.metadata.topic import Topic


class LetterCloser(Protocol):
    """Stores which records of one topic were sent on or dismissed."""

    @property
    def cluster(self) -> Cluster: ...

    topic: Topic

    async def lease(self, *, release: bool = False) -> int:
        """Take or renew the lease that lets only one process resend this topic's dead letters, or `release` it.

        Return 0 on success. If another process has the lease, return the milliseconds until it expires.
        """

    async def mark_resent(
        self, positions: Sequence[tuple[int, int]], *, targets: Collection[str] = (), corrected_count: int = 0
    ) -> None:
        """Store that the dead letters at these (partition, offset) were sent.

        For the audit log of a worker, `targets` are the topics that they went to, and `corrected_count` is how many
        got another value.
        """

    async def mark_dismissed(self, positions: Sequence[tuple[int, int]]) -> None:
        """Store that the dead letters at these (partition, offset) were dismissed."""


class RedisLetterCloser:
    """A `LetterCloser` for a process on Redis."""

    def __init__(self, cluster: OverRedis, topic: Topic) -> None:
        self.cluster = cluster
        self._engine = cluster.engine
        self.topic = topic
        self._lease_id = uuid4().hex

    async def lease(self, *, release: bool = False) -> int:
        """Take, renew or `release` the lease to resend. Return 0, or the milliseconds that another process has it."""
        first_partition = self._engine.log.partitions.get(self.topic, 0)  # the topic's lease is stored there
        duration_ms = 0 if release else LEASE_MS
        return await take_resend_lease(self._engine.storage, first_partition, self._lease_id, duration_ms)

    async def mark_resent(
        self, positions: Sequence[tuple[int, int]], *, targets: Collection[str] = (), corrected_count: int = 0
    ) -> None:
        await store_letter_states(self._engine.storage, self._engine.log, self.topic, positions, "resent")

    async def mark_dismissed(self, positions: Sequence[tuple[int, int]]) -> None:
        await store_letter_states(self._engine.storage, self._engine.log, self.topic, positions, "dismissed")


class PortLetterCloser:
    """A `LetterCloser` that asks a worker."""

    def __init__(self, port: ThroughPort, topic: Topic) -> None:
        self.cluster = port
        self.topic = topic
        self._lease_id = uuid4().hex

    async def lease(self, *, release: bool = False) -> int:
        """Take, renew or `release` the lease to resend. Return 0, or the milliseconds that another process has it."""
        return await self._request_marking("mark_resent", release=release)

    async def mark_resent(
        self, positions: Sequence[tuple[int, int]], *, targets: Collection[str] = (), corrected_count: int = 0
    ) -> None:
        """Store that the dead letters at these (partition, offset) were sent. `UsageError` if the lease was lost."""
        structs = [{"partition": partition, "offset": offset} for partition, offset in positions]
        other_lease_ms = await self._request_marking(
            "mark_resent", letters=structs, targets=list(targets), corrected_count=corrected_count
        )
        if other_lease_ms:
            raise UsageError(
                f"This command was away for too long, and another process resends dead letters of"
                f" {self.topic.name} now."
                f" It may send {len(positions)} of them twice."
            )

    async def mark_dismissed(self, positions: Sequence[tuple[int, int]]) -> None:
        """Store that the dead letters at these (partition, offset) were dismissed.

        Raises `UsageError` if the lease was lost.
        """
        structs = [{"partition": partition, "offset": offset} for partition, offset in positions]
        other_lease_ms = await self._request_marking("mark_dismissed", letters=structs)
        if other_lease_ms:
            raise UsageError(f"another process changes dead letters of {self.topic.name} now; fix: repeat this later")

    async def _request_marking(self, api: str, **fields: Any) -> int:
        """Send MarkResent or MarkDismissed, with retries. It also takes or renews the lease, or releases it.

        Return 0, or if another process has the lease, the milliseconds until it expires.
        """
        connection = self.cluster.connection

        async def ask() -> Any:
            return raise_if_error(await connection.ask(api, topic=self.topic.name, holder=self._lease_id, **fields))

        timeout_s = self.cluster.settings.storage_timeout_ms / 1_000
        response = await Backoff(0.1, 1.0).retry(ask, within_s=timeout_s)
        return int(response.wait_ms)
