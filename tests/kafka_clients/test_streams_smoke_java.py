"""StreamsSmokeTest, the system test of Kafka Streams, with both group protocols. `make test-kafka-clients` runs it.

Its driver writes 20,000 records in 90 seconds. Its application computes windows, joins and aggregations with
`exactly_once_v2`. Then the driver compares the committed results with its input.
"""

import subprocess
from contextlib import ExitStack
from pathlib import Path

import pytest
from confluent_kafka.admin import AdminClient, NewTopic

from tests.support import kafka_jars
from tests.support.command import as_json
from tests.support.kafka_jars import wait_for
from tests.support.servers import Server
from tests.support.worker_process import WorkerProcess

pytestmark = [pytest.mark.matrix, pytest.mark.long, pytest.mark.timeout(900)]

MAIN = "org.apache.kafka.streams.tests.StreamsSmokeTest"
TOPICS = "data echo max min min-suppressed min-raw dif sum sws-raw sws-suppressed cnt avg tagg fk"
SHORT_SESSIONS = {"group_streams_session_timeout_ms": "10000", "group_streams_heartbeat_interval_ms": "1000"}


@pytest.mark.parametrize("protocol", ["classic", "streams"])
def test_results_are_exact_although_three_processes_and_a_worker_are_killed(
    jars: Path, protocol: str, tmp_path: Path
) -> None:
    kafka_jars.add_own_tests(jars)
    with Server() as storage, ExitStack() as stack:
        settings = SHORT_SESSIONS if protocol == "streams" else {}
        workers = [stack.enter_context(WorkerProcess(storage.unix_url, **settings)) for _ in range(2)]
        addresses = [f"127.0.0.1:{worker.wait_ready()}" for worker in workers]
        bootstrap = ",".join(addresses)
        admin = AdminClient({"bootstrap.servers": bootstrap})
        for future in admin.create_topics([NewTopic(name, 3) for name in TOPICS.split()]).values():
            future.result(30)

        def start(name: str, command: str) -> tuple[Path, subprocess.Popen[bytes]]:
            config = tmp_path / f"{name}.properties"
            config.write_text(
                f"bootstrap.servers={bootstrap}\nprocessing.guarantee=exactly_once_v2\ngroup.protocol={protocol}\n"
                f"state.dir={tmp_path / name}\ncommit.interval.ms=1000\nauto.offset.reset=earliest\n"
                + ("session.timeout.ms=10000\n" if protocol == "classic" else "")
            )
            log = tmp_path / f"{name}.log"
            return log, stack.enter_context(kafka_jars.running(jars, log, MAIN, str(config), command))

        processes = dict(start(f"first-{number}", "process") for number in range(2))
        for log in processes:
            wait_for("SMOKE-TEST-CLIENT-STARTED", log)
        driver_log, driver = start("driver", "run")
        for produced in (3_000, 9_000, 15_000):
            wait_for(f" {produced} records produced", driver_log)
            processes.pop(wait_for("records from topic=", *processes)).kill()
            processes.update([start(f"after-{produced}", "process")])
            if produced == 9_000:
                group = as_json("group", "describe", "SmokeTest", "--bootstrap-server", bootstrap)
                assert group["type"] == protocol
                workers[addresses.index(group["coordinator"])].process.kill()
        assert driver.poll() is None
        driver.wait()
        report = driver_log.read_text()
        assert "recordProcessed=20000\nALL-RECORDS-DELIVERED" in report, report[-4000:]
        assert "\nSUCCESS\n" in report, report[-4000:]
        assert [each.poll() for each in processes.values()] == [None, None]
