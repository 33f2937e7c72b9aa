"""What the sender of a job with `result=` stores of it, and what it receives instead of a result."""

from typing import NamedTuple

import orjson

from redbroker.engine.shares.delayed import RecordLocation
from redbroker.features.jobs.rules.records import TTL_MS
from redbroker.features.jobs.storage.results import StoredJob

REASONS = {
    "cancelled": "was cancelled.",
    "deleted": "has no result: it was deleted, by the retention of its topic or by a command.",
    "finished": (
        "has ended, but has no result. Results are kept for the duration in result=, by default for an hour. If this"
        " was a duplicate, the earlier job with its unique key may have been sent without result=."
        " Workers with Kafka's clients store none, and `redbroker group seek` skips jobs."
        " Redis may also have been full."
    ),
    "unknown": (
        "has no result, and does not wait any more: it was cancelled, deleted, or its result has expired. If this was"
        " a duplicate, the earlier job with its unique key may have been sent without result=."
        " Or Redis has lost it in a restart or failover: see `redbroker doctor`."
    ),
    "lost": "has no result: its topic was deleted, or Redis has lost its data.",
    "unwanted": (
        "was there already, with the same unique key, and stores no result. Fix: send it with result=True, too."
    ),
}


class Origin(NamedTuple):
    """What the sender of a job with `result=` stores of it: its function and times, and where it is.

    Without `topic`, its position is unknown, as in a transaction. `due_ms` is 0 if it can start at once.
    """

    function: str = ""
    keep_ms: int = TTL_MS
    due_ms: int = 0
    topic: str = ""
    topic_id: str = ""
    partition: int = 0
    offset: int = -1
    unique: str = ""
    call: str = ""  # the value of the job, for the results of Django's tasks
    digest: str = ""  # of the value of a job that waits beside the log, and so has no offset that identifies it

    def with_location(self, location: RecordLocation) -> Origin:
        """Return a copy with the topic, partition, offset and unique key of `location`."""
        topic, partition, _, offset, unique = location
        return self._replace(
            topic=topic.name, topic_id=str(topic.id), partition=partition, offset=offset, unique=unique
        )

    def pack(self) -> bytes:
        """Return the JSON that is stored. It has `call` and `digest` only if they are not empty."""
        fields = {  # scripts rely on this order. `_asdict` is slower, and this runs for each job
            "function": self.function,
            "keep_ms": self.keep_ms,
            "due_ms": self.due_ms,
            "topic": self.topic,
            "topic_id": self.topic_id,
            "partition": self.partition,
            "offset": self.offset,
            "unique": self.unique,
        }
        if self.call:
            fields["call"] = self.call
        if self.digest:
            fields["digest"] = self.digest
        return orjson.dumps(fields)

    @classmethod
    def from_state(cls, job: StoredJob) -> Origin:
        """Parse the origin in the state of a job, ignoring the fields of later versions. Without one, use defaults."""
        stored_fields = orjson.loads(job.sent or b"{}")
        return cls(**{name: stored_fields[name] for name in cls._fields if name in stored_fields})


def encode_no_result(job_id: str, queue: str, reason: str) -> bytes:
    """Return the encoded error that a job gets instead of a result. `reason` is a key of `REASONS`."""
    # The leading "!" marks a stored result as an error.
    return f"!Job {job_id} of queue {queue} {REASONS[reason]}".encode(errors="replace")
