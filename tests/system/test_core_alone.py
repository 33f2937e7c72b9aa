"""The core needs no feature: a copy of the package without `redbroker/features` runs a service and a worker."""

import re
import shutil
import subprocess
import sys
from pathlib import Path

import orjson
import pytest
from confluent_kafka import Consumer, Message, Producer

from tests.support.servers import Server
from tests.support.worker_process import ROOT, WorkerProcess

pytestmark = pytest.mark.slow

TIMEOUT_S = 60


@pytest.fixture(scope="module")
def core(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A folder in which Python finds only the core."""
    folder = tmp_path_factory.mktemp("core")
    for package in ("redbroker", "workers"):
        shutil.copytree(ROOT / package, folder / package)
    shutil.rmtree(folder / "redbroker" / "features")
    attempt = subprocess.run([sys.executable, "-c", "import redbroker.features"], cwd=folder, capture_output=True)
    assert b"No module named 'redbroker.features'" in attempt.stderr
    return folder


def create_consumer(port: int, group: str, topic: str) -> Consumer:
    settings = {"group.id": group, "auto.offset.reset": "earliest", "enable.auto.commit": False}
    consumer = Consumer({"bootstrap.servers": f"127.0.0.1:{port}", **settings})
    consumer.subscribe([topic])
    return consumer


def read_one(consumer: Consumer) -> Message:
    message = consumer.poll(TIMEOUT_S)
    assert message is not None
    assert message.error() is None
    return message


def assert_no_failure(log: str) -> None:
    assert "redbroker.features" not in log
    assert "Traceback" not in log


@pytest.mark.parametrize("scheme", ["redis", "kafka"])
def test_the_handler_of_the_readme_runs(core: Path, valkey: Server, scheme: str) -> None:
    example = re.findall(r"```python\n(.*?)```", (ROOT / "README.md").read_text(), re.DOTALL)[0]
    with WorkerProcess(valkey.url, core) as worker:
        port = worker.wait_ready()
        url = valkey.url if scheme == "redis" else f"kafka://127.0.0.1:{port}"
        (core / "billing.py").write_text(example.replace("embedded:./data", url) + "app.run()\n")
        producer = Producer({"bootstrap.servers": f"127.0.0.1:{port}"})
        producer.produce("orders", orjson.dumps({"id": 7, "cents": 350}), key="ann")
        producer.produce("invoices", b"creates the topic")
        assert producer.flush(TIMEOUT_S) == 0
        invoices = create_consumer(port, "test", "invoices")
        read_one(invoices)
        with subprocess.Popen([sys.executable, "billing.py"], cwd=core, stderr=subprocess.PIPE, text=True) as service:
            try:
                invoice = read_one(invoices)
            finally:
                invoices.close()
                service.terminate()
                _, service_log = service.communicate(timeout=TIMEOUT_S)
                print(service_log)
        assert (invoice.key(), invoice.value()) == (b"ann", b'{"order":7}')
        assert service.returncode == 0
        assert_no_failure(service_log)
        assert_no_failure(worker.log())


def test_a_kafka_client_commits_its_group_in_a_transaction(core: Path, valkey: Server) -> None:
    with WorkerProcess(valkey.url, core, retention_check_ms="200") as worker:
        port = worker.wait_ready()
        producer = Producer({"bootstrap.servers": f"127.0.0.1:{port}", "transactional.id": "billing"})
        producer.init_transactions(TIMEOUT_S)
        producer.begin_transaction()
        producer.produce("orders", b"tea", partition=0)
        producer.commit_transaction(TIMEOUT_S)
        orders = create_consumer(port, "billing", "orders")
        order = read_one(orders)
        positions = [position for position in orders.position(orders.assignment()) if position.partition == 0]

        producer.begin_transaction()
        producer.produce("invoices", b"aborted", partition=0)
        producer.flush(TIMEOUT_S)
        producer.abort_transaction(TIMEOUT_S)
        producer.begin_transaction()
        producer.produce("invoices", order.value(), partition=0)
        producer.send_offsets_to_transaction(positions, orders.consumer_group_metadata(), TIMEOUT_S)
        producer.commit_transaction(TIMEOUT_S)

        invoices = create_consumer(port, "test", "invoices")
        assert read_one(invoices).value() == b"tea"
        assert [commit.offset for commit in orders.committed(positions, TIMEOUT_S)] == [positions[0].offset]
        orders.close()
        invoices.close()
        assert_no_failure(worker.log())
