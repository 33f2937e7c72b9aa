"""The service runs as the Deployment in deploy/kubernetes/service says, with the variables that Kubernetes adds."""

import urllib.request
from collections.abc import Iterator
from pathlib import Path

import pytest

from redbroker.blocking import Producer
from tests.support.kubernetes import Namespace, read, service_links
from tests.support.servers import Server, wait_until

pytestmark = pytest.mark.slow


@pytest.fixture
def valkey() -> Iterator[Server]:
    with Server("--appendonly", "yes") as server:  # the pod has none of the test's variables
        yield server


def test_the_deployment_serves_probes_and_metrics(valkey: Server, tmp_path: Path) -> None:
    namespace = Namespace(tmp_path, read("kubernetes/service/deployment.yaml"), hosts={"valkey:6379": valkey.address})
    names = ("redbroker", "redbroker-app", "redbroker-app-http")
    ports = [{"name": "http", "port": 80}]
    namespace.links = service_links([{"metadata": {"name": name}, "spec": {"ports": ports}} for name in names])
    pod = namespace.pods["billing-0"]
    pod.start()
    try:
        for probe in ("startupProbe", "readinessProbe", "livenessProbe"):
            pod.wait(probe)
        with Producer(valkey.url) as producer:
            producer.send("orders", b'{"cents": 500}')

        def metrics() -> str:
            with urllib.request.urlopen(f"http://127.0.0.1:{pod.ports[8080]}/metrics", timeout=10) as reply:
                return reply.read().decode()

        wait_until(lambda: 'records_handled_total{group="billing",topic="orders"} 1.0' in metrics())
        assert "billed_cents_total 500.0" in metrics()
        assert pod.stop() == 0
    finally:
        pod.kill()
    log = (tmp_path / "billing-0" / "log").read_text()
    assert "orders/0/0 #1 billed 500 cents" in log
    assert "Traceback" not in log
