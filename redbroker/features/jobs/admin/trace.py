"""What a trace reads of a job. This module implements `JobReader` of `admin/extensions.py`."""

from typing import TYPE_CHECKING

from redbroker.admin.extensions import JobErrorKind, JobFacts
from redbroker.features.jobs.app.job_results import encode_error, has_succeeded
from redbroker.features.jobs.rules.expiry import EXPIRED_ERROR, read_expiry_ms
from redbroker.features.jobs.rules.records import GENERATED_ID, ID_HEADER
from redbroker.features.jobs.storage.listing import describe_call

if TYPE_CHECKING:
    from redbroker.wire.records import Record


def read_job(record: Record) -> JobFacts:
    """Return the id, the function and the expiry of the job in a record, as far as the record has them."""
    job_id = bytes(dict(record.headers).get(ID_HEADER) or b"").decode(errors="replace")
    function, _ = describe_call(record.value)
    return JobFacts(
        id=job_id if GENERATED_ID.fullmatch(job_id) else "",
        function=function or "",
        expiry_ms=read_expiry_ms(record.headers, record.timestamp),
    )


def classify_error(error: str) -> JobErrorKind:
    """Return what the stored error of a job means."""
    if error == EXPIRED_ERROR:
        return "expired"
    # A job whose return value cannot be stored has an error as its result, although it has succeeded.
    return "result_not_stored" if has_succeeded(encode_error(error)) else "failed"
