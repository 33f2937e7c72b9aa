"""The values that `lag.py` computes."""

from collections.abc import Mapping
from typing import TYPE_CHECKING, Literal, NamedTuple

from redbroker.base.errors import KafkaError
from redbroker.base.types import TopicPartition
from redbroker.base.units import AtMost
from redbroker.engine.groups.offsets import NO_COMMIT, Committed
from redbroker.engine.rules.group import Group

if TYPE_CHECKING:
    from redbroker.engine.health.status import RecordCount
    from redbroker.engine.shares.shares import ShareState

NotDue = Literal["renamed", "left", "paused", "planned", "unwanted"]


class Backlog(NamedTuple):
    """What a share group has to do in a partition.

    `waiting` records have had no attempt; most are from `next_offset` on. `running` records are locked by a member, and
    `members` has their number by member id. `retrying` ones will be delivered again. `delayed` ones are not due yet.
    `finished` is the number of offsets that the group is done with. `due_retries` of the `retrying` ones are due.

    `waiting_s` is for how long the oldest record has been due. It is -1 if the state of the group does not show that;
    `Lag.without_hidden` then takes it from the timestamps of the records.
    """

    next_offset: int
    waiting: int
    running: int
    retrying: int
    delayed: int
    waiting_s: float
    members: Mapping[str, int]
    finished: int
    due_retries: int = 0

    @classmethod
    def from_share_state(cls, share: ShareState, high_watermark: int) -> Backlog:
        """Build the backlog from the state of a share partition, without the age of the records in the log.

        Retention can delete records that are in flight, and `share` counts them until their lock ends. So each count is
        capped by the number of records that the log still has.
        """
        never_acquired = max(0, high_watermark - share.next_offset)
        unfinished = min(never_acquired + share.in_flight, max(0, high_watermark - share.first_offset))
        in_flight = unfinished - never_acquired
        running = min(sum(share.locked.values()), in_flight)
        returned_unbegun = min(share.unbegun, in_flight - running)
        retrying = in_flight - running - returned_unbegun
        waiting_s = -1 if share.due_ms < 0 else max(share.late_ms, share.due_ms) / 1000  # -1: unknown
        # `share.late` counts delayed records that are due but not appended yet, and `share.later` those not due.
        return cls(
            next_offset=share.next_offset,
            waiting=max(0, never_acquired - share.cancelled) + returned_unbegun + share.late,
            running=running,
            retrying=retrying,
            delayed=share.later,
            waiting_s=waiting_s,
            members=share.locked,
            finished=share.next_offset - in_flight,
            due_retries=retrying if share.due_retries < 0 else min(share.due_retries, retrying),
        )


class Lag(NamedTuple):
    """The lag of a group in one partition.

    `records` is the lag in records that consumers receive. `offsets` is the lag as Kafka counts it, with markers and
    aborted records. `seconds` is the age of the oldest batch that is not committed.

    Without a commit, `committed` is `NO_COMMIT` (offset -1). Share groups have a `backlog`. Their `committed` is the
    first record that is not finished, or `NO_COMMIT` if they have not begun to read.

    `renamed_to` is the group that continues the work in this partition. Then `records` and `seconds` are 0.

    `due` of the records wait for the group now, the oldest for `due_s`. `not_due` says why others do not (`due.py`).
    `done` of them are finished, although no commit has passed them. They need no other reason.
    `wanted_from` is the first offset that is not done, or the end at which a consumer without a commit has begun. It is
    0 if the group needs the whole lag.
    """

    committed: Committed
    high_watermark: int
    records: int
    offsets: int
    seconds: float = 0.0
    backlog: Backlog | None = None
    renamed_to: str | None = None
    due: int = 0
    due_s: float = 0.0
    not_due: NotDue | None = None
    wanted_from: int = 0
    done: int = 0

    @property
    def first_offset(self) -> int:
        """The first offset that the group has not committed, or that a share group has not finished."""
        if self.backlog is None:
            return self.high_watermark - self.offsets
        return self.backlog.next_offset if self.committed is NO_COMMIT else self.committed.offset

    @property
    def next_offset(self) -> int:
        """The first offset that no member has received, as far as the group has stored it."""
        return self.first_offset if self.backlog is None else self.backlog.next_offset

    def without_hidden(self, from_first: RecordCount | None, from_next: RecordCount | None, now_ms: float) -> Lag:
        """Return this lag without markers and aborted records, and with its age.

        `from_first` counts the visible records from `first_offset` on, and `from_next` those from `next_offset` on.
        Each is None if it is unknown.
        """
        first_age_s = compute_age_s(from_first, now_ms)
        next_age_s = compute_age_s(from_next, now_ms)
        if self.backlog is None:
            records = self.records if from_first is None else from_first.records
            return self._replace(records=records, seconds=first_age_s)
        # A share group: subtract the markers and aborted records among the offsets that no member has acquired.
        hidden_count = 0 if from_next is None else self.high_watermark - self.next_offset - from_next.records
        hidden_count = min(hidden_count, self.backlog.waiting)
        waiting = self.backlog.waiting - hidden_count
        records = self.records - hidden_count
        if from_next is not None and isinstance(from_next.records, AtMost):
            waiting = AtMost(waiting)
            records = AtMost(records)
        # New records and those that are due again both wait. If the wait of the latter is unknown (-1), use their age.
        new_waiting_s = next_age_s if waiting else 0.0
        due_waiting_s = first_age_s if self.backlog.waiting_s < 0 else self.backlog.waiting_s
        waiting_s = max(new_waiting_s, due_waiting_s)
        backlog = self.backlog._replace(waiting=waiting, waiting_s=waiting_s)
        return self._replace(records=records, seconds=max(first_age_s, waiting_s), backlog=backlog)


class GroupLag(NamedTuple):
    """A group, or None if it does not exist, and the lag of its partitions, sorted.

    A partition that cannot be read has an error.
    """

    group: Group | None
    partitions: dict[TopicPartition, Lag | KafkaError]


def compute_age_s(counted: RecordCount | None, now_ms: float) -> float:
    """Return for how many seconds the first record has waited; 0 if there is none, or if it has no timestamp."""
    if counted is None or counted.first_ms is None or counted.first_ms < 0:
        return 0.0
    return max(0.0, now_ms - counted.first_ms) / 1000
