"""The waiting keys that the members of a group report to operators.

Such a report is stored, refreshed and expires like one of `outage_reports.py`, under the member id with `NAME_SUFFIX`.
It is JSON: [key_count, dlq, [the fields of a ReportedKey, …], true]. The last item says that the member follows
requests (`key_requests.py`). Without it, a command of 0.12.0 would refuse to make one.

Keys also wait while their partition moves to another member. So a member keeps the last lasting keys of each partition
under its id with `FORMER_SUFFIX`. The commits of the group show whether these still wait.
"""

from typing import NamedTuple

import orjson

from redbroker.engine.reports.outage_reports import TEXT_CHARACTERS, TIME_MS_MAX, shorten

NAME_SUFFIX = " keys"
FORMER_SUFFIX = " former" + NAME_SUFFIX
LASTING_MS = 20_000
"""A key that has failed for so long needs a fix. The default retries end sooner."""
KEYS_MAX = 50
"""Keys in one report: the oldest ones of each cause."""
ROWS_BYTES_MAX = 32_768
REFUSAL_CHARACTERS = 1_000
"""Enough for a command with two long names at its end."""


class ReportedKey(NamedTuple):
    """A key whose first record has failed. `record_count` includes those that wait behind it."""

    topic: str
    partition: int
    offset: int
    key: str | None
    since_ms: int
    attempts: int
    reason: str
    record_count: int
    is_outage: bool
    cause: str
    """The type of the error, and the line that has raised it."""
    cause_count: int
    """How many keys of the member wait with this cause."""
    due_ms: int | None = None
    """When its next attempt comes. None in an outage, where only a few keys are tried."""
    refusal: str = ""
    """Why its dead letter or its copy for a retry topic cannot be stored, if it waits for that."""
    is_left_over: bool = False
    """Whether an earlier owner of the partition has left its record unfinished, and has done later ones."""
    is_inherited: bool = False
    """Whether it goes on with the delay of an earlier owner, and has had no attempt in this process."""

    @property
    def position(self) -> tuple[str, int, int]:
        return self.topic, self.partition, self.offset

    def needs_fix(self, now_ms: float) -> bool:
        return not self.is_outage and now_ms - self.since_ms >= LASTING_MS


class KeyReport(NamedTuple):
    """How many keys wait in one member, and the oldest of each cause. The first one is the oldest of all."""

    key_count: int
    dlq: str | None
    """The topic for its dead letters, which may not exist yet. None for a handler of 0.12.0 without `dlq=`."""
    oldest: list[ReportedKey]


def format_key(key: bytes | None) -> str | None:
    """Return a key as a report has it: as a string, with escapes for what is no UTF-8. A long one ends with `…`."""
    if key is None:
        return None
    return shorten(bytes(key[: 5 * TEXT_CHARACTERS]).decode(errors="backslashreplace"))


def encode_key_report(report: KeyReport) -> bytes:
    """Return the JSON in which a member reports its record keys that wait after a failure, up to the size limits.

    Without keys it is empty, which deletes the previous report. The final True shows commands of 0.12.0 that the member
    follows the requests of operators.
    """
    rows = []
    nbytes = 0
    for key in report.oldest[:KEYS_MAX]:
        refusal = shorten(key.refusal, REFUSAL_CHARACTERS)
        row = tuple(key._replace(reason=shorten(key.reason), cause=shorten(key.cause), refusal=refusal))
        nbytes += len(orjson.dumps(row))
        if nbytes > ROWS_BYTES_MAX:
            break
        rows.append(row)
    return orjson.dumps([report.key_count, report.dlq, rows, True]) if rows else b""


def decode_key_report(report: bytes) -> KeyReport | None:
    """Return a report, or None if it is malformed: any client of the group can have stored it."""
    try:
        fields = orjson.loads(report)
    except orjson.JSONDecodeError:
        return None
    match fields:  # a later version may add items
        case [int(key_count), str() | None as dlq, list(rows), *_] if len(rows) <= key_count < 2**31:
            keys = list(filter(None, map(_decode_key, rows[:KEYS_MAX])))
            return KeyReport(key_count, dlq, keys) if keys else None
    return None


def _decode_key(row: object) -> ReportedKey | None:
    """Return a waiting key from its row, or None if that is malformed. An invalid later field gets its default."""
    match row:
        case [str(), int(), int(), str() | None, int(since_ms), int(), str(), int(), bool(), str(), int(), _, *_]:
            if 0 <= since_ms <= TIME_MS_MAX:
                padded_row = [*row, "", False, False]  # 0.12.0 reports no field after `due_ms`
                key = ReportedKey._make(padded_row[: len(ReportedKey._fields)])
                has_due_time = isinstance(key.due_ms, int) and 0 <= key.due_ms <= TIME_MS_MAX
                refusal = key.refusal if isinstance(key.refusal, str) else ""
                due_ms = key.due_ms if has_due_time else None
                return key._replace(
                    due_ms=due_ms,
                    refusal=refusal,
                    is_left_over=key.is_left_over is True,
                    is_inherited=key.is_inherited is True,
                )
    return None
