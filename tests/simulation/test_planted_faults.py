"""The simulation finds faults that are planted in a copy of the engine and the SDK, one at a time."""

import re
import shutil
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.simulation.test_runs import ROOT, simulated

RUNS = 48
COPY = "send_copy(sender, topic, record, headers, name)"


class Planted(NamedTuple):
    """A fault: in a file of `redbroker/`, `right` becomes `wrong`."""

    load: str
    file: str
    right: str
    wrong: str
    first_seed: int = 0


FAULTS = {
    "a duplicate batch writes nothing that WAIT could cover": Planted(
        "groups", "engine/lua/append.lua", "if duplicates > 0 then", "if false then"
    ),
    "acks=all does not wait for a slow replica": Planted(
        "groups",
        "engine/redis/acked_pipeline.py",
        "acked = count_acked(clients, self._wait_count, names)\n        if names",
        "acked = len(clients)\n        if names",
    ),
    "consumers read beyond the high watermark": Planted(
        "groups",
        "engine/log/watermark.py",
        "        if not self.count_required_replicas(partition):\n            partition.set_high",
        "        if True:\n            partition.set_high",
    ),
    "an aborted transaction commits its offsets": Planted(
        "transactions", "engine/lua/end_offsets.lua", "state == 'open' and commits == 1", "state == 'open'"
    ),
    "the SDK shows an aborted transaction that began in an earlier read": Planted(
        "transactions",
        "client/consumer/aborted.py",
        "list(reversed(aborted))",
        "[each for each in reversed(aborted) if batches and each.first_offset >= batches[0].base_offset]",
    ),
    "the SDK commits a failed record before its retry is stored": Planted(
        "handlers",
        "app/handlers/call/failed_attempts.py",
        f"await {COPY}",
        f"__import__('asyncio').ensure_future({COPY})",
    ),
    "a member can acknowledge the job of another": Planted(
        "queues", "engine/lua/acknowledge.lua", "range_last < offset or range_owner ~= owner", "range_last < offset"
    ),
    "a delayed job that is sent again is stored again": Planted(
        "queues", "engine/lua/delay.lua", "if is_done(delayed, id) or ", "if "
    ),
    "a job whose lock has ended runs again although it was cancelled": Planted(
        "functions", "features/jobs/lua/begin_job.lua", "if job.cancel then", "if false then"
    ),
    "Redis can evict the state of a job": Planted(
        "functions", "engine/lua/lib/expire.lua", "redis.call('PERSIST', hash)", "redis.call('PEXPIRE', hash, ttl_ms)"
    ),
    "a job keeps its unique text until it is acknowledged": Planted(
        "functions", "engine/lua/delay.lua", "other_id ~= ended_id and ", ""
    ),
    "the commits of a handler have no leader epoch": Planted(
        "service-cluster",
        "app/handlers/commit/commits.py",
        "change.metadata, leader_epoch)",
        "change.metadata, -1)",
    ),
    "a lost commit is not reported": Planted(
        "service-cluster",
        "client/consumer/lost_commits.py",
        "logging.WARNING if self._is_loss_harmless else logging.ERROR",
        "logging.DEBUG",
        first_seed=431,  # few seeds have `exactly_once`, and lose commits but no results
    ),
    "a commit of a stream task that is sent again runs again": Planted(
        "streams", "features/streams/lua/commit_task.lua", "if tonumber(stored_number) == number then return 0 end", ""
    ),
    "the changes of a row pass each other in an internal topic": Planted(
        "streams", "features/streams/run/tasks/pipeline.py", "keeps_order = not needs_time", "keeps_order = False"
    ),
}


def test_each_fault_has_its_place_in_the_source() -> None:
    for name, fault in FAULTS.items():
        assert (ROOT / "redbroker" / fault.file).read_text().count(fault.right) == 1, name


@pytest.mark.long
@pytest.mark.timeout(1_800)
@pytest.mark.parametrize("name", FAULTS)
def test_the_simulation_finds_it(name: str, tmp_path: Path) -> None:
    fault = FAULTS[name]
    shutil.copytree(ROOT / "redbroker", tmp_path / "redbroker")
    path = tmp_path / "redbroker" / fault.file
    path.write_text(path.read_text().replace(fault.right, fault.wrong))
    seeds = (f"--seed={fault.first_seed}", f"--runs={RUNS}", f"--load={fault.load}")
    code, output = simulated(tmp_path, *seeds, "--processes=1")
    print(output)
    assert code == 1
    [seed] = re.findall(r"repeat it: make simulate SEED=(\d+) RUNS=1", output)
    assert "run-failed" not in output and "client-failed" not in output  # a checker has found it
    (tmp_path / "right").mkdir()
    code, output = simulated(tmp_path / "right", f"--seed={seed}", "--runs=1")
    assert code == 0, output  # so it is this fault
