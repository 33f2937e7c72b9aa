"""A real worker of 0.11.0 replies to requests."""

import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from redbroker import RedBroker, RequestFailed
from tests.support.servers import Server
from tests.system.earlier.releases import RELEASES
from tests.system.faults.versions import find_commit, git

pytestmark = [pytest.mark.long, pytest.mark.timeout(120)]

WORKER = """
import sys
from redbroker import RedBroker, Retry
app = RedBroker(sys.argv[1])
@app.queue("prices", value=str, retry=Retry(attempts=1)).worker
async def find_price(product: str) -> list[int]:
    return {"apple": [50]}[product]
app.run()
"""


@pytest.fixture
def old_worker(valkey: Server, tmp_path: Path) -> Iterator[None]:
    archive = git("archive", find_commit(RELEASES["0.11.0"]), "redbroker").stdout
    subprocess.run(["tar", "-x", "-C", tmp_path], input=archive, check=True)
    command = [sys.executable, "-c", WORKER, valkey.url]
    with subprocess.Popen(command, cwd=tmp_path, env=os.environ | {"PYTHONPATH": str(tmp_path)}) as process:
        try:
            yield
        finally:
            process.kill()


@pytest.mark.usefixtures("old_worker")
async def test_an_old_worker_replies_and_its_answers_are_failures(valkey: Server) -> None:
    app = RedBroker(valkey.url)
    prices = app.queue("prices", value=str, answers=(KeyError,))
    async with app:
        assert await prices.request("apple", reply=tuple[int], timeout=60) == (50,)
        with pytest.raises(RequestFailed, match="KeyError"):
            await prices.request("stone")
