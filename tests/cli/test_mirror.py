"""`redbroker mirror`: its options and its output. `tests/features/mirror` tests what it copies."""

import signal
import subprocess
from pathlib import Path

import pytest

from tests.support.command import REDBROKER, command, failure
from tests.support.notes import noted
from tests.support.servers import Server
from tests.support.worker_process import WorkerProcess

pytestmark = pytest.mark.slow


def test_it_follows_until_ctrl_c_and_finishes_later(valkey: Server, redis7: Server, tmp_path: Path) -> None:
    there = ("--storage", redis7.unix_url)
    here = ("--storage", valkey.unix_url)
    command("topic", "create", "orders", "-p", "2", *there)
    lines = tmp_path / "lines"
    lines.write_text("".join(f"{number}\n" for number in range(1_000)))
    command("produce", "orders", "--file", str(lines), *there)
    options = tmp_path / "kafka.properties"
    options.write_text('client.id = mirror=1\n\n# a comment\nsocket.keepalive.enable="true"\n', "utf-8-sig")
    worker = WorkerProcess(redis7.unix_url)
    try:
        address = f"127.0.0.1:{worker.wait_ready()}"
        words = (address, "--config", str(options), *here)
        with subprocess.Popen([*REDBROKER, "mirror", "run", *words], stderr=subprocess.PIPE, text=True) as process:
            assert process.stderr
            logged = ""
            while "offsets of 1 topic are copied." not in logged:
                logged = process.stderr.readline()
                assert logged
            process.send_signal(signal.SIGINT)
            assert process.wait(10) == 130
        finished = command("mirror", "finish", address, "orders", *words[1:], "--format", "json")
        assert finished.json == {"topics": ["orders"], "records": 0}, finished.err
        created, changed = noted(valkey)
        assert created == "create topic orders 2" and "mirror.source=finished" in changed
    finally:
        worker.stop()
    assert len(command("consume", "orders", *here).lines) == 1_000


@pytest.mark.parametrize(
    ("words", "code", "sentence"),
    [
        (("127.0.0.1:1", "orders"), 1, "Kafka at 127.0.0.1:1 does not answer: "),
        (("127.0.0.1:1", "orders", "-X", "acks.all=1"), 2, 'No such configuration property: "acks.all"'),
        (("127.0.0.1:9,092", "orders"), 2, "fix: write HOST:PORT"),
        (("127.0.0.1:1", "orders", "-X", "ssl"), 2, "-X takes NAME=VALUE, not 'ssl'"),
        (("127.0.0.1:1", "orders", "--config", __file__), 2, "test_mirror.py takes NAME=VALUE, not "),
        (("127.0.0.1:1", "orders", "--config", "no.such.file"), 1, "no.such.file"),
    ],
)
def test_wrong_input_is_explained_in_one_line(
    valkey: Server, words: tuple[str, ...], code: int, sentence: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("redbroker.features.mirror.source.TIMEOUT_S", 1.0)
    error = failure(code, "mirror", "finish", *words, "--storage", valkey.unix_url)
    assert error.count("\n") == 1 and sentence in error


def test_a_group_can_return_to_kafka(valkey: Server, redis7: Server, tmp_path: Path) -> None:
    there = ("--storage", redis7.unix_url)
    here = ("--storage", valkey.unix_url)
    lines = tmp_path / "lines"
    lines.write_text("".join(f"{number}\n" for number in range(100)))
    for topic in ("orders", "other"):
        command("topic", "create", topic, "-p", "1", *there)
        command("produce", topic, "--file", str(lines), *there)
    command("group", "seek", "billing", "--topic", "orders", "--to", "30", "--yes", *there)
    worker = WorkerProcess(redis7.unix_url)
    try:
        address = f"127.0.0.1:{worker.wait_ready()}"
        assert command("mirror", "finish", address, "other", *here).code == 0
        run = [*REDBROKER, "mirror", "run", address, *here]
        with subprocess.Popen(run, stderr=subprocess.PIPE, text=True) as process:
            assert process.stderr
            while "offsets of 1 topic are copied." not in process.stderr.readline():
                pass
            command("produce", "other", "--file", str(lines), *there)  # a forgotten producer
            status = command("mirror", "status", address, *here, "--format", "json")
            assert status.json == {
                "topics": [
                    {"topic": "orders", "state": "copying", "partitions": 1, "records_left": 0},
                    {"topic": "other", "state": "finished", "partitions": 1, "records_left": 100},
                ],
                "groups": [{"group": "billing", "reads_in": "Kafka", "offsets_left": 0}],
            }, status.err
            command("group", "seek", "billing", "--topic", "orders", "--to", "50", "--yes", *here)
            assert "RedBroker" in command("mirror", "status", address, *here).out
            returned = command("mirror", "return", address, "billing", *here)
            assert returned.out == "group billing can continue in Kafka: 1 offset committed there\n", returned.err
            assert noted(valkey)[-1] == "return group to Kafka billing"
            [partition] = command("group", "describe", "billing", "--format", "json", *there).json["partitions"]
            assert partition["committed"] == 50
            process.send_signal(signal.SIGINT)
    finally:
        worker.stop()
