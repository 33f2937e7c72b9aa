"""What the voters store: all voters, and the master and the in-sync copies of each shard.

It is a few KB of JSON, so each entry contains all of it. There is no log of changes.

    QuorumState
      voters   {1: "a:6400", 2: "b:6400", 3: "c:6400"}
      shards   Shard(master "a:6379", epoch 7, copies a b c, in_sync {"a:6379": run id, "b:6379": run id})
      events   the last changes, for people
"""

import json
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any

from redbroker.base.later_fields import extract_unknown_fields

EVENTS_MAX = 50

ALL_SLOTS = ((0, 16_383),)
VERBATIM_FIELDS = (
    "copies_min",
    "redis_cluster",
    "elections_by_redis",
    "last_voter",
    "redis_elections",
    "failover_paused",
)
"""Fields of the state that are stored as they are."""


@dataclass(frozen=True, slots=True)
class Shard:
    """One master and its replicas: together, the copies. A copy is named by its address, `host:port`."""

    master: str
    copies: tuple[str, ...]
    in_sync: Mapping[str, str]
    """The copies that have every acknowledged write, with their run ids. Redis has a new run id after each start."""
    epoch: int = 1
    """Grows with each new master, and after a restart of all copies."""
    slots: tuple[tuple[int, int], ...] = ALL_SLOTS
    """The first and last hash slot of each range. In a Redis Cluster, the first of all has the copy list."""
    extra: Mapping[str, Any] = field(default_factory=dict)
    """The fields that a later version has added; see later_fields.py."""


@dataclass(frozen=True, slots=True)
class Event:
    """Something that happened, in one sentence."""

    time_ms: int
    text: str
    rest: tuple[Any, ...] = ()
    """What a later version has appended."""


@dataclass(frozen=True, slots=True)
class QuorumState:
    """The state of the whole cluster."""

    cluster_id: str
    voters: Mapping[int, str]
    """The address of each voter, by its id."""
    shards: tuple[Shard, ...]
    copies_min: int = 2
    """So many copies stay in sync: with fewer, writes with acks=all stop."""
    redis_cluster: bool = False
    """The servers are a Redis Cluster: replicas follow a new master without an order."""
    elections_by_redis: bool = False
    """Redis or Sentinel still selects the masters (`cluster adopt`). The voters only note them."""
    last_voter: int = 0
    """The highest id that a removed voter had. No id is used twice: see `with_voter`."""
    redis_elections: Mapping[str, Mapping[str, str]] = field(default_factory=dict)
    """Settings of each Sentinel or node before `cluster adopt`, to switch their elections on again."""
    failover_paused: bool = False
    """Slots may be moving, so no master is replaced (`cluster pause-failover`)."""
    events: tuple[Event, ...] = field(default=(), repr=False)
    extra: Mapping[str, Any] = field(default_factory=dict)
    """The fields that a later version has added; see later_fields.py."""

    @property
    def all_copies(self) -> list[str]:
        """The copies of all shards, in order."""
        copies: list[str] = []
        for shard in self.shards:
            copies.extend(shard.copies)
        return copies

    def copies_needed(self, shard: Shard) -> int:
        """Return how many copies of a shard must be in sync for writes with acks=all to succeed.

        While Redis selects the masters, that is all of them, because it may promote any copy.
        """
        return len(shard.copies) if self.elections_by_redis else self.copies_min

    def with_event(self, time_ms: int, text: str) -> QuorumState:
        """Return a copy of the state with this event appended. Only the last `EVENTS_MAX` events are kept."""
        events = (*self.events, Event(time_ms, text))
        return replace(self, events=events[-EVENTS_MAX:])

    @property
    def next_voter(self) -> int:
        """The id of the next new voter."""
        return max(self.last_voter, *self.voters) + 1

    def with_voter(self, address: str) -> QuorumState:
        """Return a copy of the state with a voter at this address, under a new id. That voter must be empty.

        An emptied voter that is added again also has a new id. It has forgotten its promises, and a late candidate may
        still have its old vote (Kafka has directory ids for this, KIP-853).
        """
        return replace(self, voters={**self.voters, self.next_voter: address})

    def without_voter(self, voter: int) -> QuorumState:
        """Return a copy of the state without this voter. `last_voter` ensures that its id is not used again."""
        remaining = {other: address for other, address in self.voters.items() if other != voter}
        return replace(self, voters=remaining, last_voter=self.next_voter - 1)

    def with_shard(self, index: int, shard: Shard) -> QuorumState:
        """Return a copy of the state in which `shard` replaces `shards[index]`."""
        return replace(self, shards=(*self.shards[:index], shard, *self.shards[index + 1 :]))

    def to_json(self) -> str:
        """Return the JSON string that voters store."""
        return json.dumps(
            {
                "cluster_id": self.cluster_id,
                "voters": {str(voter): address for voter, address in self.voters.items()},
                "shards": [
                    {
                        "master": shard.master,
                        "epoch": shard.epoch,
                        "copies": shard.copies,
                        "in_sync": dict(shard.in_sync),
                        "slots": shard.slots,
                        **shard.extra,
                    }
                    for shard in self.shards
                ],
                "copies_min": self.copies_min,
                "redis_cluster": self.redis_cluster,
                "elections_by_redis": self.elections_by_redis,
                "last_voter": self.last_voter,
                "failover_paused": self.failover_paused,
                "redis_elections": {server: dict(settings) for server, settings in self.redis_elections.items()},
                "events": [[event.time_ms, event.text, *event.rest] for event in self.events],
                **self.extra,
            },
            separators=(",", ":"),
        )

    @classmethod
    def from_json(cls, state_json: str | bytes) -> QuorumState:
        """Build a state from the JSON that `to_json` has returned. Fields that it lacks get defaults."""
        fields: dict[str, Any] = json.loads(state_json)
        return cls(
            cluster_id=fields["cluster_id"],
            voters={int(voter): address for voter, address in fields["voters"].items()},
            shards=tuple(map(_shard_from_json, fields["shards"])),
            events=tuple(Event(time_ms, sentence, tuple(rest)) for time_ms, sentence, *rest in fields["events"]),
            extra=extract_unknown_fields(fields, FIELDS),
            **{name: fields[name] for name in VERBATIM_FIELDS if name in fields},
        )


def _shard_from_json(stored: Mapping[str, Any]) -> Shard:
    return Shard(
        master=stored["master"],
        copies=tuple(stored["copies"]),
        in_sync=stored["in_sync"],
        epoch=stored["epoch"],
        slots=tuple((first, last) for first, last, *_ in stored["slots"]),
        extra=extract_unknown_fields(stored, SHARD_FIELDS),
    )


FIELDS = frozenset(QuorumState.__slots__) - {"extra"}
SHARD_FIELDS = frozenset(Shard.__slots__) - {"extra"}
