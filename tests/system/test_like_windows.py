"""Without the modules, functions and signals of Unix, a service works, and what needs them says so."""

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.programs import ROOT
from tests.support.servers import Server, free_port

pytestmark = pytest.mark.slow

PYTHON = [sys.executable, str(ROOT / "tests/support/like_windows.py")]
SERVICE = str(ROOT / "tests/system/thin/service.py")
SHOP = """
from redbroker import RedBroker

app = RedBroker()
orders = app.topic("orders", value=int, partitions=1)

@orders.subscribe(group="billing")
def bill(cents: int) -> None:
    print("billed", cents, flush=True)
"""
OWN_PROCESS = """
@app.queue("pictures").function(own_process=True)
def resize() -> None: ...
"""
BLOCKING_TEST = """
with app.test() as t:
    t.send(orders, 21)
"""
WITH_VOTERS = """
from redbroker.engine.redis.target import parse_target
from redbroker.settings.config import Settings

print(parse_target(Settings(storage_url="redis+voters://127.0.0.1:6401")).voters)
"""


def build_environment(folder: Path, url: str) -> dict[str, str]:
    return os.environ | {"PYTHONPATH": str(ROOT), "REDBROKER_STORAGE_URL": url, "XDG_DATA_HOME": str(folder)}


def run(folder: Path, *words: str, url: str = "embedded:") -> subprocess.CompletedProcess[str]:
    environment = build_environment(folder, url)
    return subprocess.run([*PYTHON, *words], cwd=folder, env=environment, capture_output=True, text=True, timeout=100)


def test_a_blocking_test_needs_no_server(tmp_path: Path) -> None:
    (tmp_path / "shop.py").write_text(SHOP + BLOCKING_TEST)
    done = run(tmp_path, "shop.py")
    assert (done.stdout, done.stderr) == ("billed 21\n", "")


@pytest.mark.parametrize("has_redis", [False, True])
def test_handlers_jobs_and_streams_work(tmp_path: Path, valkey: Server, has_redis: bool) -> None:
    done = run(tmp_path, SERVICE, valkey.url if has_redis else "test")
    assert done.stdout == "result 43\n" and "Traceback" not in done.stderr, done.stderr


def test_a_service_runs_until_ctrl_c(tmp_path: Path, valkey: Server) -> None:
    (tmp_path / "shop.py").write_text(SHOP)
    (tmp_path / "send.py").write_text("from shop import orders\norders.blocking.send(21)")
    command = [*PYTHON, "-m", "redbroker", "run", "shop:app", "--http", f"127.0.0.1:{free_port()}"]
    assert run(tmp_path, "send.py", url=valkey.url).returncode == 0
    environment = build_environment(tmp_path, valkey.url)
    with subprocess.Popen(
        command, cwd=tmp_path, env=environment, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
    ) as service:
        try:
            first_line = service.stdout.readline()
            service.send_signal(signal.SIGINT)
            _, log = service.communicate(timeout=60)
        finally:
            service.kill()
    assert (first_line, service.returncode) == ("billed 21\n", 0), log
    assert "Has stopped." in log and "Traceback" not in log


def test_voters_on_this_machine_can_be_named(tmp_path: Path) -> None:
    (tmp_path / "voters.py").write_text(WITH_VOTERS)
    assert run(tmp_path, "voters.py").stdout == "True\n"


@pytest.mark.parametrize(
    ("line", "feature"),
    [
        ("run shop:app", "The embedded server"),
        ("run shop:app --reload", "--reload"),
        ("run shop:app --processes 2", "--processes"),
        ("topic list --storage unix://{folder}/redis.sock", "storage_url unix://"),
        ("consume orders --grep 21", "--grep"),
        ("dev", "The command dev"),
        ("worker", "The command worker"),
    ],
)
def test_what_needs_unix_says_so_in_a_sentence(tmp_path: Path, line: str, feature: str) -> None:
    (tmp_path / "shop.py").write_text(SHOP)
    done = run(tmp_path, "-m", "redbroker", *line.format(folder=tmp_path).split())
    assert done.returncode and "Traceback" not in done.stderr, done.stderr
    assert f"{feature} does not work on Windows; fix: use WSL" in done.stderr


def test_a_job_in_its_own_process_needs_unix(tmp_path: Path, valkey: Server) -> None:
    (tmp_path / "shop.py").write_text(SHOP + OWN_PROCESS + "app.run()")
    done = run(tmp_path, "shop.py", url=valkey.url)
    assert "RuntimeError: own_process=True does not work on Windows; fix: use WSL" in done.stderr
