"""What an app needs for a queue besides topics and their logs: `RedisStore` has it, and so has `RemoteStore`.

`Calls` is also the format of the API CallQueues: a worker checks the arguments against these annotations. So the names
of methods and parameters stay, and a new parameter has a default.
"""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Annotated, Any, Literal, NamedTuple, Protocol

from pydantic import Field

from redbroker.engine.metadata.topic import Topic
from redbroker.engine.reports.activity import Part
from redbroker.engine.shares.delayed import APPENDED, ID_CHARACTERS, UNIQUE_KEY_BYTES_MAX, NewRecord
from redbroker.engine.shares.shares import ACKNOWLEDGEMENTS_PER_CALL_MAX, Acknowledgement, AcquiredRange, ShareLimits
from redbroker.features.jobs.rules.key_names import KEY_NAME_PATTERN, LINE_PATTERN
from redbroker.features.jobs.rules.records import JobDelivery
from redbroker.features.jobs.storage.job_sets import (
    DISCARD,
    MemberOutcome,
    MemberStatus,
    Selection,
    SetMember,
    StoredSet,
)
from redbroker.features.jobs.storage.results import MayRun, StoredJob

if TYPE_CHECKING:
    from redbroker.base.errors import KafkaError
    from redbroker.engine.rules.share_group import ShareHeartbeat
    from redbroker.engine.shares.reader import Delivery
    from redbroker.engine.shares.shares import ShareRules

IN_FLIGHT_MAX = 200_000
SENT_MAX = 500
"""The most names in `sent` of `Calls.send_due`."""
LIMIT_MAX = 1_000_000_000
SPAN_MS_MAX = 31 * 86_400_000
"""The largest number in a limit, and the longest span of a rate."""
LIMITED_FUNCTIONS_MAX = 200
PERMITS_PER_CALL_MAX = 1_000
PARKED_PER_CALL_MAX = 500
LINES_PER_CALL_MAX = 100
LEFT_PER_LINE_MAX = 50
HELD_KEYS_MAX = 2_000
CHECKED_KEYS_MAX = 1_000
"""How many keys a member can hold or want in one call, and for how many others it can ask whether they have room."""
JOBS_PER_CALL_MAX = 100
"""The most jobs in a call of `Calls.add_many` or `Calls.register_many`."""
REQUESTS_PER_CALL_MAX = 100
REQUEST_BATCH_BYTES = 1 << 19
"""With so many bytes, a call has enough requests or replies."""
FULL_LIMITS_MAX = 1_000
KEEP_LOCK = -1
"""For `lock_ms` of `Calls.note`: do not change for how long the job counts as running."""
Id = Annotated[str, Field(pattern=f"^[0-9a-f]{{{ID_CHARACTERS}}}$")]
Ids = Annotated[tuple[Id, ...], Field(max_length=JOBS_PER_CALL_MAX)]
Digest = Annotated[str, Field(pattern="^[0-9a-f]{0,64}$")]
BoundedString = Annotated[str, Field(max_length=UNIQUE_KEY_BYTES_MAX)]
Ms = Annotated[int, Field(ge=0, le=APPENDED // 2)]
LockMs = Annotated[int, Field(ge=-1, le=APPENDED // 2)]
Offset = Annotated[int, Field(ge=-1, le=2**53)]
Count = Annotated[int, Field(ge=0, le=IN_FLIGHT_MAX)]
AttemptNumber = Annotated[int, Field(ge=0, lt=2**31)]
Ending = tuple[Literal["accept", "release", "return", "renew", "soften"], Offset, Offset, Ms]
"""An acknowledgement: its type, its first and last offset, and its delay."""
WaitingJob = tuple[Id, Ms, Ms, BoundedString, Annotated[int, Field(ge=0)]]
"""The arguments `id`, `due_ms`, `delay_ms` and `unique` of `Calls.add`, and the size of its `data`."""
FirstState = tuple[int, Id, Offset, BoundedString, BoundedString, Ms, Ms, Ms, Digest]
"""The arguments of `Calls.register` from `number` to `delay_ms`, and `digest`."""
Word = Annotated[str, Field(max_length=200, pattern=r"^[^\x00-\x20]*$")]
"""The name of a function or a member. Scripts separate such names with spaces."""
LimitNumber = Annotated[int, Field(ge=0, le=LIMIT_MAX)]
HeldKey = tuple[Annotated[str, Field(pattern=KEY_NAME_PATTERN)], LimitNumber, Count]
"""The name of a key, how many of its jobs may run, and how many the member runs."""
Line = Annotated[str, Field(pattern=LINE_PATTERN)]
LinedJob = tuple[Offset, Line | Literal[""], LimitNumber]
"""The offset of a job, its line, and how many jobs of that line may run. That is 0 if the member has only read it."""
LeftOffsets = Annotated[list[Offset], Field(max_length=LEFT_PER_LINE_MAX, fail_fast=True)]
LineStep = tuple[Line, Annotated[int, Field(ge=1, le=LIMIT_MAX)], Count, LeftOffsets, LeftOffsets]
"""A line, how many of its jobs may run, how many to wake at most, the jobs that leave it, and those that move to it."""
KeyIndexes = Annotated[list[Count], Field(max_length=2)]
HeldLimit = tuple[Word, LimitNumber, Annotated[int, Field(ge=0, le=SPAN_MS_MAX)], LimitNumber, Count]
"""The name of a function, the fields of its `Limit`, and how many jobs the member runs under it."""
TopicName = Annotated[str, Field(pattern=r"^[a-zA-Z0-9._-]{1,249}$")]
NewMember = tuple[Id, TopicName, TopicName, Ms, Ms, Annotated[int, Field(ge=0)]]
"""The fields of a `SetMember` from `token` to `delay_ms`, and the size of its batch."""
ADDRESS_PATTERN = "^[0-9a-f]{16}$"
Address = Annotated[str, Field(pattern=ADDRESS_PATTERN)]
CallNumber = Annotated[int, Field(ge=1, le=2**53)]
Stage = Literal["waiting", "taken", "unknown"]
"""How far a request has come. It is "waiting" until a process takes it, also after its time."""
Ticket = Annotated[str, Field(pattern="^[123][0-9]{13}[0-9a-f]{32}[0-9]{13}$")]
"""See `rules/tickets.py`."""
Tickets = Annotated[list[Ticket], Field(max_length=REQUESTS_PER_CALL_MAX, fail_fast=True)]
BytesByTicket = Annotated[dict[Ticket, bytes], Field(max_length=REQUESTS_PER_CALL_MAX)]
LimitName = Annotated[str, Field(pattern="^[0-9a-f]{8}$")]
"""Requests with the same name need the same limits."""
Wait = Callable[[], Coroutine[Any, Any, object]]
Partitions = Sequence[tuple[Topic, int]]


class TakenRequests(NamedTuple):
    """The result of `Calls.take_requests`. `bodies` are by ticket, and `dropped_count` requests were too late."""

    now_ms: int
    waiting_count: int
    dropped_count: int
    hurry_ms: int
    bodies: dict[str, bytes]


def pop_batch(bytes_by_ticket: dict[str, bytes]) -> dict[str, bytes]:
    """Remove and return the first requests or replies, as many as one call should have."""
    batch = dict[str, bytes]()
    batch_bytes = 0
    for ticket, data in bytes_by_ticket.items():
        if len(batch) == REQUESTS_PER_CALL_MAX or batch_bytes >= REQUEST_BATCH_BYTES:
            break
        batch[ticket] = data
        batch_bytes += len(data)
    for ticket in batch:
        del bytes_by_ticket[ticket]
    return batch


def split_waiting_jobs(jobs: Sequence[WaitingJob], data: bytes) -> list[NewRecord]:
    """Return the jobs of `Calls.add_many`, each with its batch. Raises ValueError if their sizes do not add up."""
    batches = _split_batches([job[-1] for job in jobs], data)
    return [NewRecord(*job[:-1], batch) for job, batch in zip(jobs, batches, strict=True)]


def split_members(members: Sequence[NewMember], data: bytes) -> list[SetMember]:
    """Return the members of `Calls.add_members`, each with its batch. Raises ValueError if the sizes do not add up."""
    batches = _split_batches([member[-1] for member in members], data)
    return [SetMember(*member[:-1], batch) for member, batch in zip(members, batches, strict=True)]


def join_members(members: Sequence[SetMember]) -> tuple[list[NewMember], bytes]:
    """Return the arguments `members` and `data` of `Calls.add_members`."""
    rows = [
        (member.token, member.queue, member.topic, member.due_ms, member.delay_ms, len(member.batch))
        for member in members
    ]
    return rows, b"".join(member.batch for member in members)


def _split_batches(sizes: Sequence[int], data: bytes) -> list[bytes]:
    """Split `data` into batches of these sizes. Raises ValueError if they do not add up."""
    if sum(sizes) != len(data):
        raise ValueError("The sizes of the jobs do not add up to that of the data.")
    batches = []
    start = 0
    for size in sizes:
        batches.append(data[start : start + size])
        start += size
    return batches


class ResultDroppedError(Exception):
    """A worker has not stored the result of a job, and the job should end without it. The message says why."""


class Calls(Protocol):
    """The calls for one queue that an app makes in Redis, or sends to a worker.

    They raise KafkaError, and all but `cancel_unique` can be repeated. `number` is always that of a partition, and `id`
    that of a job. `offset` is -1 if it is unknown, and `unique` is empty if the job has no unique key.

    A call with a `delivery` changes the state of a job only if that is its own record, and still has the lock.
    """

    async def create(self, priorities: bool) -> None:
        """Create the share group, unless there is a group with its name. With `priorities`, it has three topics."""

    async def add(
        self,
        topic: Topic,
        number: int,
        id: Id,
        data: bytes,
        due_ms: Ms,
        delay_ms: Ms,
        unique: BoundedString,
        findable: bool,
        until_start: Ids = (),
    ) -> str:
        """Store the batch `data` among the delayed records of partition `number`, and return `id`.

        The job is due at `due_ms` or, if that is 0, after `delay_ms`. If an unfinished job has the same `unique` key,
        nothing is stored, and the id of that job is returned. With `findable`, `find` can locate the job even if it has
        no unique key. If `id` is in `until_start`, the job takes its key over from a job that has started, and
        waits for its end.
        """

    async def add_many(
        self,
        topic: Topic,
        number: int,
        jobs: Annotated[list[WaitingJob], Field(min_length=1, max_length=JOBS_PER_CALL_MAX)],
        data: bytes,
        until_start: Ids = (),
    ) -> list[str]:
        """Store jobs as calls of `add` would, and return their results. `data` has their batches, one after another.

        If one of the jobs is invalid, none is stored. To be findable without a unique key, a job has the key of
        `make_lookup_key`.
        """

    async def has_delayed(self, topic: Topic, number: int, ids: Ids) -> bool:
        """Return whether each of these jobs of `add` waits, or was due or cancelled in the last two minutes."""

    async def now_ms(self, topic: Topic) -> int:
        """Return the time of the Redis server that has the first partition of a topic, in ms since 1970."""

    async def register(
        self,
        topic: Topic | None,
        number: int,
        id: Id,
        offset: Offset,
        unique: BoundedString,
        *,
        function: BoundedString,
        keep_ms: Ms,
        due_ms: Ms,
        delay_ms: Ms,
        durable: bool,
        data: bytes = b"",
        digest: Digest = "",
    ) -> None:
        """Store the first state of a job with `result=`: its `Origin`. Without `topic`, its position is unknown.

        `durable` waits for as many copies as the topic has. `data` is the value of the job, or empty. `digest`
        identifies that value, if the job has no offset yet.
        """

    async def register_many(
        self,
        topic: Topic | None,
        states: Annotated[list[FirstState], Field(min_length=1, max_length=JOBS_PER_CALL_MAX)],
        durable: bool,
    ) -> None:
        """Store the first states of jobs as calls of `register` without `data` would."""

    async def schedule(
        self, topic: Topic, name: BoundedString, text: BoundedString, data: bytes, skip_if_busy: bool = False
    ) -> bool:
        """Store a schedule that sends the batch `data` at the times `text`. It replaces any with its name.

        If this returns False, repeat the call: another process may have changed the schedule meanwhile.
        """

    async def scheduled(self, topic: Topic) -> dict[str, str]:
        """Return the names of the schedules that are due first, each with its function or an empty string."""

    async def send_due(
        self, topic: Topic, sent: Annotated[list[str], Field(max_length=SENT_MAX)]
    ) -> tuple[list[str], int | None]:
        """Send the jobs of the schedules that are due, up to a limit.

        `sent` has the names that the last calls have returned. If all due schedules are among them, nothing is sent.
        Returns the names of the due schedules, and the ms until the next one is due, or None if there is none.
        """

    async def read(self, id: Id) -> StoredJob | None:
        """Return all that is stored of a job, or None. A store with an empty queue name finds the jobs of any queue."""

    async def find(
        self, topic: Topic, number: int, id: Id, offset: Offset, unique: BoundedString, *, is_known: bool
    ) -> str:
        """Return why a job can get no result, as a key of `REASONS`, or an empty string if one can still come.

        `is_known` says that the job was sent with `result=`, so that need not be checked.
        """

    async def read_unique(self, topic: Topic, id: Id, unique: BoundedString) -> bytes | None:
        """Return a batch with only the job `id`, which has this unique key. Return None if it has ended."""

    async def cancel(
        self, topic: Topic | None, number: int, id: Id, offset: Offset, unique: BoundedString, keep_ms: Ms
    ) -> bool:
        """Cancel a job with `result=`, or notify the process that runs it. Return False if it has ended."""

    async def cancel_unique(self, topic: Topic, unique: BoundedString) -> bool:
        """Cancel the waiting job, or delete the schedule, with a unique key. Return whether there was one."""

    async def begin_unique(
        self,
        topic: Topic,
        number: int,
        offset: Offset,
        id: BoundedString,
        unique: BoundedString,
        until_start: bool = False,
    ) -> bool:
        """Mark a job with a unique key as begun, so that its key cannot cancel it. Return False if it was cancelled.

        With `until_start`, this waits for replicas: if a failover lost the mark, the job's successor would be dropped.
        With an empty `unique`, the job does not run, and an earlier run of it has not counted.
        """

    async def release_awaited(
        self, topic: Topic, offset: Offset, unique: BoundedString, id: Id, final_id: Id | None = None
    ) -> None:
        """Let the job `id` start if it waits for the end of the job at `offset`, which waits for its result.

        If the job at `offset` is the final job of the set `final_id`, let the set `id` start instead.
        """

    async def begin(
        self, id: str, attempt: AttemptNumber, lock_ms: Ms, keep_ms: Ms, delivery: JobDelivery | None = None
    ) -> MayRun:
        """Store that an attempt at a job runs, for `lock_ms`. Return False if the job was cancelled.

        Only a call with a `delivery` can return "copy".
        """

    async def note(
        self,
        id: str,
        lock_ms: LockMs = KEEP_LOCK,
        delay_ms: Ms = 0,
        error: BoundedString | None = None,
        data: bytes = b"",
        delivery: JobDelivery | None = None,
    ) -> bool:
        """Update the state of a job, and return whether it should be cancelled.

        From now on, it counts as running for `lock_ms`, and can start again after `delay_ms`. `error` is that of its
        last attempt, and `data` its progress.

        An `error` with `KEEP_LOCK` says that the dead letter follows, unless this returns True. The job cannot be
        cancelled any more then. If the `delivery` has lost its lock, that raises INVALID_RECORD_STATE.
        """

    async def end(
        self, id: str, level: BoundedString, keep_ms: Ms, data: bytes, delivery: JobDelivery | None = None
    ) -> None:
        """Store `data` as the result of a job for `keep_ms`. Empty `data` means that the job was cancelled.

        `level` is the name of a topic: this waits until as many Redis servers have the result as a write to it needs.
        Raises ResultDroppedError if a worker has not stored it.
        """

    async def acknowledge(
        self,
        topic: Topic,
        number: int,
        member: Annotated[str, Field(max_length=36)],
        limits: tuple[Ms, Count],
        endings: Annotated[list[Ending], Field(max_length=ACKNOWLEDGEMENTS_PER_CALL_MAX)],
    ) -> list[int]:
        """Apply a member's acknowledgements, and return the indexes of those whose jobs it has not locked.

        `limits` are `lock_ms` and `in_flight_max`.
        """

    async def copied(self, topic: Topic, number: int, first: Offset, last: Offset, exhausted: bool) -> None:
        """Mark the jobs from offset `first` to `last` in partition `number` as finished: their dead letters are stored.

        With `exhausted`, they had used up all attempts. Otherwise they were rejected.
        """

    async def take_permits(
        self,
        member: Annotated[Word, Field(min_length=1)],
        sequence: Annotated[int, Field(ge=0, le=2**53)],
        lease_ms: Ms,
        held_limits: Annotated[list[HeldLimit], Field(min_length=1, max_length=LIMITED_FUNCTIONS_MAX + 1)],
        wanted: Annotated[list[Count], Field(max_length=PERMITS_PER_CALL_MAX)],
    ) -> tuple[list[bool], list[tuple[int, int]]]:
        """Store for `lease_ms` how many jobs a member runs, and let it start more, as far as the limits have room.

        The first of `held_limits` is that of the whole queue, and has an empty name. `wanted` has the index of a limit
        for each job that should start. `sequence` grows with each call of the member, unless that is repeated.

        Returns whether each job may start. Also returns for each limit how many more jobs could start, and the ms until
        its rate allows the next one.
        """

    async def take_key_permits(
        self,
        member: Annotated[Word, Field(min_length=1)],
        sequence: Annotated[int, Field(ge=0, le=2**53)],
        lease_ms: Ms,
        held_limits: Annotated[list[HeldLimit], Field(min_length=1, max_length=LIMITED_FUNCTIONS_MAX + 1)],
        wanted: Annotated[list[Count], Field(max_length=PERMITS_PER_CALL_MAX)],
        held_keys: Annotated[list[HeldKey], Field(max_length=HELD_KEYS_MAX + CHECKED_KEYS_MAX, fail_fast=True)],
        wanted_keys: Annotated[list[KeyIndexes], Field(max_length=PERMITS_PER_CALL_MAX, fail_fast=True)],
    ) -> tuple[list[bool], list[tuple[int, int]], list[int]]:
        """Do what `take_permits` does, for jobs that also need room under their keys.

        `wanted_keys` has indexes of `held_keys` for each job. The third result is the room of each of `held_keys`.
        """

    async def line_up(
        self,
        topic: Topic,
        number: int,
        member: Word,
        lined_jobs: Annotated[list[LinedJob], Field(min_length=1, max_length=2 * PARKED_PER_CALL_MAX, fail_fast=True)],
    ) -> tuple[bool, list[int]]:
        """Add jobs to the lines of their keys, and park those whose turn it is not.

        Returns True and the offsets of the jobs that may start, or False and those of older jobs that must join first.
        """

    async def advance_lines(
        self,
        topic: Topic,
        number: int,
        steps: Annotated[list[LineStep], Field(max_length=LINES_PER_CALL_MAX, fail_fast=True)],
        member: Word,
        lock_ms: Ms,
        lock_max: Count,
    ) -> tuple[bool, list[tuple[bool, list[int]]]]:
        """Wake the next jobs of lines. Up to `lock_max` can be locked for the member; such a call must not be repeated.

        Returns whether the woken jobs are locked, and for each line whether others still wait, and the woken offsets.
        """

    async def parked_keys(self, topic: Topic, number: int, after: Word) -> list[str]:
        """Return the next names of keys under which jobs may be parked. `park` and `wake` take them as functions."""

    async def has_limits(self) -> bool:
        """Return whether a process has had limits for the queue so lately that jobs can be parked."""

    async def park(
        self,
        topic: Topic,
        number: int,
        member: Word,
        function: Word,
        offsets: Annotated[list[Offset], Field(max_length=PARKED_PER_CALL_MAX)],
    ) -> int:
        """Let jobs that a member has locked wait for the limit of their function, and return their number."""

    async def wake(
        self, topic: Topic, number: int, counts: Annotated[dict[Word, Count], Field(max_length=LIMITED_FUNCTIONS_MAX)]
    ) -> list[tuple[int, int]]:
        """Let members lock the oldest parked jobs of each function in `counts`, at most so many.

        Returns for each function how much of its count is used, and the first offset that is still parked, or -1.
        """

    async def report(self, part: Part, texts: Annotated[dict[BoundedString, bytes], Field(max_length=1_000)]) -> None:
        """Store reports for operators, such as the running jobs or their errors. `part` says which kind they are.

        `texts` has the reports by name, such as a member id. An empty one deletes the report with its name.
        """

    async def swap_stamp(self, database: Ms, stamp: Ms) -> int:
        """Return the stamp of the queue's last checkpoint in a database, or 0. Replace it if `stamp` is higher."""

    # --- requests: `address` names the calling process, and `number` grows with each call that is no repetition ----

    async def send_requests(
        self, address: Address, number: CallNumber, new: BytesByTicket, ended: Tickets, late: Tickets
    ) -> tuple[int, list[Stage]]:
        """Add the `new` requests to the line, and remove the `ended` ones with their replies.

        Returns the time of Redis in ms, and how far each of the `late` requests has come. These do not start any more.
        """

    async def take_requests(
        self,
        address: Address,
        number: CallNumber,
        count: Annotated[int, Field(ge=0, le=REQUESTS_PER_CALL_MAX)],
        hurry_ms: Ms,
        awaited: Tickets,
        full: Annotated[list[LimitName], Field(max_length=FULL_LIMITS_MAX, fail_fast=True)],
        returned: Annotated[dict[Ticket, LimitName], Field(max_length=REQUESTS_PER_CALL_MAX)],
    ) -> TakenRequests:
        """Put back the `returned` requests. Take the `awaited` ones and `count` others, unless the queue is paused.

        `lua/take_requests.lua` explains `hurry_ms` and `full`.
        """

    async def send_replies(self, address: Address, replies: BytesByTicket, keep_ms: Ms) -> None:
        """Pass replies to the caller with this `address`, and keep them for it for at least `keep_ms`."""

    async def read_replies(self, address: Address, received: Tickets) -> dict[str, bytes]:
        """Remove the replies that a caller has `received`, and return some of its others by ticket."""

    # --- job sets: `topic` is that of the final job, and `id` is the id of both that job and the set ---------------

    async def open_set(
        self,
        topic: Topic,
        id: Id,
        data: bytes,
        *,
        final: Word,
        creator: Digest,
        unique: Digest,
        keep_ms: Ms,
        follows: Digest | None = None,
    ) -> str:
        """Store an open set, whose final job is the batch `data` and calls the function `final`. Return `id`.

        If a closed set has the same `creator`, or a running one the same `unique`, return its id instead.

        The new set starts when the last final job with `unique` has ended, unless it `follows` that job's set. That has
        the joined ids of sets whose final job is or has sent the caller. None follows any set.
        """

    async def add_members(
        self,
        topic: Topic,
        id: Id,
        members: Annotated[list[NewMember], Field(min_length=1, max_length=JOBS_PER_CALL_MAX)],
        data: bytes,
    ) -> list[int]:
        """Add the members whose tokens are new. Return for each member its number, `ALREADY_SENT` or `TOO_LATE`.

        `data` has their batches, one after another. This does not send them to their queues.
        """

    async def close_set(self, topic: Topic, id: Id, total: Annotated[int, Field(ge=DISCARD, le=LIMIT_MAX)]) -> str:
        """Close a set to which the caller has added `total` members. Return `id`, or that of a set which came first."""

    async def read_unsent(self, topic: Topic, id: Id) -> list[SetMember]:
        """Return the first members of a running set that may start, and are not known to be in their queues."""

    async def mark_sent(
        self, topic: Topic, id: Id, numbers: Annotated[list[LimitNumber], Field(max_length=JOBS_PER_CALL_MAX)]
    ) -> None:
        """Note that the members with these numbers are in their queues."""

    async def read_set(self, topic: Topic, id: Id) -> StoredSet | None:
        """Return the state of a set, or None if there is no such set."""

    async def read_members(
        self,
        topic: Topic,
        id: Id,
        selection: Selection,
        after: LimitNumber,
        count: Annotated[int, Field(ge=1, le=JOBS_PER_CALL_MAX)],
    ) -> list[SetMember]:
        """Return up to `count` members whose numbers follow `after`, in order. If they are large, return fewer."""

    async def cancel_set(self, topic: Topic, id: Id) -> bool:
        """Mark a set as cancelled, or discard an open one. Return False if it is unknown, or has ended by itself."""

    async def find_member(self, topic: Topic, id: Id, token: Digest) -> MemberStatus:
        """Return whether a member should still run."""

    async def take_final_turn(self, topic: Topic, id: Id) -> bool:
        """Return whether the final job may start: no other one with the set's unique key runs, or awaits a retry."""

    async def end_member(self, topic: Topic, id: Id, token: Digest, outcome: MemberOutcome, data: bytes) -> None:
        """Store the outcome of a member, with its result `data`. If it was the last one, send the final job.

        Only a failure is ever replaced, and only by a success. An empty `token` says how the final job has ended.
        """

    async def take_due_sets(self, topic: Topic) -> tuple[list[StoredSet], int | None]:
        """Delete some old sets. Return some sets that the caller should check, and the ms until more are due."""


class Share(Protocol):
    """One partition of a queue, in which a member acknowledges jobs: the part of `SharePartition` that apps use."""

    @property
    def topic_partition(self) -> tuple[Topic, int]:
        """The topic, and the number of the partition."""

    async def acknowledge(
        self, member_id: str, limits: ShareLimits, acknowledgements: Sequence[Acknowledgement], leader_epoch: int, /
    ) -> list[int]:
        """Apply sorted acknowledgements, and return the indexes of those whose jobs the member has not locked.

        `leader_epoch` is that of the jobs' records. With it, Redis leaves new jobs alone that have their offsets
        after a failover. The requests of `kafka://` have no field for it.
        """


OnDead = Callable[[Share, Sequence[AcquiredRange]], None]


class Reader(Protocol):
    """Locks jobs for one member: the part of `ShareReader` that apps use."""

    new_first: bool
    """If set, `read` locks only new jobs if there are some. Otherwise those that are due again come first."""

    @property
    def unread(self) -> int:
        """The number of jobs that no member has locked, as far as the last reads have seen."""

    @property
    def oldest_ms(self) -> int | None:
        """The timestamp of the oldest job that no member has locked, or None."""

    def use(self, partitions: Iterable[tuple[Topic, int]]) -> None:
        """Set the partitions that the member reads from now on, and forget what is cached for all others."""

    def share(self, topic: Topic, partition: int, /) -> Share:
        """Return the object with which the member acknowledges the jobs of a partition."""

    async def read(self, partitions: Partitions, /, *, max_records: int, max_bytes: int) -> list[Delivery | KafkaError]:
        """Lock up to `max_records` jobs, and return a delivery or an error for each partition."""

    async def wait(self, partitions: Partitions, timeout_s: float) -> object:
        """Wait until a `read` may return jobs, or until the timeout. Call it after a `read` without any."""

    async def refresh_backlog(self, partitions: Partitions) -> None:
        """Update `unread` and `oldest_ms` without locking jobs."""

    async def close(self) -> None:
        """Release the memory and the connections of this reader."""


class QueueStore(Calls, Protocol):
    """All that an app needs for one queue besides its topics. The object is cheap, and has no state."""

    @property
    def has_only_kafka_apis(self) -> bool:
        """Whether the brokers have only Kafka's share groups, not RedBroker's APIs. Known after `load_configs`."""

    async def load_configs(self) -> Mapping[str, str]:
        """Return the configs that are set on the share group, without defaults."""

    async def set_configs(self, configs: Mapping[str, str]) -> None:
        """Set these configs of the share group. Others stay as they are."""

    async def heartbeat(self, heartbeat: ShareHeartbeat) -> tuple[int, list[str], Wait]:
        """Send a heartbeat. Return the member's epoch, the ids of its topics if new, and the wait for the next one."""

    def create_reader(
        self, member: str, rules: Callable[[], ShareRules], on_dead: OnDead, now_s: Callable[[], float]
    ) -> Reader:
        """Return a reader that locks jobs for a member. `on_dead` gets the jobs that must become dead letters."""

    def watch_schedules(self, topic: Topic) -> Wait:
        """Return a function that waits until `send_due` may have another result than now."""

    async def watch_requests(self, address: str, on_message: Callable[[bytes], None], is_due: asyncio.Event) -> None:
        """Pass on the messages for a caller, until cancelled. With an empty `address`, pass on those of the line.

        An empty message says that there may be something to read. Set `is_due` when all has been read.
        """

    async def wait_for_result(
        self, job_id: str, timeout_s: float, find_error: Callable[[], Awaitable[bytes | None]]
    ) -> bytes | None:
        """Wait for the encoded result of a job and return it, or None after `timeout_s`.

        `find_error` is called from time to time, and at the end. If it returns an error, this returns that instead.
        """

    async def wait_for_cancel(self, job_id: str) -> None:
        """Wait until a job should be cancelled. While Redis is unreachable, the wait continues."""

    async def delete_finished(self, topic: Topic, partition: int, keep_ms: int, now_ms: int) -> None:
        """Delete the finished jobs that are older than `keep_ms`."""
