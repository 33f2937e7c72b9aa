"""A storage leaves no connection open. If warnings are errors, uvloop would wait for it for ever when it closes."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.clusters import Cluster

pytestmark = pytest.mark.slow


PROGRAM = """
import asyncio, itertools, sys, time
import uvloop
from redbroker.app.wiring.engine import EXTENSIONS
from redbroker.base.background import cancel_and_wait
from redbroker.engine.redis.storage import RedisStorage
from redbroker.engine.slots import key_slot
from redbroker.settings.config import Settings

settings = Settings(storage_url=sys.argv[1])

async def after_a_failover():
    storage = await RedisStorage.open(settings, EXTENSIONS)
    last = list(storage.masters.nodes)[-1]  # it can still reply while the others are closed
    key = next(key for key in storage.find_probe_keys().values() if storage.master_of(key) == last)
    print(key_slot(key), flush=True)
    input()
    return storage, key

async def a_former_master_owes_a_reply():
    storage, key = await after_a_failover()
    changed = asyncio.Event()
    storage.masters.on_refresh(lambda _: storage.call(key, "PING").cancel())
    storage.masters.on_topology_change(changed.set)
    storage.masters.refresh_soon()
    await changed.wait()
    await storage.close()

async def a_redirect_arrives_during_the_close():
    storage, key = await after_a_failover()
    call = storage.call(key, "GET", key)
    for _, connection in storage.masters.list_connections():
        connection.flush()
    asyncio.get_running_loop().call_soon(asyncio.get_running_loop().call_soon, time.sleep, 0.1)
    await storage.close()
    await asyncio.gather(call, asyncio.sleep(0.1), return_exceptions=True)

async def the_opening_is_cancelled():
    for iterations in itertools.count():
        opening = asyncio.create_task(RedisStorage.open(settings, EXTENSIONS))
        for _ in range(iterations):
            time.sleep(0.001)
            await asyncio.sleep(0)
        await cancel_and_wait(opening)
        if not opening.cancelled():
            return await opening.result().close()

uvloop.run(globals()[sys.argv[2]]())
"""

LEAKING_TEST = """
import asyncio, socket, uvloop

def test_leak():
    async def connect():
        await asyncio.get_running_loop().create_connection(asyncio.Protocol, *server.getsockname())

    with socket.create_server(("127.0.0.1", 0)) as server:
        uvloop.run(connect())
"""


@pytest.mark.parametrize(
    "case", ["a_former_master_owes_a_reply", "a_redirect_arrives_during_the_close", "the_opening_is_cancelled"]
)
def test_no_connection_stays_open(cluster: Cluster, case: str) -> None:
    words = [sys.executable, "-W", "error::ResourceWarning", "-c", PROGRAM, cluster.url, case]
    pipe = subprocess.PIPE
    with subprocess.Popen(words, stdin=pipe, stdout=pipe, stderr=pipe, text=True) as process:
        try:
            if case != "the_opening_is_cancelled":
                assert process.stdout is not None
                cluster.failover(int(process.stdout.readline()))
                cluster.heal()
            _, errors = process.communicate("\n", timeout=20)
        finally:
            process.kill()
    assert (process.returncode, errors) == (0, "")


def test_an_open_connection_does_not_hang_the_tests(pytestconfig: pytest.Config, tmp_path: Path) -> None:
    (tmp_path / "test_leak.py").write_text(LEAKING_TEST)
    filters = "\n".join(pytestconfig.getini("filterwarnings"))
    words = [sys.executable, "-m", "pytest", "-o", f"filterwarnings={filters}"]
    variables = os.environ | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}  # plugins take most of the time of a start
    result = subprocess.run(words, cwd=tmp_path, env=variables, capture_output=True, text=True, timeout=60, check=True)
    assert "unclosed resource <TCPTransport" in result.stdout
