"""The checker for faults of the elected process finds each anomaly in a history that was made for it."""

import pytest

from tests.system.faults.elected.checker import COMPACTED, DELAYED, DUTIES, EXPIRING, Checker, Op

GOOD_RUN: dict[str, Op] = {
    "fault": {"at": 10, "f": "fault", "type": "invoke", "name": "kill-service", "duties": DUTIES},
    "expiring": {"at": 11, "f": "sent", "topic": EXPIRING, "value": "a:0", "began": 11},
    "replaced": {"at": 11, "f": "sent", "topic": COMPACTED, "value": "a:0", "began": 11},
    "newest": {"at": 11, "f": "sent", "topic": COMPACTED, "value": "a:5", "began": 11},
    "delayed": {"at": 11, "f": "sent", "topic": DELAYED, "value": "a:0", "began": 11},
    "job": {"at": 12, "f": "job", "value": "a:0", "offset": 0, "began": 11},
    "rerun": {"at": 13, "f": "job", "value": "a:0", "offset": 0, "began": 11},
    "tick": {"at": 13, "f": "tick", "began": 13},
    "look": {"at": 14, "f": "look", "type": "invoke"},
    "during the look": {"at": 14, "f": "sent", "topic": COMPACTED, "value": "a:6", "began": 14},
    "stored": {"at": 14, "f": "look", "stored": {EXPIRING: [], COMPACTED: ["a:5"]}},
    "healed": {"at": 15, "f": "fault", "name": "kill-service"},
    "ended": {"at": 16, "f": "ended"},
}


@pytest.mark.parametrize(
    ("line", "change", "anomalies"),
    [
        ("fault", {}, []),
        ("fault", {"at": 13.5}, [f"stalled-{duty}" for duty in DUTIES]),
        ("stored", {"stored": {EXPIRING: ["a:0"], COMPACTED: ["a:5"]}}, ["stalled-retention"]),
        ("stored", {"stored": {EXPIRING: [], COMPACTED: ["a:0", "a:5"]}}, ["stalled-compaction"]),
        ("stored", {"stored": {EXPIRING: [], COMPACTED: ["a:0"]}}, ["lost-key"]),
        ("stored", {"stored": {EXPIRING: [], COMPACTED: []}}, ["lost-key"]),
        ("expiring", {"began": 13}, ["deleted-early"]),
        ("delayed", {"value": "a:1"}, ["lost-job"]),
        ("job", {"at": 11.5}, ["early-job"]),
        ("rerun", {"offset": 1}, ["doubled-job"]),
    ],
)
def test_a_changed_line_causes_its_anomalies(line: str, change: Op, anomalies: list[str]) -> None:
    history = GOOD_RUN | {line: GOOD_RUN[line] | change}
    checker = Checker()
    for op in history.values():
        checker.add({"type": "ok"} | op)
    assert checker.verdict.fatal().keys() == set(anomalies)
