"""Short runs of services on a storage that loses acknowledged records: they handle all that is left.

They are the part `lossy` of `make release`.
"""

from pathlib import Path

import pytest

from tests.support.kafka_jars import jars
from tests.support.tools import fetched
from tests.system.faults.history import read_history
from tests.system.faults.report import KEPT, page
from tests.system.faults.run import Outcome, Plan, run
from tests.system.faults.services import SERVICES

GOING_BACK = (["master-goes-back"], ["deploy-services"], ["master-goes-back-unseen"])


def run_services(folder: Path, setup: str, rounds: tuple[list[str], ...], quiet_s: float) -> Outcome:
    """Run two services, and check that they have kept their promise through all faults of the rounds."""
    plan = Plan(
        lossy=setup,
        clients=SERVICES,
        draws=2,
        rate=10,
        rounds=rounds,
        held_s=(3.0, 6.0),
        between_s=0.5,
        quiet_s=quiet_s,
    )
    outcome = run(plan, folder / "history.jsonl")
    outcome.raise_if_timed_out()
    assert set(outcome.codes.values()) == {0}, f"exit codes: {outcome.codes}, findings: {outcome.verdict.fatal()}"
    fatal_findings = [finding for finding in outcome.verdict.findings.values() if finding.fatal]
    assert outcome.verdict.valid, "\n".join(map(str, fatal_findings))
    assert outcome.verdict.counts["faults"] == sum(map(len, rounds))
    assert outcome.verdict.counts["service records"] > 100
    assert outcome.verdict.counts["service jobs"] > 50
    text, _ = page(outcome)
    assert KEPT in text
    return outcome


@pytest.mark.long
@pytest.mark.timeout(600)
@pytest.mark.parametrize("setup", ["snapshot", "aof", "log"])
def test_services_handle_the_records_after_lost_ones(tmp_path: Path, setup: str) -> None:
    outcome = run_services(tmp_path, setup, GOING_BACK, quiet_s=15)
    assert outcome.verdict.tolerated()["record-lost"] > 10


@pytest.mark.long
@pytest.mark.timeout(600)
def test_services_continue_after_their_groups_have_gone_back(tmp_path: Path) -> None:
    outcome = run_services(tmp_path, "group", GOING_BACK, quiet_s=15)
    assert "record-lost" not in outcome.verdict.tolerated()
    calls = [op for op in read_history(outcome.history) if op["f"] == "service-call" and op["kind"] == "record"]
    successes = [call["value"] for call in calls if call["type"] == "ok"]
    assert len(successes) > len(set(successes)), "no commit was lost"


@pytest.mark.long
@pytest.mark.timeout(1200)
def test_services_on_apache_kafka_survive_kills_restarts_and_an_unclean_election(tmp_path: Path) -> None:
    fetched(jars(), "Java and Maven")
    rounds = (["kill-broker"], ["unclean-election-unseen"], ["rolling-restart"])
    outcome = run_services(tmp_path, "kafka", rounds, quiet_s=30)
    assert outcome.verdict.tolerated()["record-lost"] > 0
