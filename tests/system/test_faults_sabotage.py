"""Tests of the fault harness: a system that loses data is always reported, and the correct one is not."""

from pathlib import Path

import pytest

from tests.support.quorum import Quorum
from tests.system.faults.scenarios import (
    ALWAYS,
    BURST,
    DUPLICATE_TOUCH,
    EPOCH_CHECK,
    EVERYSEC,
    MEMORY,
    SETTLED,
    killed_and_promoted,
    killed_and_restarted,
    patched_scripts,
    stale_replica_promoted,
)
from tests.system.faults.transaction_scenarios import (
    OLDER_ENDED,
    STABLE,
    coordinator_lost,
    killed_between_markers,
    late_marker,
    nothing,
    without_copies,
)
from tests.system.faults.voter_scenarios import counted_copies, replicas_swapped

pytestmark = pytest.mark.slow


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "history.jsonl"


async def test_all_copies_waited_for_nothing_is_lost(path: Path) -> None:
    verdict = await stale_replica_promoted(path, acks=-1)
    assert not verdict.findings
    assert verdict.counts["acknowledged"] == 2 * SETTLED
    assert verdict.counts["indefinite"] == BURST + 5


async def test_acks_one_loses_records_that_a_stale_replica_lacks(path: Path) -> None:
    verdict = await stale_replica_promoted(path, acks=1)
    assert verdict.fatal()["lost-write"] == BURST


@pytest.mark.long  # it checks the harness, as does the test with acks=1
async def test_a_low_min_insync_replicas_loses_records_that_a_stale_replica_lacks(path: Path) -> None:
    verdict = await stale_replica_promoted(path, acks=-1, replicas=2, min_insync=2)
    assert verdict.fatal()["lost-write"] >= BURST


@pytest.mark.long  # it checks the harness, as does the test with acks=1
async def test_wait_on_another_connection_is_no_promise(path: Path) -> None:
    verdict = await stale_replica_promoted(path, acks=-1, sabotage="wait-elsewhere")
    assert verdict.fatal()["lost-write"] == BURST


@pytest.mark.long  # it checks the harness, as does the test with acks=1
async def test_a_duplicate_must_write_to_be_acknowledged_by_replicas(path: Path) -> None:
    with patched_scripts(DUPLICATE_TOUCH, b""):
        verdict = await stale_replica_promoted(path, acks=-1)
    assert verdict.fatal()["lost-write"] == 5


@pytest.mark.long  # it checks the harness, as does the test with acks=1
async def test_without_the_epoch_check_one_epoch_has_two_histories(path: Path) -> None:
    with patched_scripts(EPOCH_CHECK, b"if true then"):
        verdict = await stale_replica_promoted(path, acks=1)
    assert verdict.fatal()["two-contents"] == SETTLED


async def test_with_the_epoch_check_it_has_one(path: Path) -> None:
    assert "two-contents" not in (await stale_replica_promoted(path, acks=1)).fatal()


async def test_an_acknowledged_burst_is_on_the_replica(path: Path) -> None:
    verdict = await killed_and_promoted(path, acks=-1)
    assert not verdict.findings
    assert verdict.counts["acknowledged"] == BURST


async def test_fsync_always_keeps_acknowledged_records_through_a_restart(path: Path) -> None:
    verdict = await killed_and_restarted(path, ALWAYS, acks=-1)
    assert not verdict.findings
    assert verdict.counts["acknowledged"] == SETTLED + BURST


@pytest.mark.long  # it checks the harness, as does the test with acks=1
@pytest.mark.needs("strace")  # it makes the disk slow
async def test_fsync_everysec_can_lose_records_of_both_copies_in_a_restart(path: Path) -> None:
    verdict = await killed_and_restarted(path, EVERYSEC, acks=-1)
    assert verdict.fatal()["lost-write"] >= BURST


@pytest.mark.long  # it checks the harness, as does the test with acks=1
async def test_without_persistence_a_restart_loses_everything(path: Path) -> None:
    verdict = await killed_and_restarted(path, MEMORY, acks=-1)
    assert verdict.fatal()["lost-write"] == SETTLED + BURST


# --- voters ------------------------------------------------------------------------------------------------------


def test_with_voters_all_copies_in_sync_acknowledge_whatever_wait_counts(quorum: Quorum, path: Path) -> None:
    verdict = replicas_swapped(quorum, path)
    assert not verdict.findings
    assert verdict.counts["indefinite"] == BURST


@pytest.mark.long  # it checks the harness, as does the test with acks=1
def test_with_voters_a_count_of_copies_is_no_promise(
    quorum: Quorum, path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with counted_copies(monkeypatch):
        verdict = replicas_swapped(quorum, path)
    assert verdict.fatal()["lost-write"] == BURST


# --- transactions ------------------------------------------------------------------------------------------------


async def test_a_decision_is_on_all_copies_before_the_first_marker(tmp_path: Path) -> None:
    [verdict] = await coordinator_lost(tmp_path, nothing)
    assert not verdict.findings


@pytest.mark.long  # it checks the harness, as does the test with acks=1
async def test_a_decision_without_copies_tears_a_transaction(tmp_path: Path) -> None:
    for attempt in range(3):  # a busy machine sometimes hides the loss
        (folder := tmp_path / str(attempt)).mkdir()
        [wrong] = await coordinator_lost(folder, without_copies)
        if "torn-transaction" in wrong.fatal():
            return
    pytest.fail("no transaction was torn without copies")


async def test_a_transaction_is_complete_after_its_last_marker(path: Path) -> None:
    assert not (await killed_between_markers(path, completes=False)).findings


async def test_a_transaction_that_is_complete_too_early_is_torn(path: Path) -> None:
    assert "torn-transaction" in (await killed_between_markers(path, completes=True)).fatal()


async def test_a_marker_ends_only_its_own_transaction(path: Path) -> None:
    assert not (await late_marker(path)).findings


async def test_a_marker_without_a_number_ends_a_later_transaction(path: Path) -> None:
    with patched_scripts(OLDER_ENDED, b"if last > number then return state end"):
        assert "precommitted-read" in (await late_marker(path)).fatal()


async def test_a_last_stable_offset_that_is_too_large_shows_open_transactions(path: Path) -> None:
    with patched_scripts(STABLE, STABLE.replace(b"old_end", b"old_end + 1")):
        assert "precommitted-read" in (await late_marker(path)).fatal()
