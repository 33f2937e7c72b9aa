"""The pytest fixtures, used in the test suite of a service."""

import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow


SUITE = """
import pytest
from redbroker.app.app import RedBroker

@pytest.mark.parametrize("number", [1, 2])
@pytest.mark.anyio
async def test_a_service(redbroker_storage, number):
    app = RedBroker(**redbroker_storage)
    orders = app.topic("orders", value=str, partitions=1)
    async with app:
        assert (await orders.send("one")).offset == 0

@pytest.fixture
def anyio_backend():
    return "asyncio"
"""


def test_tests_share_a_server_and_not_their_keys(tmp_path: Path) -> None:
    (tmp_path / "test_suite.py").write_text(SUITE)
    options = ["-q", "-p", "redbroker.pytest_plugin", "-c", "/dev/null", "--rootdir", str(tmp_path), str(tmp_path)]
    # To rewrite assertions, pytest would compile the modules of RedBroker again, because it has a plugin.
    command = [sys.executable, "-m", "pytest", "--assert=plain", *options]
    ran = subprocess.run(command, capture_output=True, text=True, timeout=60, cwd=Path(__file__).parents[1])
    assert "2 passed" in ran.stdout, ran.stdout + ran.stderr
