"""One command starts the four services. A user finds out why one order is not shipped, and repairs it with commands."""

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

pytestmark = pytest.mark.slow


EFFECTS = (
    "Order 1041 is paid.",
    "Thank you for order 1041.",
    "Order 1041 is shipped with DHL.",
    "Order 1042 is paid.",
    "Thank you for order 1042.",
    "Order 1043 is declined.",
    "Order 1043 needs another card.",
)
BEFORE_REPAIR = {"billing": "done", "mails": "done", "orders": "done", "shipping": "dead"}
VARYING = re.compile(r"\d{4}-\d\d-\d\d [\d:]+|\S+ s ago|\d+ offsets in \d+ topics|…")
"""The parts of an output in the manual that differ from run to run, or are left out."""


def run_command(line: str) -> str:
    """Run a command of `redbroker`, which must succeed, and return its output."""
    done = subprocess.run([*REDBROKER, *line.split()], cwd=ROOT, capture_output=True, text=True, timeout=90)
    assert done.returncode == 0, done.stderr
    return done.stdout


def run_as_on_page(page: str, line: str) -> str:
    """Run a command of a guide, and check that it prints what the guide shows. Return its output."""
    text = (ROOT / "docs" / "guides" / page).read_text()
    [shown] = re.findall(rf"^\$ redbroker {re.escape(line)}\n(.*?)^(?:\$ |```)", text, re.M | re.S)
    output = run_command(line)
    for shown_line in shown.splitlines():
        for part in VARYING.split(shown_line):
            assert " ".join(part.split()) in " ".join(output.split()), output
    return output


def trace_order(order: int) -> list[tuple[str, str]]:
    """Return each group that has got an event of an order, with its state."""
    records = json.loads(run_command(f"trace order-{order} --format json"))["records"]
    return sorted((group["group"], group["state"]) for record in records for group in record["groups"])


def find_and_repair_order(read_log: Callable[[], str], carriers: Path) -> None:
    """Do only what the output of the trace suggests, and check that each effect has happened once."""
    wait_until(lambda: all(effect in read_log() for effect in EFFECTS), 90)
    wait_until(lambda: trace_order(1042) == list(BEFORE_REPAIR.items()), 90)
    assert "Order 1042 is shipped" not in read_log()

    trace = run_as_on_page("trace.md", "trace order-1042")
    run_as_on_page("dead-letters.md", "dlq list payments.dlq")
    run_as_on_page("dead-letters.md", "dlq show payments.dlq 2:0")
    [(line, name)] = re.findall(r"3 failed attempts; .*no carrier for IT: add a line such as (\S+) to (\S+)", trace)
    [repair] = re.findall(r"repair: redbroker (.+)", trace)
    assert name == carriers.name
    with carriers.open("a") as file:
        file.write(f"{line}\n")
    run_as_on_page("dead-letters.md", f"{repair} --yes")

    all_done = [(group, "done") for group in BEFORE_REPAIR]
    wait_until(lambda: trace_order(1042) == all_done, 90)
    dead_letter_topics = json.loads(run_command("dlq list --format json"))
    assert {row["topic"]: row["waiting"] for row in dead_letter_topics}["payments.dlq"] == 0
    # The event was not appended again, so no other group can still be about to handle it.
    assert len(run_command("consume payments --key order-1042").splitlines()) == 1
    for effect in (*EFFECTS, "Order 1042 is shipped with UPS."):
        assert read_log().count(effect) == 1, effect
    wait_until(lambda: trace_order(1043) == all_done, 90)
    # The dead letter has had 3 attempts, but that header does not make it a part of a trace of 3.
    assert json.loads(run_command("trace 3 --format json"))["records"] == []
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
        await asyncio.to_thread(find_and_repair_order, lambda: caplog.text, tmp_path / "carriers.csv")


@pytest.mark.long
@pytest.mark.usefixtures("as_a_reader")
def test_the_example_prints_all_that_the_repair_needs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    log = tmp_path / "log"
    command = [sys.executable, "-m", "examples.services"]
    with log.open("w") as file, subprocess.Popen(command, cwd=ROOT, stdout=file, stderr=file) as example:
        try:
            wait_until(lambda: example.poll() is not None or "redbroker trace order-1042" in log.read_text(), 90)
            [(variable, storage_url)] = re.findall(r"export (\w+)=(\S+)", log.read_text())
            monkeypatch.setenv(variable, storage_url)
            [carriers] = re.findall(r"^carriers  (.+)", log.read_text(), re.M)
            find_and_repair_order(log.read_text, Path(carriers))
            with urlopen(re.findall(r"http://\S+", log.read_text())[0] + "topics", timeout=20) as page:
                assert b"payments" in page.read()
        finally:
            example.terminate()
            print(log.read_text())
    assert example.returncode == 0
    assert log.read_text().count("Has stopped.") == 4
