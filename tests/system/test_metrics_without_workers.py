"""A team whose services connect directly to Redis follows the guide, and gets the metrics of topics and groups."""

import contextlib
import re
import shlex
from pathlib import Path

import pytest
import yaml

from examples.processes import Process
from grafana.__main__ import dashboard, list_panels
from grafana.prometheus import Prometheus, filled
from tests.support.app_load import AppLoad
from tests.support.servers import Server, free_port

GUIDE = Path(__file__).parents[2] / "docs" / "guides" / "monitoring.md"
PANELS_ABOVE_ZERO = {
    "overview": ["Records per second", "Bytes per second", "Topics", "Redis masters up", "Fullest Redis master"],
    "topics": ["Records in", "Records out", "Bytes in", "Bytes out, estimated", "Memory by topic"],
    "groups": ["Committed records per second", "Members"],
    "queues": ["Finished jobs", "Processes that run jobs", "Jobs that became dead letters"],
    "redis": ["Memory used", "Commands"],
}
VARIABLES = [
    ("topics", "topic", "mails"),
    ("groups", "group", "mails"),
    ("queues", "group", "mails"),
    ("apps", "topic", "orders"),
    ("apps", "group", "billing"),
    ("streams", "application", "shop"),
]
"""A dashboard, one of its variables, and a value that it must offer."""


@pytest.mark.needs("prometheus")
@pytest.mark.timeout(300)
@pytest.mark.long
def test_one_worker_reports_what_services_do_in_redis(valkey: Server, tmp_path: Path) -> None:
    guide = GUIDE.read_text()
    [command] = re.findall(r"```sh\nredbroker (worker .*)\n```", guide)
    [configuration] = re.findall(r"```yaml\n(global:.*?)```", guide, re.S)
    http_port = str(free_port())
    kafka_port = str(free_port())
    command = command.replace("redis://localhost:6379", valkey.url).replace("9644", http_port)
    with contextlib.ExitStack() as stack:
        service = stack.enter_context(AppLoad(valkey.url))
        worker = Process(*shlex.split(command), environment={"REDBROKER_PORT": kafka_port})
        stack.callback(worker.stop)
        assert worker.address == f"127.0.0.1:{kafka_port}"
        assert "--host 127.0.0.1" in command, "the image sets REDBROKER_HOST=0.0.0.0"

        sections = yaml.safe_load(configuration.replace("9644", http_port).replace("127.0.0.1:8080", service.http))
        del sections["rule_files"]
        prometheus = stack.enter_context(Prometheus(tmp_path, [], sections=sections))
        for board, titles in PANELS_ABOVE_ZERO.items():
            panels = {panel["title"]: panel for panel in list_panels(dashboard(board))}
            for title in titles:
                for target in panels[title]["targets"]:
                    prometheus.wait_for(f"({target['expr']}) > 0", 90)
        assert not prometheus.values("redbroker_topic_records_in_total")
        for board, label, value in VARIABLES:
            [query] = [
                each["query"]["query"] for each in dashboard(board)["templating"]["list"] if each["name"] == label
            ]
            selector = filled(query).removeprefix("label_values(").removesuffix(f", {label})")
            assert value in prometheus.get(f"label/{label}/values", **{"match[]": selector})
