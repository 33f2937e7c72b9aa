"""The Django project: its own tests, its worker with a real Redis, and its code in docs/guides/django.md."""

from __future__ import annotations

import os
import re
import subprocess
from pathlib import Path
from typing import Any

from tests.support.programs import ROOT, build_warm_command
from tests.support.servers import Server, wait_until

PROJECT = ROOT / "examples" / "django_shop"
BUYER = """
import sys, time
from django.core.management import call_command
from django.test import Client

call_command("migrate", run_syncdb=True, verbosity=0)
for address in sys.stdin:
    began = time.monotonic()
    status = Client(SERVER_NAME="localhost").post("/orders", {"email": address.strip()}).status_code
    print(status, time.monotonic() - began, flush=True)
"""


def manage(folder: Path, url: str, *words: str, **pipes: Any) -> subprocess.Popen[str]:
    variables = {
        "REDBROKER_STORAGE_URL": url,
        "SHOP_DB": str(folder / "db"),
        "DJANGO_SETTINGS_MODULE": "config.settings",
    }
    module = "redbroker" if words[0] == "run" else "manage"
    command = build_warm_command(PROJECT, module, *words)
    return subprocess.Popen(command, env=os.environ | variables, text=True, **pipes)


def test_its_own_tests_pass_without_redis(tmp_path: Path) -> None:
    with manage(tmp_path, "redis://127.0.0.1:1", "test", stderr=subprocess.PIPE) as tests:
        _, report = tests.communicate(timeout=100)
    assert tests.returncode == 0 and "Ran 4 tests" in report, report


def test_the_worker_runs_the_job_of_a_view_and_a_request_does_not_hang_with_redis(tmp_path: Path) -> None:
    log = tmp_path / "log"
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with Server() as redis, manage(tmp_path, redis.url, "shell", "-v0", "-c", BUYER, **pipes) as web:

        def buy(address: str) -> float:
            print(address, file=web.stdin, flush=True)
            status, duration_s = web.stdout.readline().split()
            assert status == "201"
            return float(duration_s)

        buy("ann@example.com")
        with (
            log.open("w") as file,
            manage(tmp_path, redis.url, "run", "config.broker:app", stdout=file, stderr=file) as worker,
        ):
            try:
                wait_until(lambda: "To: ann@example.com" in log.read_text() or worker.poll() is not None, 60)
            finally:
                worker.terminate()
        assert worker.returncode == 0 and "Traceback" not in log.read_text(), log.read_text()
        assert log.read_text().count("Starts as process") == 1
        redis.stop()
        try:
            assert 2 < buy("ben@example.com") < 15  # 10 s, and time for a busy machine
        finally:
            redis.cont()


def test_the_page_shows_the_files_of_the_project() -> None:
    blocks = re.findall(
        r"^```python\n# (\S+)\n(.*?)^```", (ROOT / "docs" / "guides" / "django.md").read_text(), re.M | re.S
    )
    assert len(blocks) == 5
    for name, code in blocks:
        assert (PROJECT / name).read_text().endswith(f'"""\n\n{code}'), name
