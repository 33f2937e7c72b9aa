"""The clients of fault runs do not themselves cause what the checker forbids."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import pytest

from examples.clients import create_topic
from redbroker.broker.api import offset_commit
from redbroker.broker.dispatch import read_request
from tests.support.servers import Server, free_port, wait_until
from tests.support.worker_process import WorkerProcess
from tests.system.faults.history import History, read_history
from tests.system.faults.kafka_clients import COMMIT_S, confluent_joins, confluent_writes
from tests.system.faults.late import LateRequests, copied
from tests.system.faults.place import Place

pytestmark = pytest.mark.long


class LostResponse(LateRequests):
    """Notes each committed offset. The first commit gets no response, and its connection closes later."""

    def __init__(self) -> None:
        super().__init__()
        self.offsets: list[int] = []

    async def _forward(self, target: int, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        responses, worker = await asyncio.open_connection("127.0.0.1", target)
        copying = asyncio.create_task(copied(responses, writer))
        with closing(worker):
            while not writer.is_closing():
                size = await reader.readexactly(4)
                frame = await reader.readexactly(int.from_bytes(size, "big"))
                if (request := read_request(frame, feature_apis={})).api is offset_commit.API:
                    if not self.offsets:
                        copying.cancel()
                        self._loop.call_later(3 * COMMIT_S, writer.transport.abort)
                    self.offsets.append(request.body.topics[0].partitions[0].committed_offset)
                worker.write(size + frame)


def test_librdkafka_commits_in_order_although_its_connection_closes(valkey: Server, tmp_path: Path) -> None:
    port = free_port()
    behind = free_port()
    history = tmp_path / "history.jsonl"
    address = f"127.0.0.1:{port}"
    place = Place("client", History(history, "client"), address, valkey.url, "all", 1, 50)
    with (
        closing(place.history),
        closing(LostResponse()) as proxy,
        WorkerProcess(valkey.url, listeners=f"late=plaintext://127.0.0.1:{behind},advertise={address}") as worker,
        ThreadPoolExecutor() as threads,
    ):
        proxy.forward(port, behind)
        worker.wait_ready()
        create_topic(address, "all", 1)
        clients = [threads.submit(each, place) for each in (confluent_writes, confluent_joins)]
        try:
            wait_until(lambda: len(set(proxy.offsets)) > 6, 60, "the member commits again")
        finally:
            place.stop.set()
        for each in clients:
            each.result()
    assert proxy.offsets == sorted(proxy.offsets)
    read = [op["records"][-1][0] for op in read_history(history) if op["f"] == "poll"]
    assert proxy.offsets[-1] == read[-1] + 1
