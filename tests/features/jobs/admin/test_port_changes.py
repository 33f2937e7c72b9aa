"""A process with a Kafka login changes a queue through a worker."""

import asyncio

import pytest

from redbroker import RedBroker
from redbroker.admin.remote.through_port import ThroughPort
from redbroker.app.wiring.admin_extensions import ADMIN_EXTENSIONS
from redbroker.settings.config import Settings
from tests.support.servers import Server
from tests.support.worker_process import WorkerProcess

pytestmark = pytest.mark.slow


async def test_the_outcome_of_the_worker_is_returned(valkey: Server) -> None:
    app = RedBroker(valkey.unix_url)
    app.queue("mails")
    async with app.sending():
        pass
    with await asyncio.to_thread(WorkerProcess, valkey.unix_url) as worker:
        address = f"127.0.0.1:{await asyncio.to_thread(worker.wait_ready)}"
        async with ThroughPort.open(Settings(bootstrap_server=address), ADMIN_EXTENSIONS, password=lambda: "") as port:
            assert await port.change_queue("mails", "pause") == "done"
            assert await port.change_queue("mails", "pause") == "unchanged"
            assert await port.change_queue("missing", "pause") == "no queue"
