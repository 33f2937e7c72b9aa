"""Real Kafka clients in transactions."""

import asyncio
import itertools
import re
import threading
import urllib.request
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import pytest
from confluent_kafka.admin import AdminClient

from redbroker.app.wiring.engine import open_engine
from redbroker.settings.config import Settings
from tests.kafka_clients.conftest import Cluster
from tests.support.repetitions import in_long, quick_and_long
from tests.support.secure_clients import need_client
from tests.support.servers import Server, free_port
from tests.support.transactional_clients import CLIENTS, END, Failed, TransactionalClient
from tests.support.worker_process import WorkerProcess

pytestmark = pytest.mark.slow


PARTITIONS = 3
FAST = ("confluent-kafka", "aiokafka", "kafka-python")
FENCED = {
    "confluent-kafka": "_FENCED",
    "aiokafka": "ProducerFenced",
    "kafka-python": "ProducerFencedError",
    "kafkajs": "INVALID_PRODUCER_EPOCH",
    "java": "ProducerFencedException",
}

Connect = Callable[..., TransactionalClient]


SLOW = [pytest.param(name, marks=pytest.mark.matrix) for name in CLIENTS if name not in FAST]


@pytest.fixture(params=[FAST[0], *in_long(*FAST[1:]), *SLOW])
def client(request: pytest.FixtureRequest) -> str:
    """The name of a client. `make test-kafka-clients` runs the slow ones."""
    need_client(request.param)
    return str(request.param)


@pytest.fixture
def connect(cluster: Cluster, client: str) -> Connect:
    """Starts a client with a transactional id."""

    def start(transactional_id: str, timeout_ms: int = 60_000) -> TransactionalClient:
        return CLIENTS[client](cluster.bootstrap, transactional_id, timeout_ms)

    return start


def end(producer: TransactionalClient, topic: str) -> None:
    """Commit the last record of each partition."""
    producer.begin()
    producer.send(topic, dict.fromkeys(range(PARTITIONS), END))
    producer.end(commit=True)


@pytest.mark.parametrize("client", [*FAST, *SLOW], indirect=True)
def test_consumers_see_committed_transactions_in_all_partitions(connect: Connect, topic: str) -> None:
    with connect(topic) as producer:
        for number in range(6):
            producer.begin()
            producer.send(topic, dict.fromkeys(range(PARTITIONS), f"{number}"))
            producer.end(commit=number % 2 == 0)
        end(producer, topic)
        for committed, values in ((True, ["0", "2", "4"]), (False, ["0", "1", "2", "3", "4", "5"])):
            read = producer.read(topic, PARTITIONS, committed=committed)
            assert [*read.values()] == [values] * PARTITIONS


def test_an_abort_returns_records_to_the_group(connect: Connect, topic: str) -> None:
    """Consume, transform and produce: the offsets are part of the transaction."""
    target = f"{topic}-target"
    with connect(topic) as worker:
        worker.begin()
        worker.send(topic, {0: "a"})
        worker.send(topic, {0: "b"})
        worker.end(commit=True)
        worker.subscribe(topic, topic)
        for commit in (False, True):
            worker.begin()
            taken = worker.take(2)
            assert [value for _, _, value in taken] == ["a", "b"]
            for _, _, value in taken:
                worker.send(target, {0: value.upper() if commit else "aborted"})
            worker.add_offsets(topic, {0: taken[-1][1] + 1})
            worker.end(commit=commit)
            if not commit:
                worker.rewind()
        worker.begin()
        worker.send(topic, {0: "c"})
        worker.end(commit=True)
        worker.rewind()
        assert [value for _, _, value in worker.take(1)] == ["c"]
        end(worker, target)
        assert worker.read(target, 1, committed=True) == {0: ["A", "B"]}


def test_a_second_producer_fences_the_first(connect: Connect, client: str, topic: str) -> None:
    with connect(topic) as first:
        first.begin()
        first.send(topic, {0: "first"})
        with connect(topic) as second:
            with pytest.raises(Failed) as failed:
                first.end(commit=True)
            assert failed.value.name == FENCED[client]
            end(second, topic)
            assert second.read(topic, 1, committed=True) == {0: []}


def test_the_client_reports_that_its_transaction_was_aborted(
    cluster: Cluster, connect: Connect, client: str, topic: str
) -> None:
    """This happens if a transaction is open too long. As with Apache Kafka, these clients cannot continue."""

    async def abort() -> None:
        async with open_engine(Settings(storage_url=cluster.storage_url)) as engine:
            known = await engine.transactions.get(topic)
            assert known is not None
            assert await engine.transactions.abort(topic, known.number)

    with connect(topic) as late:
        late.begin()
        late.send(topic, {0: "late"})
        asyncio.run(abort())
        with pytest.raises(Failed) as failed:
            late.end(commit=True)
        assert failed.value.name == FENCED[client]
    with connect(topic) as later:
        end(later, topic)
        assert later.read(topic, 1, committed=True) == {0: []}


def test_a_transaction_commits_although_one_of_its_topics_was_deleted(
    cluster: Cluster, connect: Connect, topic: str
) -> None:
    source = f"{topic}-source"
    target = f"{topic}-target"
    admin = AdminClient({"bootstrap.servers": cluster.bootstrap})
    with connect(topic) as worker:
        end(worker, source)
        worker.subscribe(source, topic)
        worker.begin()
        [(partition, offset, _)] = worker.take(1)
        worker.send(target, {0: "kept"})
        worker.send(source, {0: "deleted"})
        worker.add_offsets(source, {partition: offset + 1})
        admin.delete_topics([source])[source].result(10)
        worker.end(commit=True)
        end(worker, target)
        assert worker.read(target, 1, committed=True) == {0: ["kept"]}


@pytest.mark.parametrize("count", quick_and_long(10, 50))
def test_transactions_follow_each_other_without_a_pause(topic: str, count: int) -> None:
    """Kafka's clients send a request again after 20 to 100 ms if the markers of the last transaction are missing."""
    port = free_port()
    with Server() as storage, WorkerProcess(storage.unix_url, http_port=str(port)) as worker:
        bootstrap = f"127.0.0.1:{worker.wait_ready()}"
        for client in FAST:
            with CLIENTS[client](bootstrap, client) as producer:
                for _ in range(count):
                    producer.begin()
                    producer.send(topic, {0: client})
                    producer.end(commit=True)
        with urllib.request.urlopen(f"http://127.0.0.1:{port}/metrics") as response:
            lines = response.read().decode().splitlines()
    assert {line for line in lines if re.match(r"redbroker_requests_total.*(AddPart|EndTxn)", line)} == {
        f'redbroker_requests_total{{api="{api}",error="NONE"}} {count * len(FAST)}'
        for api in ("AddPartitionsToTxn", "EndTxn")
    }


def test_transactions_survive_the_death_of_workers(topic: str) -> None:
    """Of three workers, one is killed during the transactions, and another one while they are being committed."""
    clients = ("confluent-kafka", "aiokafka")
    together = threading.Barrier(len(clients) + 1, timeout=30)
    with Server() as storage:
        workers = [WorkerProcess(storage.unix_url) for _ in range(3)]

        def run(client: str) -> list[str]:
            """Return the values that the client has committed."""
            committed = []
            with CLIENTS[client](bootstrap, f"{topic}-{client}") as producer:
                for number in range(20):
                    value = f"{client} {number}"
                    producer.begin()
                    producer.send(topic, dict.fromkeys(range(PARTITIONS), value))
                    if number in (5, 10):
                        together.wait()
                    if number == 5:
                        together.wait()
                    producer.end(commit=number % 3 > 0)
                    committed += [value] if number % 3 else []
            return committed

        try:
            bootstrap = ",".join(f"127.0.0.1:{worker.wait_ready()}" for worker in workers)
            with ThreadPoolExecutor() as threads:
                running = [threads.submit(run, client) for client in clients]
                together.wait()
                workers[0].process.kill()
                together.wait()
                together.wait()
                workers[1].process.kill()
                committed = [each.result(60) for each in running]
            with CLIENTS["confluent-kafka"](bootstrap, topic) as producer:
                end(producer, topic)
                for values in producer.read(topic, PARTITIONS, committed=True).values():
                    assert sorted(values) == sorted(itertools.chain(*committed))
        finally:
            for worker in workers:
                worker.stop()
