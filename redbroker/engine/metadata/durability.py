"""How many copies of a batch acks=all waits for.

A copy is the Redis master or one of its replicas. The topic config `min.insync.replicas` sets the number. If it is
unset, all copies must have the batch: Redis can promote any replica, and one without the batch would lose it. With
a lower number, all copies in sync must have it (`redis/replicas_in_sync.py`). See `docs/guides/durability.md`.

Groups, committed offsets and metadata have no topic config. As for Kafka's internal topics, the broker config
`min.insync.replicas` applies to them.
"""

import logging
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.engine.scripts import LUA, script
from redbroker.engine.slots import SLOTS, key_slot

if TYPE_CHECKING:
    from redbroker.engine.metadata.topic import Topic
    from redbroker.engine.storage import ReplicaSource, Storage
    from redbroker.settings.config import Settings

log = logging.getLogger(__name__)

MIN_INSYNC = "min.insync.replicas"

KNOWN_FROM = {
    "setting": "by the setting replicas",
    "cluster": "by the cluster",
    "sentinel": "by Sentinel",
    "seen": "seen so far",
    "voters": "by the voters",
}


class Durability:
    """The number of copies by topic and hash slot. `replica_counts.py` counts the replicas."""

    __slots__ = (
        "_dynamic_min_insync",
        "_in_sync_min",
        "_min_insync",
        "_replicas_by_slot",
        "_static_min_insync",
        "_timeout_ms",
        "on_unconfirmed",
        "replicas_max",
        "replicas_min",
        "source",
    )

    def __init__(self, settings: Settings, replicas_seen: int, source: ReplicaSource = "seen") -> None:
        replica_count = replicas_seen if settings.replicas is None else settings.replicas
        self.replicas_min = replica_count
        """The number of replicas of the master with the fewest."""
        self.replicas_max = replica_count
        """The number of replicas of the master with the most."""
        self.source: ReplicaSource = source if settings.replicas is None else "setting"
        self._replicas_by_slot = [self.replicas_min] * SLOTS
        self._static_min_insync = settings.min_insync_replicas
        self._dynamic_min_insync: int | None = None
        self._min_insync = self._static_min_insync  # the one of these two that applies
        self._timeout_ms = settings.storage_timeout_ms
        self._in_sync_min = 0  # the fewest copies that voters keep in sync; 0 without voters
        self.on_unconfirmed: Callable[[str], None] | None = None
        """If set, `write` calls it with a warning instead of raising REQUEST_TIMED_OUT."""

    def set_replicas(self, masters: Iterable[tuple[Sequence[tuple[int, int]], int]]) -> None:
        """Set the number of replicas of each master. Each item has its slot ranges (first, last), and that number."""
        replica_counts = []
        for slot_ranges, replica_count in masters:
            replica_counts.append(replica_count)
            for first, last in slot_ranges:
                self._replicas_by_slot[first : last + 1] = [replica_count] * (last + 1 - first)
        self.replicas_min = min(replica_counts)
        self.replicas_max = max(replica_counts)

    def use_in_sync_copies(self, copies_min: int) -> None:
        """Let acks=all wait only for the copies that are in sync, of which there are at least `copies_min`.

        Call it if the cluster has voters, which track the replicas that are in sync.
        """
        self._in_sync_min = copies_min

    def use_broker_configs(self, configs: Mapping[str, str]) -> None:
        """Apply the dynamic broker configs, which override the settings."""
        copies = configs.get(MIN_INSYNC)
        self._dynamic_min_insync = None if copies is None else int(copies)
        self._min_insync = self._dynamic_min_insync or self._static_min_insync

    def replicas(self, slot: int) -> int:
        """Return the number of replicas of the master that serves a slot."""
        return self._replicas_by_slot[slot]

    def required_copies(self, topic: Topic | None, slot: int) -> int:
        """Return how many copies, including the master, acks=all waits for. `topic` is None for metadata.

        By default that is all copies, unless `min.insync.replicas` is set. If voters track which replicas are in sync,
        acks=all waits for all of those, and the result is the fewest that must be in sync.
        """
        configured = self._min_insync
        if topic is not None and topic.min_insync_replicas:
            configured = topic.min_insync_replicas
        if self._in_sync_min:  # with voters. As in Kafka, a topic needs no more copies than there are
            return max(min(configured or 0, 1 + self._replicas_by_slot[slot]), self._in_sync_min)
        return configured or 1 + self._replicas_by_slot[slot]

    def format_copies_advice(self, topic: Topic | None = None, slot: int | None = None) -> str:
        """Return advice for a message: whether writes stop while a copy is missing, and how to choose the opposite.

        It begins with `;`, to continue a sentence. It is empty if there is no choice: with voters, or without replicas.
        """
        copies = 1 + (self.replicas_max if slot is None else self._replicas_by_slot[slot])
        if self._in_sync_min or copies == 1:
            return ""
        command = "redbroker cluster config"
        configured = self._min_insync
        undo = f"{command} --unset {MIN_INSYNC}" if self._dynamic_min_insync else "unset min_insync_replicas"
        if topic is not None and MIN_INSYNC in topic.configs:
            command = f"redbroker topic config {topic.name}"
            configured = topic.min_insync_replicas
            undo = f"{command} --unset {MIN_INSYNC}"
        if configured is None or configured >= copies:
            return (
                f"; writes stop while a copy is missing. To continue with {copies - 1} of {copies}, at the risk that a"
                f" failover loses records: {command} --set {MIN_INSYNC}={copies - 1}"
            )
        return (
            f"; writes continue with {configured} of {copies} copies, at the risk that a failover loses records."
            f" To wait for all: {undo}"
        )

    async def write(
        self,
        storage: Storage,
        operation: str,
        keys: tuple[bytes, ...],
        args: Sequence[Any],
        *,
        folder: Path = LUA,
        repeatable: bool = True,
        required: bool = False,
    ) -> Any:
        """Run a script that changes metadata, and wait until as many copies have it as acks=all requires.

        If the script ran, but too few copies confirmed it in time, this normally raises REQUEST_TIMED_OUT. There are
        two exceptions. If the callback `on_unconfirmed` is set, it gets a warning instead, unless the caller passes
        `required`. Otherwise, with `repeatable=False`, a warning is logged: that is for changes whose retry would fail,
        such as creating a topic.
        """
        await storage.idleness.wake_if_idle()
        slot = key_slot(keys[0])
        replicas = self.required_copies(topic=None, slot=slot) - 1
        reply, acked = await storage.run_acked(
            script(operation, folder), keys, args, replicas=replicas, timeout_ms=self._timeout_ms
        )
        if acked < replicas:
            confirmers = "not all copies in sync" if self._in_sync_min else f"only {acked} of {replicas} replicas"
            problem = f"The change is stored, but {confirmers} confirmed it in time."
            if self.on_unconfirmed is not None and not required:
                self.on_unconfirmed(problem)
            elif repeatable:
                advice = self.format_copies_advice(slot=slot) or "."
                raise KafkaError(ErrorCode.REQUEST_TIMED_OUT, problem.removesuffix(".") + advice)
            else:
                log.warning("%s: %s A failover may lose it. fix: start the missing replicas.", operation, problem)
        return reply

    def check(self, configs: Mapping[str, str], before: Mapping[str, str]) -> None:
        """Reject a new `min.insync.replicas` that exceeds the number of copies, because acks=all would always fail.

        If voters track which replicas are in sync, any number is allowed: one that is too high means all copies, as in
        Kafka.
        """
        if self._in_sync_min:  # it is set only with voters
            return
        new_value = configs.get(MIN_INSYNC)
        if new_value is not None and new_value != before.get(MIN_INSYNC) and int(new_value) > self.replication_factor:
            copies = format_count_range(self.replication_factor, self.replication_factor, "copy", "copies")
            raise KafkaError(
                ErrorCode.INVALID_CONFIG,
                f"{MIN_INSYNC} = {new_value} is too high: Redis has only {copies} of each partition, and acks=all would"
                " always fail. Add replicas, or leave it unset: then acks=all waits for all copies.",
            )

    @property
    def copies_default(self) -> int:
        """The copies for topics that set no number, on the master with the fewest replicas."""
        return max(self._min_insync or self.copies_if_unset, self._in_sync_min)

    @property
    def copies_if_unset(self) -> int:
        """The default of `min.insync.replicas`: all copies, or with voters, the fewest that they keep in sync."""
        return self._in_sync_min or self.replication_factor

    @property
    def waits_for_all(self) -> bool:
        """True if acks=all waits for all copies, unless a topic sets another number."""
        return self._min_insync is None and not self._in_sync_min

    @property
    def known_from(self) -> str:
        """A phrase that says where the number of copies comes from."""
        if self._dynamic_min_insync is not None:
            return f"broker config {MIN_INSYNC}"
        if self._static_min_insync is not None:
            return "min_insync_replicas"
        replicas = format_count_range(self.replicas_min, self.replicas_max, "replica", "replicas")
        return f"{replicas} {KNOWN_FROM[self.source]}"

    @property
    def replication_factor(self) -> int:
        """The number of copies of every partition, including the master."""
        return 1 + self.replicas_min

    def __str__(self) -> str:
        if self._in_sync_min:
            return f"{format_count_range(self.copies_default, 1 + self.replicas_max, 'copy', 'copies')} (all in sync)"
        copies_max = self._min_insync or 1 + self.replicas_max
        return f"{format_count_range(self.copies_default, copies_max, 'copy', 'copies')} ({self.known_from})"


def format_count_range(minimum: int, maximum: int, singular: str, plural: str) -> str:
    """Format a number or range: `1 copy`, `2 copies`, `1 to 2 copies`."""
    if minimum != maximum:
        return f"{minimum} to {maximum} {plural}"
    noun = singular if minimum == 1 else plural
    return f"{minimum} {noun}"
