"""What is done stays done in drawn programs, and faults that are planted in a copy of the product are found."""

import shutil
from pathlib import Path

import pytest

from tests.simulation.limits.test_runs import Planted, run_seeds
from tests.simulation.positions.program import COMBINATIONS
from tests.simulation.test_runs import ROOT
from tests.support.repetitions import long_seeds, quick_and_long

POSITIONS = ("--kind", "positions")
BATCH_CALL = "app/handlers/call/batch_processor.py"
BATCH_WAIT = "app/handlers/order/waiting_batches.py"
RESETS = "app/handlers/commit/reset_limits.py"
SEEK = "admin/groups.py"
DUE = "engine/groups/due.py"
UNREAD = "engine/janitor/unread.py"
NOTES = "app/handlers/commit/partition_notes.py"
JOURNAL = "engine/rules/done_journal.py"
FAULTS = {
    "done records are due": (2, Planted("wrong-due", DUE, "due=lag.records - lag.done,", "due=lag.records,")),
    "done records have waited": (
        10,
        Planted("wrong-age", DUE, "due_s=unfinished.seconds if unfinished else lag.seconds", "due_s=lag.seconds"),
    ),
    "the metric of the lag leaves out what is done": (
        2,
        Planted("wrong-lag", "broker/metrics/cluster.py", "((labels, lag.records))", "((labels, lag.due))"),
    ),
    "done records are lost": (
        6,
        Planted(
            "wrong-loss", UNREAD, "position.find_open(start, end)", "position._replace(done=None).find_open(start, end)"
        ),
    ),
    "a seek forward drops the note": (6, Planted("repeated", SEEK, "offsets[partition] > read_start", "False")),
    "a seek to the same offset keeps the note": (
        10,
        Planted("held-up", SEEK, "offsets[partition] > read_start", "offsets[partition] >= read_start"),
    ),
    "no call counts as slow": (7, Planted("wrong-due", NOTES, "\nSLOW_S = 1.0", "\nSLOW_S = 1e9")),
    "a note must fit into the metadata": (
        37,
        Planted("held-up", NOTES, "if not self._journals.is_supported:", "if True:"),
    ),
    "a journal forgets what has finished": (3, Planted("repeated", JOURNAL, "finished += change.finished", "pass")),
    "a journal forgets what is open": (
        3,
        Planted("lost", JOURNAL, "open_ranges += change.note.open_ranges", "pass"),
    ),
    "a batch is buried whole": (8, Planted("wrong-dead-letter", BATCH_CALL, "if len(call.records) == 1:", "if True:")),
    "the search in a batch never gives up": (
        125,
        Planted("too-many-calls", BATCH_WAIT, "CALLS_MAX = 20", "CALLS_MAX = 99_999"),
    ),
    "latest skips in added partitions": (
        12,
        Planted("lost", RESETS, "partition.partition >= self._partition_count", "False"),
    ),
    "latest skips behind a deleted record": (
        6,
        Planted("held-up", RESETS, "return log_start_offset <= max(held_ends)", "return False"),
    ),
}
"""Each with a seed that finds it."""


@pytest.mark.slow
@pytest.mark.timeout(3_600)
@pytest.mark.parametrize("seeds", quick_and_long(range(10, 12), long_seeds(0, COMBINATIONS)))
def test_drawn_programs_have_no_anomaly(seeds: range, tmp_path: Path) -> None:
    code, output = run_seeds(tmp_path, seeds, POSITIONS)
    assert code == 0, output
    assert output.count("ok seed") == len(seeds)


def test_each_fault_has_its_place_in_the_source() -> None:
    for name, (_, fault) in FAULTS.items():
        assert (ROOT / "redbroker" / fault.file).read_text().count(fault.right) == 1, name


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.parametrize("name", FAULTS)
def test_a_planted_fault_is_found(name: str, tmp_path: Path) -> None:
    seed, fault = FAULTS[name]
    shutil.copytree(ROOT / "redbroker", tmp_path / "redbroker")
    path = tmp_path / "redbroker" / fault.file
    path.write_text(path.read_text().replace(fault.right, fault.wrong))
    _, output = run_seeds(tmp_path, range(seed, seed + 1), POSITIONS)
    assert f" x {fault.anomaly}: " in output
