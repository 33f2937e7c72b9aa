"""RedBroker answers the requests of operators' tools as Apache Kafka 4.4 does: `admin/kafka-4.4.txt`.

`admin/differences.txt` has the answers that are different on purpose, with reasons.
"""

import asyncio
from pathlib import Path

import pytest

from tests.kafka_clients.admin.scenes import record
from tests.kafka_clients.test_transactions_at_kafka import client
from tests.kafka_clients.transactions.answers import read, wrong
from tests.support.secure_servers import SecureServers
from tests.support.servers import Server
from tests.support.wire_client import WireClient
from tests.support.worker_process import WorkerProcess

pytestmark = pytest.mark.slow

FOLDER = Path(__file__).with_name("admin")
KAFKA = read((FOLDER / "kafka-4.4.txt").read_text())
DIFFERENT = read((FOLDER / "differences.txt").read_text())


def test_a_worker_answers_as_kafka_does() -> None:
    with Server() as storage, WorkerProcess(storage.unix_url) as worker:
        answers = asyncio.run(record(WireClient("127.0.0.1", worker.wait_ready())))
    assert answers.keys() == KAFKA.keys()
    found = [f"{scene}: {each}" for scene, cells in answers.items() for each in wrong(scene, cells, KAFKA, DIFFERENT)]
    assert not found, "\n" + "\n".join(found)


@pytest.mark.matrix
@pytest.mark.timeout(600)
@pytest.mark.long
def test_recorded_answers(kafka: SecureServers) -> None:
    assert asyncio.run(record(client(kafka))) == KAFKA
