"""Witnesses: notes in Redis that disappear only if Redis goes back. With them, a sender can prove a loss.

For a record in the log, its leader epoch and offset are proof enough (KIP-320). Witnesses cover what has neither:

topic      its id. A topic that is gone was deleted if its id is still there, and otherwise Redis has lost it
partition  how far a writer has come with delayed events and jobs. It lies in the slot of these

Retention, trims, cancellations and deletions do not touch them.
"""

import struct
from typing import TYPE_CHECKING, Protocol

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.engine.keys import MetaKeys
from redbroker.engine.scripts import script

if TYPE_CHECKING:
    from uuid import UUID

    from redbroker.engine.log.partitions import Partitions
    from redbroker.engine.metadata.durability import Durability
    from redbroker.engine.metadata.topic import Topic
    from redbroker.engine.storage import Storage
    from redbroker.settings.config import Settings
    from redbroker.wire.records import Buffer

UNKNOWN = -1
"""In place of a number: the witness is too old, so nothing can be proved."""
LEADER_EPOCH = struct.Struct(">i")
LEADER_EPOCH_AT = 12
PIN_OFFSET = 1 << 31


def pin_batch(batch: Buffer, epoch: int) -> bytes:
    """Return a copy of a batch that is rejected with FENCED_LEADER_EPOCH in any other leader epoch.

    A pinned batch of a delayed event also raises the witness of its sender. See lua/lib/pinned_epoch.lua.
    """
    pinned = bytearray(batch)
    LEADER_EPOCH.pack_into(pinned, LEADER_EPOCH_AT, epoch - PIN_OFFSET)
    return bytes(pinned)


def copy_pin(source: Buffer, batch: bytes) -> bytes:
    """Return `batch`, pinned to the same leader epoch as `source` if that is pinned."""
    (stored,) = LEADER_EPOCH.unpack_from(source, LEADER_EPOCH_AT)
    return pin_batch(batch, stored + PIN_OFFSET) if stored < -1 else batch


class Witnesses(Protocol):
    """The witnesses of a cluster. All methods raise KafkaError."""

    @property
    def is_supported(self) -> bool:
        """Whether the cluster has witnesses and pinned batches. Apache Kafka and workers of 0.12.0 have neither."""

    async def load_cluster_id(self) -> str:
        """Return the cluster id that is stored now. It is empty if Redis has lost all its data."""

    async def witness_topic(self, name: str, topic_id: UUID) -> bool:
        """Remember the id if the topic has it. Return whether the id is remembered, now or from before."""

    async def witness_partition(self, topic: Topic, partition: int, epoch: int, writer: int, number: int) -> int:
        """Raise the number of a writer, unless this leader epoch is over. Return the stored number, or `UNKNOWN`.

        With 0, it only reads. `writer` begins with the time of its start, because the lowest ones are dropped first.
        """


class RedisWitnesses:
    """It implements `Witnesses` on Redis."""

    is_supported = True

    def __init__(self, storage: Storage, settings: Settings, partitions: Partitions, durability: Durability) -> None:
        self._storage = storage
        self._settings = settings
        self._partitions = partitions
        self._durability = durability
        self._keys = MetaKeys(settings.key_prefix)

    async def load_cluster_id(self) -> str:
        if self._settings.cluster_id:
            return self._settings.cluster_id
        stored_id: bytes | None = await self._storage.call(self._keys.cluster, "GET", self._keys.cluster)
        return (stored_id or b"").decode()

    async def witness_topic(self, name: str, topic_id: UUID) -> bool:
        keys = (self._keys.topics, self._keys.witnessed)
        return bool(await self._storage.run(script("witness_topic"), keys, (name, topic_id.hex)))

    async def witness_partition(self, topic: Topic, partition: int, epoch: int, writer: int, number: int) -> int:
        target = self._partitions.get(topic, partition)
        keys = (target.keys.state,)
        args = (topic.hex, epoch, f"{writer:016x}", number)
        if not number:
            return int(await self._storage.run(script("witness_partition"), keys, args))
        # It waits for the same copies as the records, so that no failover takes it and leaves them.
        replicas = self._durability.required_copies(topic, target.slot) - 1
        timeout_ms = self._settings.storage_timeout_ms
        stored_number, acked = await self._storage.run_acked(
            script("witness_partition"), keys, args, replicas=replicas, timeout_ms=timeout_ms
        )
        if acked < replicas:
            message = f"{target.name}: too few copies have confirmed its delayed records in time."
            raise KafkaError(ErrorCode.NOT_ENOUGH_REPLICAS_AFTER_APPEND, message)
        return int(stored_number)
