"""Leads from the id of a job that was not stored to the earlier job that has its `unique` key.

`send` returns the id of that earlier job. The outbox has returned an id of its own before it knows of one. So that id
gets a result which names the earlier job. Storing a result is atomic with a cancellation, and wakes those who wait.
The result has the form of an error, so a reader that does not follow it can show it.
"""

import re

from redbroker.features.jobs.app.job_results import encode_error

MESSAGE = "This job was not stored, because its unique key belongs to job "
STORED_RESULT = re.compile(re.escape(encode_error(MESSAGE)) + b"([0-9a-f]+)")


def encode_duplicate(first_id: str) -> bytes:
    """Return the stored result of a duplicate of the job `first_id`."""
    return encode_error(MESSAGE + first_id)


def parse_first_id(stored_result: bytes | None) -> str | None:
    """Return the id of the earlier job if this is the stored result of a duplicate. Otherwise return None."""
    match = STORED_RESULT.fullmatch(stored_result or b"")
    return None if match is None else match[1].decode()
