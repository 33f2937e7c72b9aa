"""Workers of two versions on the same Redis: each runs its own scripts and keeps what the other one has added."""

import shutil
from pathlib import Path

import pytest
from confluent_kafka import Consumer
from confluent_kafka.admin import AdminClient

from examples.clients import QUIET, create_topic, leaders
from examples.load import Load
from examples.processes import Process, stop_all
from tests.support.later_version import lost_in, update
from tests.support.servers import Server, wait_until
from tests.support.warm_python import forking
from tests.support.worker_process import addresses_of, running_workers
from tests.system.faults.checker import Policy
from tests.system.faults.rolling import roll
from tests.system.faults.run import Plan, run
from tests.system.faults.versions import Version, released

pytestmark = pytest.mark.slow


ROOT = Path(__file__).parents[2]


def other_version(folder: Path) -> Path:
    """A copy of the package in which every script has another hash."""
    shutil.copytree(ROOT / "redbroker", folder / "redbroker")
    for path in (folder / "redbroker").glob("**/lua/*.lua"):
        path.write_text(f"{path.read_text()}\n-- of another version\n")
    return folder


def test_workers_with_different_scripts_serve_the_same_topic(valkey: Server, tmp_path: Path) -> None:
    """A worker of another version joins under load, and leaves again."""
    other_root = other_version(tmp_path)
    with running_workers(valkey.url, 1) as processes, Load(processes[0].address, "orders", 6) as load:
        load.wait_received(100)
        other = Process("worker", "--storage", valkey.url, "--port", "0", cwd=other_root)
        try:
            wait_until(lambda: other.address in leaders(other.address, "orders").values(), what="both workers lead")
            load.wait_received(load.received + 200)
            assert other.stop() == 0
            load.wait_received(load.received + 100)
        finally:
            stop_all([other])
    assert (load.lost, load.errors, load.producer.errors) == (0, [], [])
    assert load.received == load.producer.sent


@pytest.mark.long
@pytest.mark.timeout(300)
def test_a_rolling_update_and_the_way_back_lose_nothing(tmp_path: Path) -> None:
    """`make faults FROM=…` does the same with a real release."""
    version = Version("other", other_version(tmp_path / "other"))
    plan = Plan(
        cluster=False,
        partitions=3,
        seconds=5.0,
        quiet_s=1.0,
        clients=(
            "confluent-writes",
            "confluent-joins",
            "committed-offsets",
            "tasks-writes",
            "sdk-joins",
            "sdk-handlers",
            "remote-sdk-handlers",
        ),
        policy=Policy(faultless=True),
        released=version,
    )
    with forking(version.clients):
        outcome = run(plan, tmp_path / "history.jsonl", roll)
    assert outcome.valid, (outcome.codes, outcome.verdict.findings)
    assert outcome.verdict.counts["faults"] == 2 * (plan.workers + 4)
    assert outcome.verdict.counts["handled"] > 100


@pytest.mark.needs("git")
def test_the_name_of_a_missing_version_is_in_the_error() -> None:
    with pytest.raises(SystemExit, match=r"has no commit mistyped\. Fix: correct its name"):
        released("mistyped")


def test_workers_keep_what_a_later_version_has_stored(valkey: Server) -> None:
    """A consumer works through all of it, while others join and leave, and workers are replaced."""
    with running_workers(valkey.url) as processes:
        addresses = addresses_of(processes)
        create_topic(addresses, "orders", 2)
        with Load(addresses, "more", 2) as load:
            load.wait_received(200)
            before = update(valkey)
            assert {b"rb:{g:readers}:state", b"rb:{meta}:topics"} <= {key for key, _ in before}
            valkey.command("HINCRBY", "rb:{orders:0}:state", "added_later", 1)
            for _ in range(2):
                other = Consumer({"bootstrap.servers": addresses, "group.id": "readers"}, logger=QUIET)
                other.subscribe(["orders"])
                while not other.assignment():
                    other.poll(0.1)
                other.close()
            assert processes[0].stop() == 0
            load.wait_received(load.received + 200)
            assert not lost_in(valkey, before)
        assert (load.lost, load.errors, load.producer.errors) == (0, [], [])
        known = AdminClient({"bootstrap.servers": processes[1].address}, logger=QUIET).list_topics(timeout=20)
        assert {"orders", "more"} <= set(known.topics)
