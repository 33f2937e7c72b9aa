"""Reports about the job sets of a queue: those whose final jobs belong to it.

As in queues.py, the modules of jobs are imported only when a report needs them.
"""

from collections.abc import Collection
from typing import TYPE_CHECKING, TypedDict

from redbroker.base.errors import ErrorCode, KafkaError, UsageError
from redbroker.engine.loads import limit_page_bytes
from redbroker.features.jobs.storage.parts import JobParts
from redbroker.security.permissions import Permission
from redbroker.wire.records import iter_records

if TYPE_CHECKING:
    from redbroker.admin.reports import ReportRequest
    from redbroker.engine import Engine
    from redbroker.engine.metadata.topic import Topic
    from redbroker.features.jobs.rules.set_ids import SetId
    from redbroker.features.jobs.storage.job_sets import SetMember, StoredSet

SETS_MAX = 20
SEARCHED_SETS_MAX = 200
"""A list has so many sets. To find the running ones, it looks at so many sets of each topic."""
MEMBERS_MAX = 50
MEMBERS_AT_ONCE = 100
PAGE_BYTES = 2 << 20
"""A page ends early when the members that it has looked at have so many bytes."""
ERROR_BYTES_MAX = 1_000


class SetRow(TypedDict):
    """The progress of a job set, as in `JobSetStatus`. `final` is the function of its final job."""

    id: str
    final: str
    arguments: str | None
    """Those of the final job, cut off if they are long. None in a finished set, which no longer has that job."""
    state: str
    is_cancelled: bool
    total: int
    unfinished: int
    succeeded: int
    failed: int
    expired: int
    cancelled: int
    opened_ms: int


class MemberRow(TypedDict):
    """A job of a set. `id` is that of the job. Long arguments and errors are cut off."""

    id: str
    queue: str
    function: str | None
    arguments: str | None
    state: str
    error: str | None


class SetPage(SetRow):
    """A set with a page of its members that have not succeeded."""

    members: list[MemberRow]
    next: int | None
    """The option `after` for the next page, or None on the last one."""


async def list_sets(engine: Engine, queue: str, topics: Collection[Topic]) -> tuple[list[SetRow], bool]:
    """Return up to `SETS_MAX` sets of a queue, and whether it has more.

    Unfinished sets come first, beginning with the oldest. Finished ones follow, beginning with the newest.
    """
    from redbroker.features.jobs.rules.set_ids import SetId

    sets: list[tuple[Topic, StoredSet]] = []
    for topic in topics:
        first_sets = await engine.part(JobParts).job_sets.load_first(topic, SEARCHED_SETS_MAX)
        last_sets = await engine.part(JobParts).job_sets.load_last(topic, SETS_MAX + 1)
        sets_by_id = {job_set.id: job_set for job_set in first_sets + last_sets}
        sets += [(topic, job_set) for job_set in sets_by_id.values()]
    sets.sort(key=lambda pair: pair[1].opened_ms)
    unfinished_sets = [(topic, job_set) for topic, job_set in sets if job_set.state != "finished"]
    finished_sets = [(topic, job_set) for topic, job_set in reversed(sets) if job_set.state == "finished"]
    rows = []
    for topic, job_set in (unfinished_sets + finished_sets)[:SETS_MAX]:
        set_id = SetId(queue, topic.name, job_set.id)
        rows.append(await _load_set_row(engine, topic, set_id, job_set))
    return rows, len(sets) > SETS_MAX


async def load_set(engine: Engine, request: ReportRequest) -> SetPage | None:
    """Return the set with the option `id`, and members whose numbers follow the option `after`. None without the set.

    Raises `UsageError` for a wrong option, and TOPIC_AUTHORIZATION_FAILED unless the reader may read the queue.
    """
    from redbroker.features.jobs.storage.changes import QueueChanges

    after = request.options.get("after") or "0"
    if not after.isdecimal() or len(after) > 9:
        raise UsageError(f"a list of members cannot continue after {after[:20]!r}; fix: begin with its first page")
    await engine.topics.reload()
    changes = QueueChanges(engine, request.name)
    if not all(request.allows(Permission.READ_TOPIC, topic.name) for topic in changes.topics):
        raise KafkaError(ErrorCode.TOPIC_AUTHORIZATION_FAILED, "You may not read all topics of the queue.")
    location = changes.locate_set(request.options.get("id", ""))
    if location is None:
        return None
    topic, set_id = location
    job_set = await engine.part(JobParts).job_sets.read(topic, set_id.id)
    if job_set is None:
        return None
    members, next_after = await _find_members(engine, topic, job_set, int(after))
    member_rows = [_build_member_row(set_id, member) for member in members]
    set_row = await _load_set_row(engine, topic, set_id, job_set)
    return {**set_row, "members": member_rows, "next": next_after}


async def _find_members(
    engine: Engine, topic: Topic, job_set: StoredSet, after: int
) -> tuple[list[SetMember], int | None]:
    """Return the next members that have not succeeded, and the number after which more can follow, or None."""
    unsuccessful_count = job_set.total - job_set.succeeded
    members: list[SetMember] = []
    remaining_bytes = limit_page_bytes(PAGE_BYTES)
    while len(members) < unsuccessful_count:
        chunk = await engine.part(JobParts).job_sets.read_members(topic, job_set.id, "all", after, MEMBERS_AT_ONCE)
        if not chunk:
            break
        for member in chunk:
            if member.outcome != "succeeded":
                if len(members) == MEMBERS_MAX:
                    return members, after
                members.append(member)
            after = member.number
            remaining_bytes -= len(member.batch) + len(member.result)
        if remaining_bytes <= 0 and after < job_set.total:
            return members, after
    return members, None


async def _load_set_row(engine: Engine, topic: Topic, set_id: SetId, job_set: StoredSet) -> SetRow:
    from redbroker.features.jobs.storage.listing import describe_call

    arguments = None
    if job_set.state != "finished" and (batch := await engine.part(JobParts).job_sets.load_final(topic, job_set.id)):
        _, arguments = describe_call(next(iter_records(batch)).value)
    return {
        "id": str(set_id),
        "final": job_set.final,
        "arguments": arguments,
        "state": job_set.state,
        "is_cancelled": bool(job_set.is_cancelled),
        "total": job_set.total,
        "unfinished": job_set.unfinished,
        "succeeded": job_set.succeeded,
        "failed": job_set.failed,
        "expired": job_set.expired,
        "cancelled": job_set.cancelled,
        "opened_ms": job_set.opened_ms,
    }


def _build_member_row(set_id: SetId, member: SetMember) -> MemberRow:
    from redbroker.features.jobs.storage.listing import describe_call

    record = next(iter_records(member.batch))
    function, arguments = describe_call(record.value)
    error = member.result.removeprefix(b"!")[:ERROR_BYTES_MAX]  # the "!" marks a stored result as an error
    return {
        "id": set_id.compute_job_id(member.token),
        "queue": member.queue,
        "function": function,
        "arguments": arguments,
        "state": member.outcome or "unfinished",
        "error": error.decode(errors="replace") or None,
    }
