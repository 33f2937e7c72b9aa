"""Sets of jobs, each with a final job: `JobParts.job_sets`. lua/lib/job_sets.lua describes what is stored.

    open ─► add ─► close ─► mark_sent ─► end_member, for each ─► finish: the final job is a delayed record

A set is in partition 0 of the topic of its final job. So one script both ends the set and sends that job, exactly once.
Its members can be in any queue. All calls can be repeated, and none takes longer for a larger set.
"""

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, Literal, NamedTuple

from redbroker.engine.loads import count_reply
from redbroker.engine.scripts import script
from redbroker.engine.shares.delayed import build_partition_keys, check_writable, make_lookup_key, read_fields
from redbroker.features.jobs import LUA
from redbroker.features.jobs.storage.results import UNFINISHED_MS

if TYPE_CHECKING:
    from redbroker.engine.health.pressure import Pressure
    from redbroker.engine.keys import PartitionKeys
    from redbroker.engine.metadata.topic import Topic
    from redbroker.engine.shares.shares import Shares
    from redbroker.engine.storage import Argument

SETS_PARTITION = 0
DISCARD = -1
"""As `total` of `JobSets.close`: delete the open set instead."""
ALREADY_SENT = 0
TOO_LATE = -1
"""What `JobSets.add` returns in place of the number of a member."""
SCRIPT_KEYS = {
    "open_set": ("state", "sets", "set_times", "schedules"),
    "add_set_members": ("sets", "set_members", "set_times"),
    "close_set": ("sets", "set_times", "schedules"),
    "release_set": ("sets", "set_times", "schedules"),
    "mark_members_sent": ("sets", "set_members", "set_times"),
    "find_set_member": ("sets",),
    "end_set_member": ("sets", "set_members", "set_times", "schedules"),
    "finish_set": ("sets", "set_times", "shares", "delayed", "delayed_batches", "unique"),
    "take_final_turn": ("sets",),
    "cancel_set": ("sets", "set_times", "schedules"),
    "take_due_sets": ("sets", "set_members", "set_times"),
    "read_set_members": ("sets", "set_members"),
}
"""The `PartitionKeys` that each script takes. The channel of `schedules` also says that a set is due."""
SET_NUMBERS = ("total", "succeeded", "failed", "expired", "cancelled", "is_cancelled", "opened_ms", "changed_ms")

SetState = Literal["open", "running", "finished"]
MemberOutcome = Literal["succeeded", "failed", "expired", "cancelled"]
MemberStatus = Literal["unfinished", "cancelled", "failed", "ended"]
"""find_set_member.lua explains each status."""
Selection = Literal["all", "unsent", "sent"]


def _parse_row(row: bytes) -> dict[str, Any]:
    """Return the fields of a stored set."""
    return dict(word.decode().split("=", 1) for word in row.split())


class StoredSet(NamedTuple):
    """The state of a set, and how many of its members have which outcome.

    `final` is the function of its final job. `changed_ms` is when it was closed or cancelled, or a member last ended.
    """

    id: str
    state: SetState
    final: str
    total: int = 0
    succeeded: int = 0
    failed: int = 0
    expired: int = 0
    cancelled: int = 0
    is_cancelled: int = 0
    opened_ms: int = 0
    changed_ms: int = 0

    @property
    def unfinished(self) -> int:
        """How many members have not ended."""
        return self.total - self.succeeded - self.failed - self.expired - self.cancelled

    @classmethod
    def unpack(cls, id: str, row: bytes) -> StoredSet | None:
        """Decode a stored set. Return None if the row is empty, or the set is deleted."""
        fields = _parse_row(row)
        if not fields or fields["state"] == "deleted":
            return None
        numbers = {name: int(fields[name]) for name in SET_NUMBERS if name in fields}
        return cls(id, fields["state"], fields["final"], **numbers)


class SetMember(NamedTuple):
    """A job of a set. `batch` has its record. It can start at `due_ms` or, if that is 0, `delay_ms` after it is sent.

    A stored member also has its `number`. One that has ended has an `outcome`, and the encoded `result` of its job.
    """

    token: str
    queue: str
    topic: str
    due_ms: int
    delay_ms: int
    batch: bytes
    number: int = 0
    outcome: MemberOutcome | None = None
    result: bytes = b""

    def pack(self) -> bytes:
        """Encode the member as it is stored: a line, and then the batch."""
        return f"{self.token} {self.queue} {self.topic} {self.due_ms} {self.delay_ms}\n".encode() + self.batch

    @classmethod
    def unpack(cls, number: int, stored: bytes, ending: bytes) -> SetMember:
        """Decode a member from the reply of read_set_members.lua. Words that a later version has added are ignored."""
        line, _, batch = stored.partition(b"\n")
        token, queue, topic, due_ms, delay_ms, *_ = line.decode().split()
        outcome_name, _, result = ending.partition(b" ")
        outcome: Any = outcome_name.decode() or None
        return cls(token, queue, topic, int(due_ms), int(delay_ms), batch, number, outcome, result)


class JobSets:
    """The job sets of all topics. While Redis is too full, new sets and members are rejected, but others can end."""

    def __init__(self, shares: Shares, pressure: Pressure) -> None:
        self._pressure = pressure
        self._shares = shares
        self._storage = shares.storage

    async def open(
        self,
        topic: Topic,
        id: str,
        batch: bytes,
        *,
        final: str,
        creator: str,
        unique: str,
        keep_ms: int,
        follows: str | None = None,
    ) -> str:
        """Store an open set, whose final job is `batch` and calls the function `final`. Return `id`.

        If another set has the same `creator` or `unique`, return its id instead: see `Calls.open_set`. Both names can
        be empty. A set is deleted `keep_ms` after its final job has succeeded.
        """
        await check_writable(self._pressure, topic, self._partition_keys(topic))
        followed_id = "*" if follows is None else follows
        args = topic.hex, id, final, creator, unique, keep_ms, batch, followed_id
        stored_id: bytes = await self._write(topic, "open_set", *args)
        return stored_id.decode()

    async def add(self, topic: Topic, id: str, members: Sequence[SetMember]) -> list[int]:
        """Add the members whose tokens are new. Return for each member its number, `ALREADY_SENT` or `TOO_LATE`."""
        await check_writable(self._pressure, topic, self._partition_keys(topic))
        args: list[Argument] = []
        for member in members:
            args += member.token, member.pack()
        return list(await self._write(topic, "add_set_members", id, *args))

    async def close(self, topic: Topic, id: str, total: int) -> str:
        """Close a set to which the caller has added `total` members. Return `id`, or that of a set which came first."""
        stored_id: bytes = await self._write(topic, "close_set", id, total)
        return stored_id.decode()

    async def find_awaited(self, topic: Topic, id: str) -> str:
        """Return the id of the set whose final job must end before the set `id` starts, or an empty string."""
        [row] = await read_fields(self._storage, self._partition_keys(topic).sets, [id])
        fields = _parse_row(row)
        awaited_id: str = fields.get("after", "")
        return awaited_id if fields.get("is_cancelled") == "0" else ""

    async def release(self, topic: Topic, id: str, final_id: str) -> None:
        """Let the set `id` start if it waits for the end of the final job `final_id`."""
        await self._write(topic, "release_set", id, final_id)

    async def mark_sent(self, topic: Topic, id: str, numbers: Sequence[int]) -> None:
        """Note that these members are in their queues."""
        await self._run(topic, "mark_members_sent", id, *numbers)

    async def find_member(self, topic: Topic, id: str, token: str) -> MemberStatus:
        """Return whether a member should still run."""
        reply = await self._run(topic, "find_set_member", id, token)
        status: MemberStatus = reply.decode()
        return status

    async def end_member(self, topic: Topic, id: str, token: str, outcome: MemberOutcome, result: bytes) -> bool:
        """Store the outcome of a member, and return whether `finish` is due. The final job has no `token`."""
        return bool(await self._write(topic, "end_set_member", id, token, outcome, result))

    async def load_final(self, topic: Topic, id: str) -> bytes:
        """Return the batch with the final job. It is empty if the job was sent, or if there is no such set."""
        [batch] = await read_fields(self._storage, self._partition_keys(topic).sets, [f"{id}:final"])
        return batch

    async def finish(self, topic: Topic, id: str, batch: bytes) -> bool:
        """Send `batch` as the final job if all members have ended. Return whether this call has done that."""
        return bool(await self._write(topic, "finish_set", id, make_lookup_key(id), batch, UNFINISHED_MS))

    async def take_final_turn(self, topic: Topic, id: str, ended_id: str = "") -> str:
        """Return `id` if its final job may run, or else the id of the set with the same key whose final job does."""
        holder_id: bytes = await self._run(topic, "take_final_turn", id, ended_id)
        return holder_id.decode()

    async def cancel(self, topic: Topic, id: str) -> bool:
        """Mark a set as cancelled, or discard an open one. Return False if it is unknown, or has ended by itself."""
        return bool(await self._write(topic, "cancel_set", id))

    async def take_due(self, topic: Topic) -> tuple[list[str], int | None]:
        """Delete some old sets. Return the ids of some sets to check, and the ms until more are due, or None."""
        wait_ms, *ids = await self._run(topic, "take_due_sets")
        return [id.decode() for id in ids], None if wait_ms < 0 else wait_ms

    async def read(self, topic: Topic, id: str) -> StoredSet | None:
        """Return the state of a set, or None if there is no such set."""
        await self._storage.idleness.wake()
        [row] = await read_fields(self._storage, self._partition_keys(topic).sets, [id])
        return StoredSet.unpack(id, row)

    async def read_members(
        self, topic: Topic, id: str, selection: Selection, after: int, count: int
    ) -> list[SetMember]:
        """Return up to `count` members whose numbers follow `after`, in order. If they are large, return fewer."""
        rows = await self._run(topic, "read_set_members", id, selection, after, count)
        return [SetMember.unpack(*count_reply(row)) for row in rows]

    async def load_first(self, topic: Topic, count: int) -> list[StoredSet]:
        """Return up to `count` sets, by the time when they are checked or deleted. So running ones come early."""
        return await self._load_range(topic, 0, count - 1)

    async def load_last(self, topic: Topic, count: int) -> list[StoredSet]:
        """Return up to `count` sets that are deleted last. Usually they are open, or have finished lately."""
        return await self._load_range(topic, -count, -1)

    async def _load_range(self, topic: Topic, first: int, last: int) -> list[StoredSet]:
        """Return the sets between two indexes of `set_times`, without the deleted ones."""
        keys = self._partition_keys(topic)
        ids = await self._storage.call(keys.set_times, "ZRANGE", keys.set_times, first, last)
        rows = await read_fields(self._storage, keys.sets, ids)
        sets = [StoredSet.unpack(id.decode(), row) for id, row in zip(ids, rows, strict=False)]
        return [job_set for job_set in sets if job_set is not None]

    async def _run(self, topic: Topic, operation: str, *args: Argument) -> Any:
        """Run a script that only reads, or whose change a failover may lose."""
        return await self._storage.run(script(operation, LUA), self._script_keys(topic, operation), args)

    async def _write(self, topic: Topic, operation: str, *args: Argument) -> Any:
        """Run a script, and wait for as many copies as acks=all does."""
        return await self._shares.write(topic, operation, self._script_keys(topic, operation), args, folder=LUA)

    def _script_keys(self, topic: Topic, operation: str) -> tuple[bytes, ...]:
        keys = self._partition_keys(topic)
        return tuple(getattr(keys, name) for name in SCRIPT_KEYS[operation])

    def _partition_keys(self, topic: Topic) -> PartitionKeys:
        return build_partition_keys(self._shares.prefix, topic.name, SETS_PARTITION)
