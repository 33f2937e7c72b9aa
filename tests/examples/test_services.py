"""One command starts the four services. A user finds out why one order is not shipped, and repairs it with commands."""

from __future__ import annotations

import asyncio
import contextlib
import json
import logging
import re
import runpy
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from urllib.request import urlopen

import pytest

from tests.support.command import REDBROKER
from tests.support.programs import ROOT
from tests.support.servers import Server, wait_until

EFFECTS = (
    "Order 1 is paid.",
    "Thank you for order 1.",
    "Order 1 is shipped with DHL.",
    "Order 2 is paid.",
    "Thank you for order 2.",
    "Order 3 is declined.",
    "Order 3 needs another card.",
)
BEFORE_REPAIR = {"billing": "done", "mails": "done", "orders": "done", "shipping": "dead"}


def run_command(line: str) -> str:
    """Run a command of `redbroker`, which must succeed, and return its output."""
    done = subprocess.run([*REDBROKER, *line.split()], cwd=ROOT, capture_output=True, text=True, timeout=90)
    assert done.returncode == 0, done.stderr
    return done.stdout


def trace_order(order: int) -> list[tuple[str, str]]:
    """Return each group that has got an event of an order, with its state."""
    records = json.loads(run_command(f"trace {order} --format json"))["records"]
    return sorted((group["group"], group["state"]) for record in records for group in record["groups"])


def find_and_repair_order_2(read_log: Callable[[], str]) -> None:
    """Do only what the output of the trace suggests, and check that each effect has happened once."""
    wait_until(lambda: all(effect in read_log() for effect in EFFECTS), 90)
    wait_until(lambda: trace_order(2) == list(BEFORE_REPAIR.items()), 90)
    assert "Order 2 is shipped" not in read_log()

    trace = run_command("trace 2")
    [(line, carriers)] = re.findall(r"3 failed attempts; .*no carrier for IT: add a line such as (\S+) to (.+)", trace)
    [repair] = re.findall(r"repair: redbroker (.+)", trace)
    with Path(carriers).open("a") as file:
        file.write(f"{line}\n")
    run_command(f"{repair} --yes")

    all_done = [(group, "done") for group in BEFORE_REPAIR]
    wait_until(lambda: trace_order(2) == all_done, 90)
    dead_letter_topics = json.loads(run_command("dlq list --format json"))
    assert {row["topic"]: row["waiting"] for row in dead_letter_topics}["payments.dlq"] == 0
    # The event was not appended again, so no other group can still be about to handle it.
    assert len(run_command("consume payments --key 2").splitlines()) == 1
    for effect in (*EFFECTS, "Order 2 is shipped with UPS."):
        assert read_log().count(effect) == 1, effect
    # The dead letter has had 3 attempts, but that header does not make it a part of order 3.
    wait_until(lambda: trace_order(3) == all_done, 90)
    assert set(re.findall(r"^(\S+Error): ", read_log(), re.M)) == {"LookupError"}


async def test_an_order_that_is_not_shipped_is_found_and_repaired(
    valkey: Server, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.chdir(tmp_path)  # for their databases
    monkeypatch.setenv("REDBROKER_STORAGE_URL", valkey.url)
    caplog.set_level(logging.INFO)
    async with contextlib.AsyncExitStack() as stack:
        for name in ("mails", "shipping", "billing", "orders"):
            service = runpy.run_module(f"examples.services.{name}")
            if "engine" in service:
                stack.callback(service["engine"].dispose)
            await stack.enter_async_context(service["app"])
        await asyncio.to_thread(find_and_repair_order_2, lambda: caplog.text)


@pytest.mark.long
def test_the_example_prints_all_that_the_repair_needs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    log = tmp_path / "log"
    command = [sys.executable, "-m", "examples.services"]
    with log.open("w") as file, subprocess.Popen(command, cwd=ROOT, stdout=file, stderr=file) as example:
        try:
            wait_until(lambda: example.poll() is not None or "redbroker trace 2" in log.read_text(), 90)
            [(variable, storage_url)] = re.findall(r"export (\w+)=(\S+)", log.read_text())
            monkeypatch.setenv(variable, storage_url)
            find_and_repair_order_2(log.read_text)
            with urlopen(re.findall(r"http://\S+", log.read_text())[0] + "topics", timeout=20) as page:
                assert b"payments" in page.read()
        finally:
            example.terminate()
            print(log.read_text())
    assert example.returncode == 0
    assert log.read_text().count("Has stopped.") == 4
