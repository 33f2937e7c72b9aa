"""Two web processes push each order to their browsers, and stop while streams are open."""

import asyncio
import json
import os
import signal
import socket
import sqlite3
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

import httpx
import pytest

from examples import live_orders
from tests.support.programs import ROOT
from tests.support.servers import Server, free_port, wait_until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

WAIT_S = 60


@contextmanager
def run_server(url: str, folder: Path) -> Iterator[tuple[subprocess.Popen[bytes], httpx.Client]]:
    port = free_port()
    command = [sys.executable, "-m", "examples.live_orders", str(port)]
    environment = os.environ | {"REDBROKER_STORAGE_URL": url, "PYTHONPATH": str(ROOT)}
    with (folder / "log").open("a") as log:
        process = subprocess.Popen(command, cwd=folder, env=environment, stdout=log, stderr=log)

    def is_listening() -> bool:
        assert process.poll() is None, (folder / "log").read_text()
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    try:
        wait_until(is_listening, WAIT_S)
        with httpx.Client(base_url=f"http://127.0.0.1:{port}", timeout=WAIT_S, trust_env=False) as client:
            yield process, client
    finally:
        process.kill()
        process.wait()


def test_an_order_reaches_the_browsers_of_both_processes(valkey: Server, tmp_path: Path) -> None:
    orders = [{"customer": "ann", "cents": cents} for cents in range(3)]
    with ExitStack() as stack:
        servers = [stack.enter_context(run_server(valkey.url, tmp_path)) for _ in range(2)]
        [(_, first_client), _] = servers
        assert "EventSource" in first_client.get("/").text
        with first_client.stream("GET", "/events"):
            pass  # a browser that is gone
        responses = [stack.enter_context(client.stream("GET", "/events")) for _, client in servers]
        for order in orders:
            assert first_client.post("/orders", json=order).status_code == 201
        for (process, _), response in zip(servers, responses, strict=True):
            events = (json.loads(line[5:]) for line in response.iter_lines() if line.startswith("data:"))
            assert [next(events) for _ in orders] == orders
            process.send_signal(signal.SIGINT)
            assert list(events) == []  # httpx raises if a stream is cut off
            assert process.wait(WAIT_S) == 0
    log = (tmp_path / "log").read_text()
    assert log.count("Application shutdown complete") == 2 and "Traceback" not in log, log
    with closing(sqlite3.connect(tmp_path / "live_orders.db")) as database:
        assert database.execute("SELECT count(*) FROM orders").fetchone() == (3,)


async def test_a_slow_browser_is_disconnected_and_holds_up_no_other() -> None:
    slow_connection = live_orders.connect()
    fast_connection = live_orders.connect()
    slow_browser = await anext(slow_connection)
    fast_browser = await anext(fast_connection)
    for cents in range(live_orders.WAITING_EVENTS_MAX + 2):
        await live_orders.push(live_orders.Placed(customer="ann", cents=cents))
        assert fast_browser.get_nowait().cents == cents
    with pytest.raises(asyncio.QueueShutDown):
        slow_browser.get_nowait()
    for connection in (slow_connection, fast_connection):
        await anext(connection, None)
    assert not live_orders.browsers
