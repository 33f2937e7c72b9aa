"""PostgreSQL or Redis goes back in time under traffic, and each order still counts once."""

from pathlib import Path

import pytest

from tests.system.earlier.releases import LAST_RELEASE
from tests.system.faults.restores.checker import check
from tests.system.faults.restores.drawn import RESTORES
from tests.system.faults.restores.run import describe_verdict, draw_setup, run_restores
from tests.system.faults.restores.stage import Setup
from tests.system.faults.versions import TODAY, released


def run_and_check(seed: int, names: list[str], folder: Path, setup: Setup) -> None:
    verdict = check(run_restores(seed, names, folder, setup))
    assert verdict.valid, describe_verdict(verdict)
    assert verdict.counts["faults"] == len(names)


@pytest.mark.slow
@pytest.mark.timeout(400)
def test_services_repair_a_restored_database_and_a_restored_redis(tmp_path: Path) -> None:
    run_and_check(1, ["dump-billing", "snapshot", "redis-switch"], tmp_path, Setup(batched=("ledger",)))


@pytest.mark.long
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("seed", [2, 3])
def test_services_repair_each_restore_and_repeat_nothing_after_a_twin(seed: int, tmp_path: Path) -> None:
    run_and_check(seed, list(RESTORES), tmp_path, draw_setup(seed, TODAY))


@pytest.mark.long
@pytest.mark.timeout(400)
@pytest.mark.parametrize("name", ["dump-billing", "snapshot"])
def test_the_checker_finds_what_the_last_release_loses(name: str, tmp_path: Path) -> None:
    ending = run_restores(1, [name], tmp_path, Setup(released(LAST_RELEASE)), catch_up_s=15)
    assert "effect-missing" in check(ending).fatal()
