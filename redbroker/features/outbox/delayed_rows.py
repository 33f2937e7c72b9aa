"""The form of a row that is a delayed event: its `details` begin with its time, and its `key_hash` is inverted.

The relay hands such a row to Redis at once, but only after the ordinary rows of its key that are in the table. So after
an outage of the relay, an overdue deadline does not pass a payment that was added in time. Because of the other hash,
a delayed row that fails holds up no ordinary one.

A stored row can also have a `job` in its details, which names no real queue. It is ignored.
"""

PREFIX = '{"due_ms": "'
DIGITS = 16
"""The time has a fixed place and length in `details`, so that SQL can read it without parsing JSON."""
DUE_MS = (
    f"CASE WHEN substr(details, 1, {len(PREFIX)}) = '{PREFIX}'"
    f" THEN CAST(substr(details, {len(PREFIX) + 1}, {DIGITS}) AS BIGINT) ELSE 0 END"
)
"""`parse_due_ms` in SQL."""


def build_delay_details(due_ms: int) -> dict[str, str]:
    """Return the field with which the `details` of a delayed row begin."""
    return {"due_ms": f"{due_ms:0{DIGITS}}"}


def parse_due_ms(details: str) -> int:
    """Return the time in the details of a delayed event. For any other row, also for a delayed job, return 0."""
    if not details.startswith(PREFIX):
        return 0
    return int(details[len(PREFIX) : len(PREFIX) + DIGITS])


def add_inverted_hashes(key_hashes: list[int]) -> list[int]:
    """Return the hashes of both the ordinary and the delayed rows of these keys."""
    return key_hashes + [~key_hash for key_hash in key_hashes]
