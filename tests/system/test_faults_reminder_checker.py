"""The checker of the fault runs finds each delayed event that is lost, doubled, early, or of an aborted transaction."""

from typing import Any

import pytest

from tests.system.faults.checker import check
from tests.system.test_faults_transaction_checker import Ops, op

LOG = "reminders:0"
PLAIN = f"plain:{LOG}:0"
COMMITTED = f"txn:{LOG}:0"
ALSO_COMMITTED = f"txn:{LOG}:1"
ABORTED = f"txn:{LOG}:2"
ACKNOWLEDGED = [PLAIN, COMMITTED, ALSO_COMMITTED]
DUE_AT = 10.0


def send(values: list[str], outcome: str, commit: bool | None = None) -> Ops:
    """Return the lines of one send of delayed events, or with `commit` those of a transaction."""
    writer = values[0].partition(":")[0]
    ops = [op("send", "invoke", writer, log=LOG, values=values)]
    ops += [op("remind", "invoke", writer, value=value, due=DUE_AT) for value in values]
    if commit is not None:
        ops.append(op("transaction", "invoke", writer, commit=commit, values={LOG: values}))
    return [*ops, op("send", outcome, writer, log=LOG, values=values, offsets=[-1] * len(values))]


def poll(values: list[str], by: str, at: float) -> dict[str, Any]:
    return op("poll", "ok", by, at, log=LOG, records=[[offset, 1, value] for offset, value in enumerate(values)])


def build_history(stored: list[str], read_at: float = DUE_AT, commit_outcome: str = "ok") -> Ops:
    return [
        op("open", "ok", "plain", role="writer", acks=-1, idempotent=True, transactional=False),
        op("open", "ok", "txn", role="writer", acks=-1, idempotent=True, transactional=True),
        *send([PLAIN], "ok"),
        *send([COMMITTED, ALSO_COMMITTED], commit_outcome, commit=True),
        *send([ABORTED], "fail", commit=False),
        poll(stored, "reader", read_at),
        poll(stored, "final", 99.0),
        op("end", "ok", "final", log=LOG, start=0, end=len(stored), complete=True),
    ]


@pytest.mark.parametrize(
    ("history", "anomalies"),
    [
        (build_history(ACKNOWLEDGED), set()),
        (build_history(ACKNOWLEDGED[::-1]), set()),
        (build_history([PLAIN], commit_outcome="info"), set()),
        (build_history([COMMITTED, ALSO_COMMITTED]), {"lost-write"}),
        (build_history([PLAIN]), {"lost-write"}),
        (build_history([*ACKNOWLEDGED, PLAIN]), {"duplicate"}),
        (build_history([*ACKNOWLEDGED, COMMITTED]), {"duplicate"}),
        (build_history([*ACKNOWLEDGED, ABORTED]), {"aborted-read"}),
        (build_history([PLAIN, COMMITTED], commit_outcome="info"), {"torn-transaction"}),
        (build_history(ACKNOWLEDGED, read_at=DUE_AT - 0.05), {"early-event"}),
    ],
)
def test_each_anomaly_is_found_and_no_other(history: Ops, anomalies: set[str]) -> None:
    assert set(check(history).fatal()) == anomalies


def test_an_event_must_not_arrive_before_its_commit_although_it_is_due() -> None:
    history = build_history(ACKNOWLEDGED)
    commit_index = next(index for index, line in enumerate(history) if line["f"] == "transaction")
    history.insert(commit_index, poll([PLAIN, COMMITTED], "other-reader", DUE_AT))
    assert check(history).fatal() == {"precommitted-read": 1}


def test_only_the_events_in_the_final_log_are_counted() -> None:
    assert check(build_history(ACKNOWLEDGED)).counts["delayed events"] == len(ACKNOWLEDGED)
