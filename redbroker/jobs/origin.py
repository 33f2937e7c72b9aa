"""What the sender of a job with `result=` stores of it, and what it receives instead of a result."""

from __future__ import annotations

from dataclasses import asdict, dataclass, replace

import orjson

from redbroker.engine.shares.delayed import Place
from redbroker.engine.shares.results import TTL_MS, StoredJob

REASONS = {
    "cancelled": "was cancelled.",
    "deleted": "has no result: it was deleted, by the retention of its topic or by a command.",
    "finished": (
        "has ended, but has no result. Results are kept for an hour. Workers with Kafka's clients store none, and"
        " `redbroker group seek` skips jobs. Redis may also have been full."
    ),
    "unknown": (
        "has no result, and does not wait any more: it was cancelled, deleted, or has ended more than an hour ago."
    ),
    "lost": "has no result: its topic was deleted, or Redis has lost its data.",
    "unwanted": (
        "was there already, with the same unique text, and stores no result. Fix: send it with result=True, too."
    ),
}


@dataclass(frozen=True)
class Origin:
    """Where a job is. Without `topic`, its place is unknown, as in a transaction."""

    function: str = ""
    keep_ms: int = TTL_MS
    due_ms: int = 0
    topic: str = ""
    topic_id: str = ""
    partition: int = 0
    offset: int = -1
    unique: str = ""
    call: str = ""  # the value of the job, for the results of Django's tasks

    def at(self, place: Place) -> Origin:
        """The same job at a place."""
        topic, number, _, offset, unique = place
        return replace(self, topic=topic.name, topic_id=str(topic.id), partition=number, offset=offset, unique=unique)

    def pack(self) -> bytes:
        """The stored value."""
        return orjson.dumps({name: value for name, value in asdict(self).items() if value or name != "call"})

    @classmethod
    def of(cls, job: StoredJob) -> Origin:
        """What `pack` has stored, without the fields of later versions."""
        found = orjson.loads(job.sent or b"{}")
        return cls(**{name: found[name] for name in cls.__dataclass_fields__ if name in found})


def no_result(id: str, queue: str, reason: str) -> bytes:
    """The stored error of a job, for one of `REASONS`."""
    return f"!Job {id} of queue {queue} {REASONS[reason]}".encode(errors="replace")
