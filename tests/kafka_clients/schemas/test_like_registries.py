"""The registry of the tests answers as Karapace has. And RedBroker works with a real Apicurio."""

import contextlib
import json
import socket
from pathlib import Path

import pytest

from redbroker.features.schemas.registry import Registry
from tests.kafka_clients.schemas import dialog, referee
from tests.support import kafka_jars
from tests.support.schemas import http_registry
from tests.support.tools import fetched

APICURIO = "io.apicurio:apicurio-registry-app:2.3.1.Final"


def test_the_registry_of_the_tests_gives_the_recorded_answers() -> None:
    with http_registry() as registry:
        found = list(dialog.answers(registry.name, ("ann", "p@ss/w0rd")))
    assert found == list(map(json.loads, dialog.RECORDED.read_text().splitlines()))


@pytest.mark.matrix
@pytest.mark.timeout(900)
@pytest.mark.long
async def test_the_recorded_cases_pass_with_apicurio(tmp_path: Path) -> None:
    folder = fetched(kafka_jars.application(APICURIO), "Java and Maven")
    with contextlib.closing(socket.create_server(("127.0.0.1", 0))) as free:
        port = free.getsockname()[1]
        log = tmp_path / "log"
    options = "-Dquarkus.http.host=127.0.0.1", f"-Dquarkus.http.port={port}"
    with kafka_jars.running(folder, log, *options, "-jar", str(next(folder.glob("*-runner.jar")))):
        kafka_jars.wait_for("Listening on", log)
        registry = Registry(f"http://127.0.0.1:{port}/apis/ccompat/v6", 60)
        for at, case in enumerate(map(json.loads, referee.RECORDED.read_text().splitlines())):
            if case["format"] == "AVRO":  # it has no format=serialized
                await referee.check(case, registry, f"checked{at}")
