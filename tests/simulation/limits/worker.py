"""A worker in a simulated process, and the connections of its clients."""

import asyncio
from collections.abc import Callable
from typing import Any

from redbroker.app.wiring.engine import open_engine
from redbroker.broker.connections.connection import ClientConnection
from redbroker.broker.server import SCRATCH_BYTES
from redbroker.settings.config import Settings
from tests.simulation.processes import Process
from tests.simulation.world import URL
from tests.support.kafka_port import create_server

WORKER = "worker"
WORKER_URL = f"kafka://{WORKER}:9092"
WAY_S = 0.001


class Worker:
    """The real server of a worker, without its sockets."""

    def __init__(self, process: Process) -> None:
        self.process = process
        self.is_ready = False
        self._client_ends: list[PipeEnd] = []
        self._scratch = memoryview(bytearray(SCRATCH_BYTES))

    async def run(self, **options: Any) -> None:
        """Serve until the end of the run, with these further settings."""
        settings = Settings(storage_url=URL, replicas=0, **options)
        async with open_engine(settings) as engine:
            self._server = create_server(engine, settings)
            await engine.security.load()
            await engine.workers.register(WORKER, 9092)
            self.is_ready = True
            await asyncio.Event().wait()

    async def scrape(self) -> str:
        """Return the metrics, for a task of another process."""
        task = self.process.create_task(self._server.exporter.render())
        while not task.done():  # noqa: ASYNC110
            await asyncio.sleep(WAY_S)
        return task.result().decode()

    def connect(self, process: Process, factory: Callable[[], Any]) -> tuple[PipeEnd, Any]:
        """Open a connection from a process, and return its transport and protocol."""
        client_end = PipeEnd(process)
        worker_end = PipeEnd(self.process)
        client_end.peer = worker_end
        worker_end.peer = client_end
        self._client_ends.append(client_end)
        self.process.call_soon(self._accept, worker_end)
        client_end.protocol = factory()
        client_end.protocol.connection_made(client_end)
        return client_end, client_end.protocol

    def disconnect(self, process: Process) -> None:
        """Close the connections of a process that was killed."""
        for end in self._client_ends:
            if end.process is process:
                end.abort()

    def _accept(self, end: PipeEnd) -> None:
        server = self._server
        end.protocol = ClientConnection(
            broker=server.broker,
            listener=server.listeners[0],
            scratch=self._scratch,
            budget=server.budget,
            admit=server.admit,
            assign_slot=server.connection_slots.assign_slot,
            forget=server.forget,
        )
        end.protocol.connection_made(end)


class PipeEnd(asyncio.Transport):
    """One end of a connection between two processes. Its buffers have no limit."""

    peer: PipeEnd
    protocol: Any

    def __init__(self, process: Process) -> None:
        super().__init__({"peername": ("127.0.0.1", 1)})
        self.process = process
        self._received = bytearray()
        self._arrival_s = 0.0
        self._is_open = True
        self._is_reading = True

    def write(self, data: Any) -> None:
        if self._is_open:
            self._call_peer(self.peer._receive, bytes(data))

    def writelines(self, list_of_data: Any) -> None:
        self.write(b"".join(list_of_data))

    def abort(self) -> None:
        if self._is_open:
            self._is_open = False
            self._call_peer(self.peer.abort)
            self.process.call_soon(self.protocol.connection_lost, None)

    close = abort

    def is_closing(self) -> bool:
        return not self._is_open

    def pause_reading(self) -> None:
        self._is_reading = False

    def resume_reading(self) -> None:
        self._is_reading = True
        self.process.call_soon(self._receive, b"")

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        """The buffer is never full."""

    def get_write_buffer_size(self) -> int:
        return 0

    def _call_peer(self, callback: Callable[..., None], *arguments: Any) -> None:
        self._arrival_s = max(self._arrival_s + 1e-9, self.process.time() + WAY_S)  # equal times have no order
        self.peer.process.call_at(self._arrival_s, callback, *arguments)

    def _receive(self, data: bytes) -> None:
        self._received += data
        while self._received and self._is_open and self._is_reading:
            buffer = self.protocol.get_buffer(-1)
            part = self._received[: len(buffer)]
            del self._received[: len(part)]
            buffer[: len(part)] = part
            self.protocol.buffer_updated(len(part))
