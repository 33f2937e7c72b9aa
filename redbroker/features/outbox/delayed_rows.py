"""The form of a row that is a delayed event: its `details` begin with its time, and its `key_hash` is inverted.

The relay hands such a row to Redis at once, but only after the ordinary rows of its key that are in the table. So after
an outage of the relay, an overdue deadline does not pass a payment that was added in time. Because of the other hash,
a delayed row that fails holds up no ordinary one, whichever version the relay has.

Relays up to 0.11 know no delayed events. The row looks to them like a job of a queue that they do not declare, so they
leave it to another relay: see `handover.py`.
"""

from typing import Any

PREFIX = '{"due_ms": "'
DIGITS = 16
"""The time has a fixed place and length in `details`, so that SQL can read it without parsing JSON."""
DUE_MS = (
    f"CASE WHEN substr(details, 1, {len(PREFIX)}) = '{PREFIX}'"
    f" THEN CAST(substr(details, {len(PREFIX) + 1}, {DIGITS}) AS BIGINT) ELSE 0 END"
)
"""`parse_due_ms` in SQL."""
NO_QUEUE = "of delayed events, which needs a later version of RedBroker"
"""No queue can have this name. Earlier relays show it in the error of the row."""


def build_delay_details(due_ms: int) -> dict[str, Any]:
    """Return the fields with which the `details` of a delayed row begin."""
    job = {"queue": NO_QUEUE, "function": "", "unique": "", "keep_ms": 0, "due_ms": due_ms}
    return {"due_ms": f"{due_ms:0{DIGITS}}", "job": job}


def parse_due_ms(details: str) -> int:
    """Return the time in the details of a delayed event. For any other row, also for a delayed job, return 0."""
    if not details.startswith(PREFIX):
        return 0
    return int(details[len(PREFIX) : len(PREFIX) + DIGITS])


def add_inverted_hashes(key_hashes: list[int]) -> list[int]:
    """Return the hashes of both the ordinary and the delayed rows of these keys."""
    return key_hashes + [~key_hash for key_hash in key_hashes]
