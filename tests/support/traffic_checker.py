"""Runs the programs of `traffic.py` and a worker, and checks that they have lost and doubled nothing."""

import contextlib
import json
import os
import re
import subprocess
import sys
from collections import Counter, defaultdict
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from confluent_kafka import OFFSET_BEGINNING, Consumer, KafkaError, Message, TopicPartition

from tests.support.command import command
from tests.support.programs import ROOT
from tests.support.servers import wait_until
from tests.support.traffic import CUSTOMERS, FAILS_EVERY, FILLER_BYTES, LARGE_TOPIC, PARTITIONS, build_filler
from tests.support.worker_process import WorkerProcess

KINDS = ("order", "click", "job", "payment")
WAIT_S = 300


class Traffic:
    """The running programs. `cleanup` stops them."""

    def __init__(self, url: str, folder: Path, large_bytes: int, cleanup: contextlib.ExitStack) -> None:
        self._url = url
        self._folder = folder
        self._filler_count = large_bytes // FILLER_BYTES
        self._cleanup = cleanup
        self._programs: dict[str, subprocess.Popen[bytes]] = {}
        self._worker = cleanup.enter_context(WorkerProcess(url))
        self._worker_address = f"127.0.0.1:{self._worker.wait_ready()}"

    def start(self) -> None:
        """Fill the large partition, start the programs, and wait until all of them work."""
        for topic in ("payments", "receipts"):
            result = command("topic", "create", topic, "-p", str(PARTITIONS), "--storage", self._url)
            assert result.code == 0, result.err
        self._start_program("fill", str(self._filler_count))
        self._finish_program("fill")
        self._start_program("service")
        self._start_program("sender")
        self._start_program("payer", self._worker_address)
        self._start_program("copier", self._worker_address)
        self.wait_for_progress()

    def read_events(self) -> dict[str, list[Any]]:
        """Return the values of each event that the programs have reported. Fail if a process has ended by itself."""
        assert self._worker.process.poll() is None, self._worker.log()
        for name, process in self._programs.items():
            assert process.poll() is None, f"{name} has ended:\n{self._read_log(name)[-3000:]}"
        events = defaultdict(list)
        for path in self._folder.glob("*.events"):
            *whole_lines, _ = path.read_text().split("\n")
            for event, value in json.loads(f"[{','.join(whole_lines)}]"):
                events[event].append(value)
        return events

    def read_warnings(self) -> Counter[str]:
        """Count the lines that the processes have logged, without their times. Leave out the planned failures."""
        logs = {path.stem: path.read_text() for path in self._folder.glob("*.log")}
        logs["worker"] = self._worker.log()
        warnings: Counter[str] = Counter()
        for name, log in logs.items():
            for line in re.findall(r"(?:\b(?:WARNING|ERROR|CRITICAL|warning|error)\b|^%[0-4]\|).*", log, re.M):
                if "a planned failure" not in line:
                    warnings[f"{name}: {line}"] += 1
        return warnings

    def wait_for_progress(self) -> None:
        """Wait until more of each kind has been sent and handled."""
        events = self.read_events()
        for kind in KINDS:
            self._wait_for_handled(kind, len(events[f"{kind} sent"]) + 2 * PARTITIONS)

    def finish_and_check(self) -> None:
        """Stop the senders. Compare what they have sent with what was handled, and with what Redis has."""
        self._finish_program("sender")
        self._finish_program("payer")
        events = self.read_events()
        for kind in KINDS:
            self._wait_for_handled(kind, len(events[f"{kind} sent"]))
        orders = events["order sent"]
        payments = events["payment sent"]
        self._check_counts(orders)
        self._check_large_partition(events["click sent"])
        for topic, sent in {"orders": orders, "invoices": orders, "payments": payments, "receipts": payments}.items():
            assert_each_once(topic, [int(record.value()) for record in self._read_topic(topic)], sent)

        events = self.read_events()
        for kind in KINDS:
            assert_each_once(f"{kind} handled", events[f"{kind} handled"], events[f"{kind} sent"])
        assert_each_once("first attempts", events["order failed"], orders[::FAILS_EVERY])

    def _check_counts(self, orders: list[int]) -> None:
        def read_counts() -> Counter[int]:
            return Counter({int(record.key()): int(record.value()) for record in self._read_topic("counts")})

        wait_until(lambda: read_counts().total() >= len(orders), WAIT_S, "the stream has counted all orders")
        assert read_counts() == Counter(order % CUSTOMERS for order in orders)

    def _check_large_partition(self, clicks: list[int]) -> None:
        records = self._read_topic(LARGE_TOPIC)
        for number in range(self._filler_count):
            assert next(records).value() == build_filler(number)
        assert [int(record.value()) for record in records] == clicks

    def _read_topic(self, topic: str) -> Iterator[Message]:
        """Yield all committed records."""
        config = {
            "bootstrap.servers": self._worker_address,
            "group.id": "checker",
            "enable.auto.commit": False,
            "enable.partition.eof": True,
            "fetch.queue.backoff.ms": 10,
        }
        with contextlib.closing(Consumer(config)) as consumer:
            unfinished = set(consumer.list_topics(topic, WAIT_S).topics[topic].partitions)
            consumer.assign([TopicPartition(topic, number, OFFSET_BEGINNING) for number in unfinished])
            while unfinished:
                record = consumer.poll(WAIT_S)
                assert record is not None, f"cannot read the partitions {unfinished} of {topic}"
                if record.error():
                    assert record.error().code() == KafkaError._PARTITION_EOF, record.error()
                    unfinished.discard(record.partition())
                else:
                    yield record

    def _wait_for_handled(self, kind: str, count: int) -> None:
        wait_until(lambda: len(set(self.read_events()[f"{kind} handled"])) >= count, WAIT_S, f"{count} {kind}s handled")

    def _start_program(self, name: str, *arguments: str) -> None:
        with (self._folder / f"{name}.events").open("w") as events, (self._folder / f"{name}.log").open("w") as log:
            process = subprocess.Popen(
                [sys.executable, "-m", "tests.support.traffic", name, *arguments],
                cwd=ROOT,
                env=os.environ | {"REDBROKER_STORAGE_URL": self._url},
                stdin=subprocess.PIPE,
                stdout=events,
                stderr=log,
            )
        self._programs[name] = self._cleanup.enter_context(process)
        self._cleanup.callback(process.kill)

    def _finish_program(self, name: str) -> None:
        process = self._programs.pop(name)
        process.communicate(timeout=WAIT_S)
        assert process.returncode == 0, self._read_log(name)

    def _read_log(self, name: str) -> str:
        return (self._folder / f"{name}.log").read_text()


def assert_each_once(what: str, numbers: list[int], expected: list[int]) -> None:
    lost = Counter(expected) - Counter(numbers)
    extra = Counter(numbers) - Counter(expected)
    assert not lost, f"{what}: lost {sorted(lost)}"
    assert not extra, f"{what}: doubled or never sent {sorted(extra)}"
