"""What the janitor of one process has done so far. The metrics read it."""

from dataclasses import dataclass


@dataclass(slots=True)
class JanitorStats:
    """Counters that only grow. Bytes are those of record batches."""

    trim_steps: int = 0
    trimmed_entries: int = 0
    trimmed_bytes: int = 0
    compactions: int = 0
    compactions_failed: int = 0
    compacted_records: int = 0  # read by compactions
    kept_records: int = 0
    saved_bytes: int = 0
    compaction_seconds: float = 0.0  # with pauses
    leases_taken: int = 0
    leases_lost: int = 0
