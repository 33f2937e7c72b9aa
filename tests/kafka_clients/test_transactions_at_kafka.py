"""RedBroker answers random transaction requests as Apache Kafka does. `make test-kafka-clients` runs these tests.

They also check that the recorded answers of Apache Kafka are right.
"""

import asyncio
from collections.abc import Iterator

import pytest

from tests.kafka_clients.transactions.answers import KAFKA, record
from tests.kafka_clients.transactions.random_requests import compare
from tests.support.repetitions import long_seeds
from tests.support.secure_servers import SecureServers
from tests.support.servers import Server
from tests.support.wire_client import WireClient
from tests.support.worker_process import WorkerProcess

pytestmark = [pytest.mark.matrix, pytest.mark.long, pytest.mark.timeout(600)]

SEEDS = long_seeds(0, 60)
AT_ONCE = 3


def client(kafka: SecureServers) -> WireClient:
    login = kafka.login("ssl")
    host, _, port = login.address.rpartition(":")
    return WireClient(host, int(port), login.context())


def test_recorded_answers(kafka: SecureServers) -> None:
    answers = asyncio.run(record(client(kafka)))
    assert answers == KAFKA


def test_random_requests(kafka: SecureServers) -> None:
    with Server() as storage, WorkerProcess(storage.unix_url) as worker:
        port = worker.wait_ready()

        async def run(seeds: Iterator[int]) -> None:
            servers = client(kafka), WireClient("127.0.0.1", port)
            for seed in seeds:
                different = await compare(servers, seed)
                assert not different, f"seed {seed}:\n" + "\n".join(different)
            for each in servers:
                each.close()

        async def run_all() -> None:
            await asyncio.gather(*(run(iter(SEEDS[at::AT_ONCE])) for at in range(AT_ONCE)))

        asyncio.run(run_all())
