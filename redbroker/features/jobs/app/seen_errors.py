"""Notes for `app.test()` which errors of jobs have reached their callers."""

from typing import TYPE_CHECKING

from redbroker.features.jobs.rules.records import read_job_id

if TYPE_CHECKING:
    from redbroker.app.sending.sender import Sender


def note_error_seen(sender: Sender, job_id: str) -> None:
    """Note that a caller has got the error of a job. Its failures so far then do not fail the test, if one runs."""
    if sender.instance is not None and sender.instance.failures is not None:
        sender.instance.failures.see_records(lambda record: read_job_id(record) == job_id)
