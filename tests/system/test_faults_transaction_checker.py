"""The checker of the fault runs finds each anomaly that only transactions can have."""

from typing import Any

import pytest

from tests.system.faults.checker import check

LOGS = ("t:0", "t:1", "t:2")
Ops = list[dict[str, Any]]


def op(f: str, type_: str, by: str = "w", at: float = 0.0, **words: Any) -> dict[str, Any]:
    return {"at": at, "by": by, "f": f, "type": type_, **words}


def v(number: int, log: str = "t:0", by: str = "w") -> str:
    return f"{by}:{log}:{number}"


def begun(number: int) -> Ops:
    """One value for each log."""
    return [op("send", "invoke", log=log, values=[v(number, log)]) for log in LOGS]


def asked(number: int, commit: bool = True) -> dict[str, Any]:
    return op("transaction", "invoke", commit=commit, values={log: [v(number, log)] for log in LOGS})


def answered(number: int, type_: str, offset: int = -1) -> Ops:
    """The result for each log: ok (committed), fail (aborted) or info (unknown)."""
    return [op("send", type_, log=log, values=[v(number, log)], offsets=[offset]) for log in LOGS]


def polled(log: str, *records: tuple[int, int], by: str = "r") -> dict[str, Any]:
    """(offset, number) of each."""
    return op("poll", "ok", by, log=log, records=[[offset, 1, v(number, log)] for offset, number in records])


def final(end: int, *records: tuple[int, int], logs: tuple[str, ...] = LOGS) -> Ops:
    """The same records in several logs, which end at `end`."""
    ends = [op("end", "ok", "final", log=log, start=0, end=end, complete=True) for log in logs]
    return [*(polled(log, *records, by="final") for log in logs), *ends]


def stable(at: float, offset: int, epoch: int = 1, worker: str = "a", high_watermark: int = 9) -> dict[str, Any]:
    return op(
        "stable",
        "ok",
        "probe",
        at,
        worker=worker,
        log="t:0",
        epoch=epoch,
        stable=offset,
        high_watermark=high_watermark,
    )


def chained(first: int, count: int, number: int, commit: bool = True) -> Ops:
    """A chain that writes the records of t:0 from `first` on to u:0, with its own numbers from `number` on."""
    numbers = range(number, number + count)
    values = [v(number, "u:0", "chain") for number in numbers]
    inputs = {"u:0": ["t:0", list(range(first, first + count))]}
    return [
        op("send", "invoke", "chain", log="u:0", values=values),
        op("transaction", "invoke", "chain", commit=commit, values={"u:0": values}, group="g", inputs=inputs),
    ]


def outputs(*numbers: int) -> Ops:
    records = [[offset, 1, v(number, "u:0", "chain")] for offset, number in enumerate(numbers)]
    return [
        op("poll", "ok", "final", log="u:0", records=records),
        op("end", "ok", "final", log="u:0", start=0, end=len(numbers), complete=True),
    ]


def committed(offset: int) -> dict[str, Any]:
    return op("committed", "ok", "final", log="t:0", group="g", offset=offset, epoch=-1, epoch_end=-1)


OPEN = [
    op("open", "ok", "w", role="writer", acks=-1, idempotent=True, transactional=True),
    op("open", "ok", "chain", role="writer", acks=-1, idempotent=True, transactional=True),
    op("open", "ok", "r", role="reader", mode="assign"),
]
WRITTEN = [
    *begun(0),
    asked(0),
    *answered(0, "ok", 0),
    *begun(1),
    asked(1),
    *answered(1, "ok", 2),
    *final(4, (0, 0), (2, 1)),
]
"""Two committed transactions. Their markers have the offsets 1 and 3."""

CASES: dict[str, tuple[str, Ops]] = {
    "a reader gets a record before the commit": (
        "precommitted-read",
        [*begun(0), polled("t:1", (0, 0)), asked(0), *answered(0, "ok", 0), *final(2, (0, 0))],
    ),
    "a reader gets a record whose producer ended without a commit": (
        "precommitted-read",
        [*begun(0), polled("t:1", (0, 0)), *final(2)],
    ),
    "a reader gets an aborted record": (
        "aborted-read",
        [*begun(0), asked(0, commit=False), polled("t:1", (0, 0)), *answered(0, "fail"), *final(2)],
    ),
    "an aborted record stays visible": (
        "aborted-read",
        [*begun(0), asked(0, commit=False), *answered(0, "fail"), *final(2, (0, 0))],
    ),
    "a commit was rejected, but a reader has the record": (
        "aborted-read",
        [*begun(0), asked(0), polled("t:1", (0, 0)), *answered(0, "fail"), *final(2)],
    ),
    "a committed transaction is missing": ("lost-write", [*begun(0), asked(0), *answered(0, "ok", 0), *final(2)]),
    "one partition lacks its part": (
        "torn-transaction",
        [*begun(0), asked(0), *answered(0, "info"), *final(2, (0, 0), logs=LOGS[:2]), *final(2, logs=LOGS[2:])],
    ),
    "the last stable offset goes back": ("stable-offset-back", [stable(1, 5), stable(2, 4)]),
    "a transaction is open for ever": ("open-too-long", [stable(at, 5) for at in range(40)]),
    "it is open for too long, before and after a time without Redis": (
        "open-too-long",
        [stable(at, 5) for at in (*range(20), *range(60, 80))],
    ),
    "a chain commits offsets without its records": (
        "lost-committed",
        [*WRITTEN, *chained(0, 1, 0), *chained(2, 1, 1), *outputs(0), committed(3)],
    ),
    "a chain commits a record twice": (
        "doubled-committed",
        [*WRITTEN, *chained(0, 1, 0), *chained(0, 3, 1), *outputs(0, 1, 2, 3), committed(3)],
    ),
    "a chain commits records without their offsets": (
        "torn-transaction",
        [*WRITTEN, *chained(0, 1, 0), *chained(2, 1, 1), *outputs(0, 1), committed(1)],
    ),
}


@pytest.mark.parametrize("case", CASES)
def test_an_anomaly_is_named(case: str) -> None:
    name, operations = CASES[case]
    assert name in check([*OPEN, *operations]).fatal()


GOOD: dict[str, Ops] = {
    "readers see what is committed": [
        *begun(0),
        asked(0),
        polled("t:0", (0, 0)),
        *answered(0, "ok", 0),
        *begun(1),
        asked(1, commit=False),
        *answered(1, "fail"),
        *begun(2),
        asked(2),
        *answered(2, "ok", 4),
        polled("t:0", (4, 2)),
        *final(6, (0, 0), (4, 2)),
    ],
    "an unknown outcome may be a commit": [*begun(0), asked(0), *answered(0, "info"), *final(2, (0, 0))],
    "an unknown outcome may be an abort": [*begun(0), asked(0), *answered(0, "info"), *final(2)],
    "a chain continues after an aborted transaction": [
        *WRITTEN,
        *chained(0, 1, 0),
        *chained(2, 1, 1, commit=False),
        *chained(2, 1, 2),
        *outputs(0, 2),
        committed(4),
    ],
    "each worker and leader epoch has its own last stable offset": [
        stable(1, 5),
        stable(2, 4, worker="b"),
        stable(3, 4, epoch=2),
    ],
    "the last stable offset stays if nothing is written": [stable(at, 9) for at in range(40)],
    "a time without Redis does not count": [stable(at, 5) for at in (*range(10), *range(60, 70))],
}


@pytest.mark.parametrize("case", GOOD)
def test_a_good_history_has_no_anomaly(case: str) -> None:
    verdict = check([*OPEN, *GOOD[case]])
    assert not verdict.findings, verdict.findings
