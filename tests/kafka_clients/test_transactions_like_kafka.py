"""RedBroker answers transaction requests as Apache Kafka 4.4 does: `transactions/kafka-4.4.txt`.

`transactions/differences.txt` has the answers that are different on purpose, with reasons. To play some scenes at a
running server: python -m tests.kafka_clients.transactions 127.0.0.1:9092 "EndTxn v5".
"""

import asyncio

import pytest

from tests.kafka_clients.transactions.answers import DIFFERENT, KAFKA, record, wrong
from tests.support.repetitions import quick_and_long
from tests.support.servers import Server
from tests.support.wire_client import WireClient
from tests.support.worker_process import WorkerProcess

pytestmark = pytest.mark.slow

ONE_VERSION = (
    "AddOffsetsToTxn v4",
    "AddPartitionsToTxn v3",
    "Describe",
    "EndTxn v5",
    "Fetch after EndTxn v4",
    "InitProducerId v3",
    "List",
    "OffsetFetch",
    "Produce v11",
    "TxnOffsetCommit v4",
    "WriteTxnMarkers",
)
"""The beginnings of scenes that have each API once."""


@pytest.mark.timeout(300)
@pytest.mark.parametrize("beginnings", quick_and_long(ONE_VERSION, ("",)))
def test_a_worker_answers_as_kafka_does(beginnings: tuple[str, ...]) -> None:
    """One test, because the scenes wait for time-outs at the same time."""
    with Server() as storage, WorkerProcess(storage.unix_url, group_initial_rebalance_delay_ms="0") as worker:
        answers = asyncio.run(record(WireClient("127.0.0.1", worker.wait_ready()), *beginnings))
    scenes = [scene for scene in KAFKA if scene.startswith(beginnings)]
    found = [f"{scene}: {difference}" for scene in scenes for difference in wrong(scene, answers[scene])]
    assert not found, "\n" + "\n".join(found)


def test_all_differences_are_answers_of_kafka() -> None:
    unknown = [(scene, cell) for scene, cells in DIFFERENT.items() for cell in cells if cell not in KAFKA[scene]]
    assert not unknown
