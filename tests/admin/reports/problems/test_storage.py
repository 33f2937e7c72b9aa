"""What stops writes or loses data is critical, and a reader learns only what it may."""

import pytest

from redbroker.admin.reports import ReportRequest
from redbroker.admin.reports.problems.open_slots import METADATA_SLOT, OpenSlot
from redbroker.admin.reports.problems.storage import find_storage_problems
from redbroker.admin.reports.problems.storage_state import Copies, Master, StorageState
from redbroker.engine.health.losses import Loss
from redbroker.features.quorum.health import MISSING, STOPPED, Health
from redbroker.features.quorum.problems import NO_VOTER, build_status

WELL = Master("secret:1", replies=True)
TEAM = ReportRequest(sees_topic=lambda topic: topic == "orders", allows=lambda *_: False)


@pytest.mark.parametrize(
    ("state", "expected"),
    [
        (StorageState(masters=[WELL], certificates={"a:1": 86_400 * 90}), ""),
        (StorageState(masters=[WELL._replace(replies=False)], losses=None), "critical redis_down"),
        (StorageState(masters=[WELL._replace(replies=False, rejects="loading")]), "critical redis_rejects_writes"),
        (StorageState(masters=[WELL._replace(memory_level=1)]), "warning memory_high"),
        (StorageState(masters=[WELL._replace(memory_level=2)]), "critical memory_high"),
        (StorageState(masters=[WELL._replace(evicted=3)]), "critical redis_lost_data"),
        (StorageState(masters=[WELL._replace(expected=2, copies=Copies(2, required=2))]), "warning replica_missing"),
        (StorageState(masters=[WELL._replace(expected=2, copies=Copies(2, required=3))]), "critical replica_missing"),
        (StorageState(voters=build_status(Health(MISSING, "the voters elect a leader"))), "warning voters"),
        (StorageState(voters=build_status(NO_VOTER)), "critical voters"),
        (StorageState(awaits_recovery=True, is_emptied=True), "critical redis_lost_data"),
        (StorageState(missing_workers={"a:1": 1}, live_workers=1), "warning worker_ended"),
        (StorageState(missing_workers={"a:1": 1}), "critical worker_ended"),
        (StorageState(missing_workers=None), "unknown unknown"),
        (StorageState(certificates={"a:1": 86_400}), "warning certificate"),
        (StorageState(now_ms=2_000, certificates={"a:1": 1}), "critical certificate"),
    ],
)
def test_each_state_has_one_problem_whose_details_only_operators_see(state: StorageState, expected: str) -> None:
    problems = find_storage_problems(state, ReportRequest())
    assert ", ".join(f"{problem['severity']} {problem['kind']}" for problem in problems) == expected
    visible_ids = [problem["id"] for problem in find_storage_problems(state, TEAM)]
    assert visible_ids == (["cluster_fault"] if expected.startswith("critical") else [])


def test_a_reader_learns_only_the_losses_of_its_topics() -> None:
    hidden = Loss("secret", 0, offset=0, records=5, time_ms=1_000)
    visible = Loss("orders", 0, offset=0, records=2, time_ms=9_000)
    assert find_storage_problems(StorageState(losses=[hidden]), TEAM) == []
    [problem] = find_storage_problems(StorageState(losses=[hidden, visible]), TEAM)
    assert (problem["severity"], problem["count"], problem["since_ms"]) == ("critical", 2, 9_000)
    assert "secret" not in str(problem)


def test_the_advice_after_a_loss_leaves_out_the_events_of_an_outbox() -> None:
    """Sent by hand, they would get new ids, and count twice."""
    [problem] = find_storage_problems(StorageState(losses=[Loss("orders", 0, offset=0, records=2, time_ms=0)]), TEAM)
    assert problem["remedy"].startswith("An outbox sends its events again by itself. Send the others again")


def test_services_report_while_a_master_without_the_metadata_is_down() -> None:
    assert not StorageState(masters=[WELL, Master("b:1", replies=False, has_metadata=False)]).stops_reports


ALONE = WELL._replace(copies=Copies(1, required=2))


@pytest.mark.parametrize(
    ("state", "expected"),
    [
        (StorageState(masters=[WELL], voters=build_status(NO_VOTER)), "voters:failovers"),
        (StorageState(masters=[ALONE], voters=build_status(NO_VOTER)), "replica_missing:secret:1 voters:failovers"),
        (
            StorageState(masters=[ALONE], voters=build_status(Health(STOPPED, "writes wait", stops_writes=True))),
            "voters",
        ),
        (StorageState(open_slots=[OpenSlot(594, "a:1")]), "open_slot:a:1:594"),
        (StorageState(open_slots=[OpenSlot(METADATA_SLOT, "a:1")]), f"open_slot:a:1:{METADATA_SLOT}:metadata"),
    ],
)
def test_an_id_shows_the_alerts_what_has_stopped(state: StorageState, expected: str) -> None:
    assert [problem["id"] for problem in find_storage_problems(state, ReportRequest())] == expected.split()


SILENT_WITH_REPLICA = WELL._replace(replies=False, expected=1)


@pytest.mark.parametrize(
    ("state", "expected"),
    [
        (StorageState(masters=[WELL._replace(replies=False)]), []),
        (StorageState(masters=[SILENT_WITH_REPLICA]), ["replica", "REPLICAOF"]),
        (StorageState(masters=[SILENT_WITH_REPLICA], is_redis_cluster=True), ["replica", "CLUSTER"]),
        (StorageState(masters=[SILENT_WITH_REPLICA], voters=build_status(NO_VOTER)), []),
    ],
)
def test_the_remedy_for_a_silent_master_fits_the_installation(state: StorageState, expected: list[str]) -> None:
    remedy = find_storage_problems(state, ReportRequest())[0]["remedy"]
    assert [word for word in ("replica", "REPLICAOF", "CLUSTER") if word in remedy] == expected
