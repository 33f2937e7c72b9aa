"""What the voters store: all voters, and the master and the in-sync copies of each shard.

It is a few KB of JSON, so each entry contains all of it. There is no log of changes.

    QuorumState
      voters   {1: "a:6400", 2: "b:6400", 3: "c:6400"}
      shards   Shard(master "a:6379", epoch 7, copies a b c, in_sync {"a:6379": run id, "b:6379": run id})
      events   the last changes, for people
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any

from redbroker.base.later_fields import later_fields

EVENTS_MAX = 50

ALL_SLOTS = ((0, 16_383),)
PLAIN = ("copies_min", "redis_cluster", "elections_by_redis", "last_voter", "redis_elections")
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
    """See later_fields.py."""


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
    events: tuple[Event, ...] = field(default=(), repr=False)
    extra: Mapping[str, Any] = field(default_factory=dict)
    """See later_fields.py."""

    def copies_needed(self, shard: Shard) -> int:
        """With fewer copies in sync, writes with acks=all to the shard wait. Redis may promote any copy."""
        return len(shard.copies) if self.elections_by_redis else self.copies_min

    def with_event(self, time_ms: int, text: str) -> QuorumState:
        """The same state with one more event."""
        return replace(self, events=(*self.events, Event(time_ms, text))[-EVENTS_MAX:])

    @property
    def next_voter(self) -> int:
        """The id of the next new voter."""
        return max(self.last_voter, *self.voters) + 1

    def with_voter(self, address: str) -> QuorumState:
        """The same state with one more voter. It must be empty.

        An emptied voter that is added again also has a new id. It has forgotten its promises, and a late candidate may
        still have its old vote (Kafka has directory ids for this, KIP-853).
        """
        return replace(self, voters={**self.voters, self.next_voter: address})

    def without_voter(self, voter: int) -> QuorumState:
        """The same state without a voter."""
        left = {other: address for other, address in self.voters.items() if other != voter}
        return replace(self, voters=left, last_voter=self.next_voter - 1)

    def with_shard(self, index: int, shard: Shard) -> QuorumState:
        """The same state with another `shards[index]`."""
        return replace(self, shards=(*self.shards[:index], shard, *self.shards[index + 1 :]))

    def to_json(self) -> str:
        """The text that voters store."""
        return json.dumps(
            {
                "cluster_id": self.cluster_id,
                "voters": {str(number): address for number, address in self.voters.items()},
                "shards": [
                    {
                        "master": each.master,
                        "epoch": each.epoch,
                        "copies": each.copies,
                        "in_sync": dict(each.in_sync),
                        "slots": each.slots,
                        **each.extra,
                    }
                    for each in self.shards
                ],
                "copies_min": self.copies_min,
                "redis_cluster": self.redis_cluster,
                "elections_by_redis": self.elections_by_redis,
                "last_voter": self.last_voter,
                "redis_elections": {server: dict(settings) for server, settings in self.redis_elections.items()},
                "events": [[each.time_ms, each.text, *each.rest] for each in self.events],
                **self.extra,
            },
            separators=(",", ":"),
        )

    @classmethod
    def from_json(cls, text: str | bytes) -> QuorumState:
        """Read what `to_json` has written.

        Fields that an older version did not write have their defaults.
        """
        fields: dict[str, Any] = json.loads(text)
        return cls(
            cluster_id=fields["cluster_id"],
            voters={int(number): address for number, address in fields["voters"].items()},
            shards=tuple(
                Shard(
                    master=each["master"],
                    copies=tuple(each["copies"]),
                    in_sync=each["in_sync"],
                    epoch=each["epoch"],
                    slots=tuple((first, last) for first, last, *_ in each["slots"]),
                    extra=later_fields(each, SHARD_FIELDS),
                )
                for each in fields["shards"]
            ),
            events=tuple(Event(time_ms, event, tuple(rest)) for time_ms, event, *rest in fields["events"]),
            extra=later_fields(fields, FIELDS),
            **{name: fields[name] for name in PLAIN if name in fields},
        )


FIELDS = frozenset(QuorumState.__slots__) - {"extra"}
SHARD_FIELDS = frozenset(Shard.__slots__) - {"extra"}
