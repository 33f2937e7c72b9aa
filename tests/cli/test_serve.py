"""A worker as a process: its `ready` line, its signals, its failures."""

import json
import os
import re
import signal
import socket
import subprocess
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import anyio
import pytest

from examples.processes import Process
from redbroker.cli.serve import Signals, describe_listener
from redbroker.engine.slots import key_slot
from redbroker.security.listeners import parse_listener
from tests.support.clusters import a_cluster
from tests.support.command import REDBROKER, own_process
from tests.support.servers import Server

pytestmark = pytest.mark.slow


@pytest.mark.usefixtures("new_python")
def test_dev_serves_after_its_ready_line_and_exits_with_code_0(tmp_path: Path) -> None:
    dev = Process("dev", "--port", "0", "--http-port", "0", "--data-dir", str(tmp_path))
    try:
        assert re.fullmatch(
            rf"ready  kafka 127\.0\.0\.1:\d+  storage embedded:{re.escape(str(tmp_path))}  http 127\.0\.0\.1:\d+"
            r"  \(1 worker, \d+ ms\)",
            dev.ready_line,
        )
        host, _, port = dev.address.rpartition(":")
        socket.create_connection((host, int(port)), 5).close()
    finally:
        assert dev.stop() == 0
    assert f"for other commands and apps: export REDBROKER_STORAGE_URL=embedded:{tmp_path}" in dev.last_lines
    assert (tmp_path / "appendonlydir").is_dir()


@pytest.mark.usefixtures("new_python")
def test_with_json_logs_every_line_is_json(tmp_path: Path) -> None:
    command = [*REDBROKER, "dev", "--port", "0", "--data-dir", tmp_path]
    env = {**os.environ, "REDBROKER_LOG_FORMAT": "json"}
    worker = subprocess.Popen(command, env=env, stdout=subprocess.PIPE, stderr=subprocess.PIPE)
    assert worker.stdout
    ready = json.loads(worker.stdout.readline())
    assert (ready["event"], ready["storage"], ready["workers"]) == ("ready", f"embedded:{tmp_path}", 1)
    worker.terminate()
    _, logged = worker.communicate(timeout=20)
    assert [json.loads(line)["event"] for line in logged.splitlines()][-1] == "stopped"
    failed = own_process("dev", "--port", "0", "--data-dir", "/dev/null/data", log_format="json")
    assert failed.code == 1
    [last] = [json.loads(line) for line in failed.err.splitlines()]
    assert "The data folder /dev/null/data is unusable" in last["event"]


def test_the_ready_line_says_if_no_other_machine_can_connect() -> None:
    def noted(address: str) -> str:
        return describe_listener(parse_listener(f"kafka=plaintext://{address}"), 1)

    assert noted("127.0.0.1:9092,advertise=kafka.example.com:9092") == " (only from this machine: host 127.0.0.1)"
    assert noted("127.0.0.1:9092,advertise=localhost:9092") == noted("127.0.0.1:9092") == ""
    assert "only from" not in noted("10.0.0.5:9092,advertise=kafka.example.com:9092")


def test_the_ready_line_names_the_bucket_and_ctrl_c_drains_too(tmp_path: Path) -> None:
    dev = Process("dev", "--port", "0", "--data-dir", str(tmp_path / "data"), "--tier", str(tmp_path / "bucket"))
    dev.running.send_signal(signal.SIGINT)
    assert dev.running.wait(15) == 0
    assert f"  bucket file://{tmp_path}/bucket  " in dev.ready_line


@pytest.mark.parametrize("flag", ["--port", "--http-port"])
def test_a_port_in_use_is_reported_in_one_sentence(tmp_path: Path, flag: str) -> None:
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        taken.listen()
        port = taken.getsockname()[1]
        failed = own_process("dev", "--port", "0", flag, str(port), "--data-dir", str(tmp_path))
    assert failed.code == 1
    assert failed.err == f"redbroker: port {port} on 127.0.0.1 is in use; fix: choose another with {flag}.\n"


class OnceItWaits:
    """Does something when the worker prints that it waits for its storage; keeps that line."""

    def __init__(self, act: Callable[[], object]) -> None:
        self.act = act
        self.line = ""

    def __call__(self, line: str) -> None:
        if "Waiting up to" in line and not self.line:
            self.line = line
            self.act()


def test_a_worker_waits_for_its_storage_and_logs_it() -> None:
    server = Server()
    waits = OnceItWaits(server.start)
    try:
        worker = Process("worker", "--port", "0", "--storage", server.url, listener=waits)
        try:
            assert "  acks=all 1 copy (0 replicas seen so far)  " in worker.ready_line
            assert "60 s more (storage_start_ms): No Redis master can be reached" in waits.line
        finally:
            assert worker.stop() == 0
    finally:
        server.close()


def test_a_worker_waits_for_the_master_with_the_list_of_workers(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("REDBROKER_STORAGE_TIMEOUT_MS", "1000")
    with a_cluster(3, 0) as cluster:
        away = cluster.master_of(key_slot(b"rb:{meta}:workers"))
        away.kill()
        waits = OnceItWaits(away.start)
        worker = Process("worker", "--port", "0", "--storage", cluster.url, listener=waits)
        assert waits.line
        assert worker.stop() == 0


def test_a_worker_waits_for_a_storage_that_rejects_writes() -> None:
    with Server() as server:
        first = Process("worker", "--port", "0", "--storage", server.url)  # notes what is written only once
        assert first.stop() == 0
        server.command("CONFIG", "SET", "min-replicas-to-write", "1")
        waits = OnceItWaits(lambda: server.command("CONFIG", "SET", "min-replicas-to-write", "0"))
        worker = Process("worker", "--port", "0", "--storage", server.url, listener=waits)
        assert "60 s more (storage_start_ms): Redis returned an error: NOREPLICAS" in waits.line
        assert worker.stop() == 0


def test_a_worker_without_storage_exits_with_one_sentence() -> None:
    failed = own_process("worker", "--port", "0", "--storage", "redis://127.0.0.1:1", storage_start_ms="300")
    assert failed.code == 1
    *waiting, last = failed.err.splitlines()
    assert last.startswith("redbroker: ")
    assert "No Redis master can be reached by storage_url (127.0.0.1:1: Connection refused)" in last
    assert len(waiting) == 1
    assert "storage_start_ms" in waiting[0]


async def test_a_signal_that_also_the_parent_passes_on_does_not_stop_the_drain(monkeypatch: pytest.MonkeyPatch) -> None:
    ready = anyio.Event()
    ready.set()
    with anyio.CancelScope() as life:
        signals = Signals(life)
        signals.server = cast("Any", SimpleNamespace(ready=ready))
        for _ in range(2):
            signal.raise_signal(signal.SIGTERM)
            await anyio.wait_all_tasks_blocked()
        await signals.first.wait()
        assert not life.cancel_called
        monkeypatch.setattr("redbroker.cli.serve.DUPLICATE_SIGNAL_S", 0)
        signal.raise_signal(signal.SIGTERM)
        await anyio.sleep(5)
    assert life.cancelled_caught
