"""RedBroker answers requests for share groups as Apache Kafka 4.4 does: `share_groups/kafka-4.4.txt`.

`share_groups/differences.txt` has the answers that are different on purpose, with reasons.
"""

import asyncio
from pathlib import Path

import pytest

from tests.kafka_clients.share_groups.scenes import KINDS, record
from tests.kafka_clients.transactions.answers import read, wrong
from tests.support.repetitions import quick_and_long
from tests.support.servers import Server
from tests.support.wire_client import WireClient
from tests.support.worker_process import WorkerProcess

FOLDER = Path(__file__).with_name("share_groups")
KAFKA = read((FOLDER / "kafka-4.4.txt").read_text())
DIFFERENT = read((FOLDER / "differences.txt").read_text())


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.parametrize("kinds", quick_and_long(("unknown", "classic", "share"), KINDS))
def test_a_worker_answers_as_kafka_does(kinds: tuple[str, ...]) -> None:
    with Server() as storage, WorkerProcess(storage.unix_url, group_initial_rebalance_delay_ms="0") as worker:
        answers = asyncio.run(record(WireClient("127.0.0.1", worker.wait_ready()), kinds))
    left_out = {f"to a group: {kind}" for kind in KINDS if kind not in kinds}
    assert answers.keys() == KAFKA.keys() - left_out
    found = [f"{scene}: {each}" for scene, cells in answers.items() for each in wrong(scene, cells, KAFKA, DIFFERENT)]
    assert not found, "\n" + "\n".join(found)


def test_all_differences_are_answers_of_kafka() -> None:
    unknown = [(scene, cell) for scene, cells in DIFFERENT.items() for cell in cells if cell not in KAFKA[scene]]
    assert not unknown
