"""RedBroker answers requests for streams groups as Apache Kafka 4.4 does: `streams_groups/kafka-4.4.txt`.

`streams_groups/differences.txt` has the answers that are different on purpose, with reasons.
"""

import asyncio
from pathlib import Path

import pytest

from tests.kafka_clients.streams_groups.scenes import record
from tests.kafka_clients.transactions.answers import read, wrong
from tests.support.repetitions import quick_and_long
from tests.support.servers import Server
from tests.support.wire_client import WireClient
from tests.support.worker_process import WorkerProcess

FOLDER = Path(__file__).with_name("streams_groups")
KAFKA = read((FOLDER / "kafka-4.4.txt").read_text())
DIFFERENT = read((FOLDER / "differences.txt").read_text())
NO_DELAYS = {
    "group_initial_rebalance_delay_ms": "0",
    "group_streams_initial_rebalance_delay_ms": "0",
    "group_streams_assignment_interval_ms": "0",
}
MAIN_SCENES = (
    "StreamsGroupDescribe",
    "a new member is far behind",
    "a static member returns with its id",
    "all fields",
    "an instance id is in use",
    "client tags",
    "commits during a revocation",
    "copartitioned repartition topics",
    "endpoints with standby tasks",
    "epochs",
    "fetches",
    "fields",
    "initial delay ends",
    "internal topics",
    "join and leave",
    "lost response with new tasks",
    "missing source topic",
    "more partitions",
    "rebalance timeout",
    "several statuses",
    "shutdown by a member that leaves",
    "three members",
    "to a group: streams",
    "topologies",
    "topology epochs",
)
"""The beginnings of scenes that have each subject once."""


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.parametrize("beginnings", quick_and_long(MAIN_SCENES, ("",)))
def test_a_worker_answers_as_kafka_does(beginnings: tuple[str, ...]) -> None:
    with Server() as storage, WorkerProcess(storage.unix_url, **NO_DELAYS) as worker:
        answers = asyncio.run(record(WireClient("127.0.0.1", worker.wait_ready()), *beginnings))
    expected_cells = {scene: list(cells) for scene, cells in KAFKA.items() if scene.startswith(beginnings)}
    assert {scene: list(cells) for scene, cells in answers.items()} == expected_cells
    found = [f"{scene}: {each}" for scene, cells in answers.items() for each in wrong(scene, cells, KAFKA, DIFFERENT)]
    assert not found, "\n" + "\n".join(found)


def test_all_differences_are_answers_of_kafka() -> None:
    unknown = [(scene, cell) for scene, cells in DIFFERENT.items() for cell in cells if cell not in KAFKA[scene]]
    assert not unknown
