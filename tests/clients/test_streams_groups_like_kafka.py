"""RedBroker answers requests for streams groups as Apache Kafka 4.4 does: `streams_groups/kafka-4.4.txt`.

`streams_groups/differences.txt` has the answers that are different on purpose, with reasons.
"""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from tests.clients.streams_groups.scenes import record
from tests.clients.transactions.answers import read, wrong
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


@pytest.mark.timeout(300)
def test_a_worker_answers_as_kafka_does() -> None:
    with Server() as storage, WorkerProcess(storage.unix_url, **NO_DELAYS) as worker:
        answers = asyncio.run(record(WireClient("127.0.0.1", worker.wait_ready())))
    assert {scene: list(cells) for scene, cells in answers.items()} == {scene: list(KAFKA[scene]) for scene in KAFKA}
    found = [f"{scene}: {each}" for scene, cells in answers.items() for each in wrong(scene, cells, KAFKA, DIFFERENT)]
    assert not found, "\n" + "\n".join(found)


def test_all_differences_are_answers_of_kafka() -> None:
    unknown = [(scene, cell) for scene, cells in DIFFERENT.items() for cell in cells if cell not in KAFKA[scene]]
    assert not unknown
