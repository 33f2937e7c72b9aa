"""One command starts the four services, and each order passes all of them, but for one that is not shipped."""

from __future__ import annotations

import contextlib
import logging
import re
import runpy
import subprocess
import sys
from pathlib import Path
from urllib.request import urlopen

import pytest

from tests.support.programs import ROOT
from tests.support.servers import Server, wait_until
from tests.support.waiting import until

LINES = (
    "Order 1 is paid.",
    "Thank you for order 1.",
    "Order 3 is declined.",
    "Order 3 needs another card.",
    "Order 1 is shipped with DHL.",
    "Thank you for order 2.",
)


async def test_each_order_passes_all_services(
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
        await until(lambda: {*LINES} <= {*caplog.messages}, 60)
        await until(lambda: any(record.exc_info for record in caplog.records), 60)
    errors = {str(record.exc_info[1]).partition(":")[0] for record in caplog.records if record.exc_info}
    assert errors == {"no carrier for IT"}


@pytest.mark.long
def test_orders_are_billed_and_confirmed(tmp_path: Path) -> None:
    log = tmp_path / "log"
    command = [sys.executable, "-m", "examples.services"]
    with log.open("w") as file, subprocess.Popen(command, cwd=ROOT, stdout=file, stderr=file) as example:
        try:
            wait_until(
                lambda: example.poll() is not None or all(each in log.read_text() for each in ("http://", *LINES)), 90
            )
            with urlopen(re.findall(r"http://\S+", log.read_text())[0] + "topics", timeout=20) as page:
                assert b"payments" in page.read()
        finally:
            example.terminate()
            print(log.read_text())
    assert example.returncode == 0 and log.read_text().count("Has stopped.") == 4
    assert set(re.findall(r"^\w+Error(?=: )", log.read_text(), re.M)) <= {"LookupError"}
