"""`redbroker worker --workers 3`: real clients use all workers, also while one is killed."""

import os
import re
import signal
import socket
import subprocess
import sys
import time
import urllib.request
from pathlib import Path

import pytest

from examples.clients import Consuming, Producing, create_topic, leaders
from examples.processes import Process
from redbroker.base.children import STABLE_S
from redbroker.cli.worker_processes import Worker
from redbroker.settings.config import Settings
from tests.support.command import REDBROKER, own_process
from tests.support.servers import free_port, wait_until

pytestmark = pytest.mark.slow

RECORDS = 6_000


def three_workers(folder: Path, *words: str) -> Process:
    return Process("worker", "--workers", "3", "--storage", f"embedded:{folder}", *words)


def children(pid: int) -> list[int]:
    return [int(child) for child in Path(f"/proc/{pid}/task/{pid}/children").read_text().split()]


def is_running(pid: int) -> bool:
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except OSError:
        return False


def test_clients_use_all_workers_while_one_is_killed(tmp_path: Path) -> None:
    command = three_workers(tmp_path, "--port", "0", "--http-port", "0")
    try:
        parts = dict(re.findall(r"  (kafka|http) ((?:127\.0\.0\.1:\d+(?:, )?){3})", command.ready_line))
        addresses = parts["kafka"].split(", ")
        http = parts["http"].split(", ")
        assert "(3 workers, " in command.ready_line
        create_topic(addresses[0], "orders", 12)
        assert set(leaders(addresses[1], "orders").values()) == set(addresses)

        producer = Producing(addresses[0], "orders")
        for number in range(RECORDS):
            producer.send(b"%d" % (number % 97), b"%d" % number, int(time.time() * 1_000))
            if number == RECORDS // 2:
                producer.wait_until_unanswered(100)
                killed = children(command.pid)[1]
                os.kill(killed, signal.SIGKILL)
        producer.close()
        assert (producer.acknowledged, producer.errors) == (RECORDS, [])
        consumer = Consuming(addresses[2], "orders", 12)
        wait_until(lambda: consumer.count >= RECORDS)
        consumer.close()

        port = addresses[1].rpartition(":")[2]
        wait_until(lambda: f"The worker on port {port} is ready again." in "".join(command.last_lines))
        logged = "".join(command.last_lines)
        assert f"The worker on port {port} has ended (killed by SIGKILL). It starts again now." in logged
        assert "[warning" not in logged  # above all not that two workers use one address
        for address in http:
            assert urllib.request.urlopen(f"http://{address}/readyz", timeout=5).status == 200
        workers = children(command.pid)
        assert len(workers) == 3
        assert killed not in workers
    finally:
        assert command.stop() == 0
    assert sum(line.count("stopped") for line in command.last_lines) == 3
    assert not any(map(is_running, workers))


def test_a_worker_that_keeps_dying_waits_longer_each_time() -> None:
    worker = Worker(Settings())
    worker.started_s = time.monotonic()
    assert [worker.deaths.next_delay_s(worker.started_s) for _ in range(8)] == [0, 1, 2, 4, 8, 16, 30, 30]
    worker.started_s -= STABLE_S
    assert worker.deaths.next_delay_s(worker.started_s) == 0


def test_dev_does_not_ignore_the_number_of_workers(tmp_path: Path) -> None:
    failed = own_process("dev", "--port", "0", "--data-dir", str(tmp_path), workers="3")
    assert failed.code == 2
    assert f"fix: unset it, or run `redbroker worker --storage embedded:{tmp_path}`." in failed.err


def test_ctrl_c_lets_every_worker_drain_and_none_outlives_its_parent(tmp_path: Path) -> None:
    port = free_port()
    words = [*REDBROKER, "worker", "--workers", "2", "--port", str(port), "--storage"]
    terminal = subprocess.Popen(
        [*words, f"embedded:{tmp_path}"], stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, process_group=0
    )
    assert terminal.stdout
    assert f"kafka 127.0.0.1:{port}, 127.0.0.1:{port + 1}  " in terminal.stdout.readline()
    os.killpg(terminal.pid, signal.SIGINT)
    _, logged = terminal.communicate(timeout=20)
    assert terminal.returncode == 0
    assert sorted(re.findall(r"stopped .* port=(\d+)", logged)) == [str(port), str(port + 1)]

    command = three_workers(tmp_path, "--port", "0")
    workers = children(command.pid)
    command.kill()
    wait_until(lambda: not any(map(is_running, workers)))


def test_a_worker_that_cannot_start_ends_the_command_with_one_sentence() -> None:
    def fails(*words: str, port: int) -> str:
        failed = own_process("worker", "--workers", "2", "--port", str(port), *words, storage_start_ms="0")
        assert failed.code == 1
        [sentence] = [line for line in failed.err.splitlines() if line.startswith("redbroker:")]
        return sentence

    port = free_port()
    away = f"redis://127.0.0.1:{free_port()}"
    assert "No Redis master can be reached by storage_url" in fails("--storage", away, port=port)
    with socket.create_server(("127.0.0.1", port + 1)):
        sentence = f"redbroker: port {port + 1} on 127.0.0.1 is in use; fix: choose another with --port."
        assert fails("--storage", away, port=port) == sentence


def test_the_parent_imports_all_apis_before_it_forks(tmp_path: Path) -> None:
    program = """
import sys
from redbroker.broker.api import APIS
from redbroker.broker.api_index import INDEX
from redbroker.cli.wiring import JOB_APIS
from redbroker.cli.worker_processes import WorkerSupervisor, run_workers
from redbroker.settings.config import Settings
WorkerSupervisor.run = lambda self: print(*(key for key in [*INDEX, *JOB_APIS] if key not in APIS))
run_workers(Settings(storage_url=sys.argv[1], workers=2))
"""
    command = [sys.executable, "-c", program, f"embedded:{tmp_path}"]
    assert subprocess.run(command, capture_output=True, text=True, check=True).stdout.split() == []
