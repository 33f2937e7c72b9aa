"""A program that cannot open its storage ends with one line."""

import socket
import subprocess
import sys
from collections.abc import Iterator

import pytest

pytestmark = pytest.mark.slow


PROGRAM = """
import asyncio, sys
from redbroker import KafkaError, RedBroker, blocking

app = RedBroker(sys.argv[1], storage_start_ms=0, max_block_ms=100)
orders = app.topic("orders", value=str)

async def send():
    async with app.sending():
        await orders.send("tea")
"""
STARTS = {
    "run": "app.run()",
    "sending": "asyncio.run(send())",
    "blocking": "orders.blocking.send('tea')",
    "producer": "blocking.Producer(sys.argv[1]).open()",
}
CAUGHT = "try:\n    app.run()\nexcept KafkaError as error:\n    print(error.code.name)\n"


@pytest.fixture
def closed_address() -> Iterator[str]:
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        yield f"127.0.0.1:{reserved.getsockname()[1]}"


def run_program(url: str, ending: str, *options: str) -> subprocess.CompletedProcess[str]:
    words = [sys.executable, *options, "-c", PROGRAM + ending, url]
    return subprocess.run(words, capture_output=True, text=True, timeout=100, check=False)


@pytest.mark.parametrize(
    ("start", "url", "reason"),
    [
        ("run", "redis://{}", "Connection refused"),
        ("run", "reddis://{}", "storage_url must be one of"),
        ("sending", "kafka://{}", "nothing listens there"),
        ("sending", "kafka://ann@{}", "has only addresses"),
        ("blocking", "redis://{}", "Connection refused"),
        ("producer", "redis://{}", "Connection refused"),
    ],
)
def test_a_wrong_url_ends_with_one_line(start: str, url: str, reason: str, closed_address: str) -> None:
    ended = run_program(url.format(closed_address), STARTS[start])
    [line] = ended.stderr.splitlines()
    assert line.startswith("redbroker: ")
    assert reason in line
    assert ended.returncode == 1


def test_the_error_can_be_caught_and_later_ones_keep_their_traceback(closed_address: str) -> None:
    ended = run_program(f"redis://{closed_address}", CAUGHT + "1 / 0")
    assert ended.stdout == "BROKER_NOT_AVAILABLE\n"
    assert ended.stderr.startswith("Traceback")
    assert ended.stderr.endswith("ZeroDivisionError: division by zero\n")


def test_an_error_tracker_still_gets_the_error(closed_address: str) -> None:
    tracker = "sys.excepthook = lambda kind, error, trace: print(kind.__name__)\n"
    assert run_program(f"redis://{closed_address}", tracker + "app.run()").stdout == "StorageError\n"


def test_the_development_mode_of_python_shows_the_traceback(closed_address: str) -> None:
    assert "Traceback" in run_program(f"redis://{closed_address}", "app.run()", "-X", "dev").stderr
