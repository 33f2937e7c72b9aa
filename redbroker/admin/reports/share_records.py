"""A record that the report about progress is asked for, and what a share group has done with it."""

from typing import Literal, NamedTuple, TypedDict

ShareState = Literal["waiting", "running", "retrying", "finished", "succeeded", "failed", "cancelled"]
"""Only a job with a stored result is known to have "succeeded" or "failed". Others are "finished" in both cases."""


class NamedRecord(NamedTuple):
    """A record that a request asks about. `job_id` is empty unless it is a job with an id in its headers."""

    topic: str
    partition: int
    offset: int
    job_id: str


class ShareRecordRow(TypedDict):
    """What a share group has done with one record."""

    partition: int
    offset: int
    state: ShareState
    attempts: int
    due_ms: int | None
    error: str
