"""A short fault run with every kind of fault and real clients: no acknowledged record is lost."""

from pathlib import Path

import pytest

from tests.system.faults.checker import Policy
from tests.system.faults.move_faults import MOVE_FAULTS
from tests.system.faults.nemesis import FAULTS
from tests.system.faults.report import page
from tests.system.faults.run import LOADS, Outcome, Plan, run

pytestmark = pytest.mark.slow


POLICY = Policy()
ROUNDS = (
    ["kill-worker"],
    ["kill-master"],
    ["reshard", "flush-scripts"],
    ["pause-worker", "pause-master"],
    [],
    ["restart-master", "kill-replica"],
    ["failover"],
    ["slow-replica"],
    ["fill-memory", "failover-by-force"],
)


def check_outcome(outcome: Outcome) -> None:
    """Check that there are no forbidden anomalies, that all clients exited cleanly, and that each did its work."""
    outcome.raise_if_timed_out()
    assert outcome.verdict.valid, outcome.verdict.findings
    assert set(outcome.codes.values()) == {0}, outcome.codes
    assert outcome.verdict.counts["acknowledged"] > 500
    assert outcome.verdict.counts["read"] > 500
    text, _ = page(outcome)
    assert "nothing lost" in text
    assert "<svg" in text


@pytest.mark.long  # `make faults` does the same; the test with voters below is shorter
@pytest.mark.timeout(180)
def test_a_cluster_under_faults_loses_nothing_acknowledged(tmp_path: Path) -> None:
    assert {name for names in ROUNDS for name in names} <= set(FAULTS | MOVE_FAULTS)
    plan = Plan(rounds=ROUNDS, held_s=(0.5, 2.0), between_s=0.5, quiet_s=3.0, policy=POLICY)
    outcome = run(plan, tmp_path / "history.jsonl")
    check_outcome(outcome)
    assert outcome.verdict.counts["faults"] >= 9


@pytest.mark.long
@pytest.mark.timeout(600)
@pytest.mark.parametrize("shards", [0, 2], ids=["cluster", "voters"])
def test_each_fault_of_a_move_hits_one_and_loses_nothing_acknowledged(shards: int, tmp_path: Path) -> None:
    rounds = [[name] for name in MOVE_FAULTS]
    plan = Plan(shards=shards, moves=True, rounds=rounds, held_s=(0.5, 2.0), clients=LOADS["few"], rate=10)
    outcome = run(plan, tmp_path / "history.jsonl")
    check_outcome(outcome)
    assert outcome.verdict.moves == {
        "completed": 1,
        "cancelled": 1,
        "with a failover of the source": 2,
        "with a failover of the target": 2,
        "with a failover after the handover": 2,
    }


@pytest.mark.timeout(300)
def test_shards_with_voters_under_faults_lose_nothing_acknowledged(tmp_path: Path) -> None:
    plan = Plan(
        shards=1,
        partitions=3,
        rounds=(["kill-master"], ["swap-unseen"]),
        held_s=(0.1, 0.5),
        between_s=0.3,
        quiet_s=1.0,
        clients=("confluent-writes", "engine-writes", "engine-reads", "confluent-transactions"),
        policy=POLICY,
    )
    check_outcome(run(plan, tmp_path / "history.jsonl"))


@pytest.mark.timeout(300)
@pytest.mark.long  # `make faults` does the same
def test_a_pair_under_faults_loses_nothing_acknowledged_and_tears_no_transaction(tmp_path: Path) -> None:
    plan = Plan(
        cluster=False,
        partitions=3,
        rounds=(["kill-master"], ["pause-replica", "kill-worker"], ["kill-master-and-replica"]),
        held_s=(0.3, 1.0),
        between_s=0.5,
        quiet_s=2.0,
        clients=("confluent-writes", "engine-writes", "engine-reads", *LOADS["transactions"]),
        policy=POLICY,
    )
    outcome = run(plan, tmp_path / "history.jsonl")
    check_outcome(outcome)
    assert outcome.verdict.counts["transactions"] > 50
