"""The time line of a trace: its lines, and what became of each record in each group."""

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Literal, NamedTuple

from redbroker.admin.dead_letters import causes
from redbroker.base.types import format_record_position

if TYPE_CHECKING:
    from redbroker.wire.records import Record

State = Literal[
    "done",
    "skipped",
    "waiting",
    "running",
    "delayed",
    "retrying",
    "dead",
    "resent",
    "dismissed",
    "cancelled",
    "expired",
    "unknown",
]
"""What became of a record in one group.

    done       the group has passed the record, and no retry or open dead letter of it is stored
    skipped    the group had no handler for its type, and has not got it since
    waiting    the group has not finished it. A consumer group may be handling it, because it only stores commits.
               In a stream application, it can also wait in an internal topic
    running    a member of a queue or share group has locked it
    delayed    it is a job that is not due yet
    retrying   an attempt has failed, and another one follows
    dead       its last attempt has failed
    resent     its dead letter was resent, and this outcome cannot follow the copy. `Outcome.detail` says where to look
    dismissed  its dead letter was dismissed
    cancelled  it is a job that was cancelled
    expired    it is a job that was dropped, because it did not start in time
    unknown    it may have succeeded or failed. `Outcome.detail` says why that is not known
"""

Repair = Literal["resend to group", "resend to all", "rerun"]
"""How a record with an open dead letter gets to its group again.

    resend to group  `dlq retry`
    resend to all    `dlq resend`, because the group reads no retry topics, as a stream application. For a failed
                     part, `dlq retry`
    rerun            `group rerun`, because the dead letter names another record as its origin
"""

Repetition = Literal["", "handled", "waits", "not_committed", "maybe_handled"]
"""Whether a group gets the record of an open dead letter again without a resend. `REPETITIONS` explains each."""

DONE_MEANING = (
    "The group has passed the record, and no failure is stored. That is also so if it began later or was moved past the"
    " record, or if the retry or dead letter was deleted."
)


class RecordPosition(NamedTuple):
    """Where a record is stored. A job or event that waits beside the log has the offset -1."""

    topic: str
    partition: int
    offset: int

    def __str__(self) -> str:
        return format_record_position(self.topic, self.partition, self.offset)


@dataclass(frozen=True, slots=True)
class Outcome:
    """What became of a record in one group, queue or stream application. Its strings come from users."""

    group: str
    state: State
    attempts: int = 0
    """The failed attempts since the record was last sent or resent. For a job that runs, also the current one."""
    error: str = ""
    """The class and message of the last known failure."""
    error_location: str = ""
    """The user's line that has raised `error`, if the state is "dead" and the dead letter shows it."""
    due_ms: int | None = None
    """When the next attempt is due, if it is delayed or retrying."""
    retry: RecordPosition | None = None
    """The copy that waits in a retry topic."""
    dead_letter: RecordPosition | None = None
    """The open dead letter, or else the newest closed one. Offer repairs for it if the state is "dead"."""
    detail: str = ""
    """A sentence that explains the state, or nothing."""
    can_rerun: bool = False
    """Whether it is a group of `subscribe` that has passed the record, so that running it again makes sense."""
    repair: Repair = "resend to group"
    """The repair that works for `dead_letter`."""
    repair_warning: str = ""
    """A sentence that says what harm `repair` can do, or nothing. Show it with the repair."""
    is_part: bool = False
    """Whether `repair` sends only the failed part of the record, to an internal topic that no other group reads."""
    repetition: Repetition = ""
    """Whether the group gets the record again without a resend, if the state is "dead"."""
    repairs_in_stream: bool = False
    """Whether `repair` sends the record to a stream application again. `repair_warning` then says what that means."""
    resend_command: str = ""
    """The command that gives a skipped record to its group, once that has a handler."""
    is_declared: bool = False
    """Whether the service has a class for the type of a skipped record. Then skipping it is ordinary."""
    corrected: Record | None = None
    """The copy with a corrected value that only this group has got. The state is about that value."""
    holds_key: RecordPosition | None = None
    """The failed copy for which its key waits. It can be tried now."""
    can_give_up: bool = False
    """Whether `holds_key` can also be made a dead letter."""

    @property
    def is_handled(self) -> bool:
        """Whether the group has handled the record since its open dead letter. Then offer to dismiss, not `repair`."""
        return self.repetition == "handled"

    @property
    def is_undecodable(self) -> bool:
        """Whether its open dead letter would fail again as it is. Then offer to correct or to dismiss it."""
        return self.state == "dead" and causes.is_undecodable(self.error)

    @property
    def is_broken_batch(self) -> bool:
        """Whether its open dead letter is a whole batch, which has no value to correct. Then offer to dismiss it."""
        return self.state == "dead" and causes.is_broken_batch(self.error)

    @property
    def is_unexpected(self) -> bool:
        """Whether the record was skipped because the service did not know its type."""
        return self.state == "skipped" and not self.is_declared


@dataclass(frozen=True, slots=True)
class Line:
    """One record or job of a trace. Its retries, dead letters and resent copies are folded into `outcomes`."""

    position: RecordPosition
    """Where `record` is. Link to this. It is a copy if the original is deleted, hidden or not found yet."""
    record: Record
    origin: RecordPosition
    """Where the record was first stored. Usually, that is `position`."""
    timestamp_ms: int
    """The timestamp of the original."""
    outcomes: tuple[Outcome, ...] = ()
    """One for each group that reads the topic or has failed on the record, sorted by group."""
    queue: str = ""
    """The name of its queue, if it is a job."""
    job_id: str = ""
    """The name of the job for `redbroker queue cancel` and `run`."""
    function: str = ""
    """The function that the job calls, if its queue has functions."""
    is_delayed_event: bool = False
    """Whether it is an event that waits beside the log. Then `timestamp_ms` is its due time, and no group has it."""


@dataclass(frozen=True, slots=True)
class Timeline:
    """The lines of a trace, the oldest first."""

    lines: list[Line] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)
    """Sentences about what these lines may lack. Always show them."""
    is_complete: bool = True
    """False if delayed records or states are missing, because of a limit or an error. A note says which."""

    def list_records(self) -> list[Record]:
        """Return each record whose value is shown."""
        corrections = [outcome.corrected for line in self.lines for outcome in line.outcomes if outcome.corrected]
        return [line.record for line in self.lines] + corrections

    @property
    def has_done(self) -> bool:
        """Whether a group is done with a record. Then show `DONE_MEANING`."""
        return any(outcome.state == "done" for line in self.lines for outcome in line.outcomes)
