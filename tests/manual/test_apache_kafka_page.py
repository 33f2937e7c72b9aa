"""The examples of docs/guides/apache-kafka.md run, on a worker and on Apache Kafka."""

import re
import shlex
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.command import command
from tests.support.servers import Server
from tests.support.worker_process import WorkerProcess

pytestmark = pytest.mark.slow


PAGE = Path(__file__).parents[2] / "docs" / "guides" / "apache-kafka.md"


@pytest.fixture(params=["worker", pytest.param("kafka", marks=pytest.mark.matrix)])
def address(request: pytest.FixtureRequest) -> Iterator[str]:
    if request.param == "kafka":
        yield request.getfixturevalue("open_kafka")
    else:
        with Server() as storage, WorkerProcess(storage.url) as worker:
            yield f"127.0.0.1:{worker.wait_ready()}"


def test_the_service_of_the_page_handles_an_order(address: str, tmp_path: Path) -> None:
    page = PAGE.read_text().replace("localhost:9092", address)
    for name, source in re.findall(r"^```python\n# (\S+)\n(.*?)^```", page, re.M | re.S):
        (tmp_path / name).write_text(source)
    subprocess.run([sys.executable, "place.py"], cwd=tmp_path, check=True)
    with subprocess.Popen([sys.executable, "billing.py"], cwd=tmp_path, stdout=subprocess.PIPE, text=True) as service:
        try:
            assert service.stdout is not None
            assert service.stdout.readline() == "billing order 17\n"
        finally:
            service.terminate()
    [arguments] = re.findall(r"^redbroker (.*)", page, re.M)
    assert "orders" in command(*shlex.split(arguments)).out
