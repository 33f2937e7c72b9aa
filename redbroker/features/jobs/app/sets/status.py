"""What a job set says about itself and its members."""

import contextlib
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Literal

from pydantic_core import from_json

from redbroker.base.error_text import format_error
from redbroker.features.jobs.app.job_results import JobError
from redbroker.features.jobs.app.seen_errors import note_error_seen
from redbroker.features.jobs.app.sent_job import decode_function_result
from redbroker.features.jobs.app.values.tagged_arguments import read_untyped_arguments
from redbroker.wire.records import iter_records

if TYPE_CHECKING:
    from redbroker.app.sending.sender import Sender
    from redbroker.features.jobs.rules.set_ids import SetId
    from redbroker.features.jobs.storage.job_sets import SetMember, StoredSet


@dataclass(frozen=True, slots=True)
class JobSetStatus:
    """The progress of a job set at one moment: `JobSet.status` returns it.

    state         open while its creator adds jobs, then running, and finished when its final job is sent
    total         the number of its members. It grows if members add jobs, which redriven ones can do in a finished set
    unfinished    how many of them wait or run. `succeeded`, `failed`, `expired` and `cancelled` count the others
    is_cancelled  whether the whole set was cancelled
    """

    id: str
    state: Literal["open", "running", "finished"]
    total: int
    unfinished: int
    succeeded: int
    failed: int
    expired: int
    cancelled: int
    is_cancelled: bool


@dataclass(frozen=True, slots=True)
class JobSetMember:
    """A job of a set, and what has become of it: `JobSet.members` yields it.

    id         the id of the job, for `app.job(id)`
    arguments  those that were passed to `add`, by name
    state      unfinished, or else succeeded, failed, expired or cancelled. A successful redrive replaces failed
    result     what the function has returned
    error      why the job has failed, or why its result could not be stored or built

    Arguments and result have the annotated types only if this process has the function. If an argument cannot be
    built again, all arguments have the form in which they are stored.
    """

    id: str
    queue: str
    function: str
    arguments: dict[str, Any]
    state: Literal["unfinished", "succeeded", "failed", "expired", "cancelled"]
    result: Any = None
    error: str | None = None


def describe_set(set_id: SetId, stored: StoredSet) -> JobSetStatus:
    """Convert the stored state of a set to its public status."""
    return JobSetStatus(
        id=str(set_id),
        state=stored.state,
        total=stored.total,
        unfinished=stored.unfinished,
        succeeded=stored.succeeded,
        failed=stored.failed,
        expired=stored.expired,
        cancelled=stored.cancelled,
        is_cancelled=bool(stored.is_cancelled),
    )


def _read_json_arguments(stored: Any) -> dict[str, Any]:
    """Return stored arguments by name, without their annotations. If a tag cannot be read, the tags stay."""
    with contextlib.suppress(Exception):
        return read_untyped_arguments(stored)
    match stored:
        case [{"plain": dict(plain), "tagged": dict(tagged)}]:
            return plain | tagged
    return {}


def describe_member(sender: Sender, set_id: SetId, stored: SetMember) -> JobSetMember:
    """Convert a stored member to its public form, with the types that the app of `sender` declares."""
    value = bytes(next(iter_records(stored.batch)).value or b"")
    call = from_json(value)
    function = call["function"]
    queue = sender.queues.get(stored.queue)
    typed_arguments = None
    with contextlib.suppress(Exception):  # a constructor may need what the member has deleted
        typed_arguments = None if queue is None else queue._decode_arguments(function, value)
    job_id = set_id.compute_job_id(stored.token)
    result = None
    error = None
    if stored.result:
        try:
            result = decode_function_result(sender, stored.queue, function, stored.result)
        except JobError as job_error:
            error = str(job_error)
            note_error_seen(sender, job_id)
        except Exception as build_error:  # a constructor can raise anything
            error = f"The job has succeeded, but its result cannot be built: {format_error(build_error)}"
    return JobSetMember(
        id=job_id,
        queue=stored.queue,
        function=function,
        arguments=typed_arguments or _read_json_arguments(call.get("arguments", {})),
        state=stored.outcome or "unfinished",
        result=result,
        error=error,
    )
