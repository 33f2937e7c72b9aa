"""What a trace shows of a job: its id, its function, and how it has ended."""

from typing import TYPE_CHECKING

from redbroker.admin.trace.lines import Outcome
from redbroker.admin.trace.outcomes import GroupProgress
from redbroker.features.jobs.app.job_results import encode_error, has_succeeded
from redbroker.features.jobs.rules.expiry import EXPIRED_ERROR, read_expiry_ms
from redbroker.features.jobs.rules.records import GENERATED_ID, ID_HEADER
from redbroker.features.jobs.storage.listing import describe_call

if TYPE_CHECKING:
    from redbroker.admin.trace.record_kinds import Copy

NO_DEAD_LETTERS = "It has ended, but may have failed: the group keeps no dead letters."
MAYBE_EXPIRED = "It has either run or expired. Only a stored result (result=) shows which."


def describe_finished(progress: GroupProgress, delivery: Copy) -> Outcome:
    """Return the outcome of the last copy of a record that a share group has finished without a dead letter."""
    _, partition, offset = delivery.position
    row = progress.share_records[partition, offset]
    if row["state"] == "cancelled":
        return Outcome(progress.group, "cancelled")
    if row["error"] == EXPIRED_ERROR:
        return Outcome(progress.group, "expired")
    # A job whose return value cannot be stored has an error as its result, although it has succeeded.
    if row["state"] == "failed" and not has_succeeded(encode_error(row["error"])):
        return Outcome(progress.group, "dead", row["attempts"], row["error"])
    if row["state"] == "finished" and not progress.keeps_dead_letters:
        return Outcome(progress.group, "unknown", detail=NO_DEAD_LETTERS)
    record = delivery.record
    is_past_expiry = progress.kind == "queue" and read_expiry_ms(record.headers, record.timestamp) < progress.now_ms
    if row["state"] == "finished" and is_past_expiry:
        return Outcome(progress.group, "unknown", detail=MAYBE_EXPIRED)
    return Outcome(progress.group, "done")


def read_function(copy: Copy) -> str | None:
    """Return the name of the function that a job calls, if it calls one."""
    function, _ = describe_call(copy.record.value)
    return function


def read_generated_id(copy: Copy) -> str:
    """Return the id that the SDK has given a job, or an empty string."""
    job_id = bytes(dict(copy.record.headers).get(ID_HEADER) or b"").decode(errors="replace")
    return job_id if GENERATED_ID.fullmatch(job_id) else ""
