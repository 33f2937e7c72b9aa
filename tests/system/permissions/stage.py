"""A worker and a console with ACLs, on a copy of the scene. They run in memory, and in virtual time.

Requests pass through the real codecs and dispatch. Only the login is left out: each connection is that of `PRINCIPAL`.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from typing import Any

import httpx
import pytest

from redbroker.app.wiring.engine import open_engine
from redbroker.base.background import TaskSet
from redbroker.client.remote.channel import Channel
from redbroker.console.access import build_user_headers
from redbroker.console.hosting.serving import open_application
from redbroker.security.acls import AclBinding
from redbroker.settings.config import Settings
from tests.support.kafka_port import create_server
from tests.support.queue_calls import Team
from tests.support.remote_engines import Loopback
from tests.support.virtual_redis import VirtualRedis
from tests.support.virtual_time import VirtualLoop
from tests.support.worker import DirectWorker
from tests.system.permissions.contents import Contents, load_contents
from tests.system.permissions.grants import PRINCIPAL
from tests.system.permissions.scene import Scene

ADDRESS = "127.0.0.1:1"
"""That of the worker. No socket is opened."""
LATER_S = 90
"""The background work of the worker runs so long after an action."""


class Stage:
    """The event loop only runs during `run`, so that commands, which are synchronous, can use it too."""

    def __init__(self, scene: Scene, runner: asyncio.Runner, patch: pytest.MonkeyPatch) -> None:
        self.ids = scene.ids
        self.run = runner.run
        self._scene = scene
        self._loop: Any = runner.get_loop()
        self._loop.now_s = scene.now_s
        self._redis = VirtualRedis(patch)
        self._settings = Settings(
            storage_url=self._redis.url, acls=True, allow_everyone_if_no_acl_found=False, num_partitions=1
        )
        patch.setattr(Channel, "open", self._connect)
        patch.setattr("redbroker.cli.running._run_in_new_loop", runner.run)
        patch.setattr("redbroker.console.checkup.Checkup.run", lambda _: asyncio.sleep(0))  # it needs a real Redis

    @contextlib.asynccontextmanager
    async def serve(self, acls: Sequence[AclBinding]) -> AsyncIterator[None]:
        """Restore the scene, and run the worker."""
        for key, (dump, remaining_ms) in self._scene.dumps.items():
            self._redis.command("RESTORE", key, remaining_ms, dump)
        async with open_engine(self._settings) as self._engine:
            await self._engine.security.change(acls={acl.pack(): "" for acl in acls})
            await self._engine.workers.register("127.0.0.1", 1)
            self._server = create_server(self._engine, self._settings)
            self._connections = TaskSet()
            try:
                yield
            finally:
                await self._connections.stop()

    async def _connect(self, host: str, port: int, tls: Any, client_id: str) -> Channel:
        return Loopback(self._server, self._connections, Channel(client_id), PRINCIPAL).channel

    def connect_team(self, topic: str) -> Team:
        """Return a client that sends single requests. Its calls name this topic."""
        worker = DirectWorker(self._engine, self._settings)
        return Team(worker, PRINCIPAL.removeprefix("User:"), self._engine.topics.all()[topic])

    async def ask_console(self, path: str, form: Mapping[str, str] | None) -> httpx.Response:
        """Get a page, or post a form, as a worker does for its user."""
        headers = [*build_user_headers("s", PRINCIPAL, "127.0.0.1"), (b"origin", b"http://127.0.0.1")]
        async with (
            open_application(self._settings, may_change=True, secret="s") as application,
            httpx.AsyncClient(transport=httpx.ASGITransport(application), headers=headers) as client,
        ):
            return await client.request("GET" if form is None else "POST", f"http://127.0.0.1{path}", data=form)

    async def load_contents(self) -> Contents:
        return load_contents(self._redis)

    async def do_background_work(self) -> float:
        """Let some time pass, run retention and compaction, and return the time."""
        await asyncio.sleep(1)
        self._loop.wall_s += LATER_S
        await self._engine.topics.reload()
        await self._engine.janitor.trim()
        await self._engine.janitor.compact()
        return float(self._loop.time() + self._loop.wall_s)


@contextlib.contextmanager
def open_stage(scene: Scene, acls: Sequence[AclBinding]) -> Iterator[Stage]:
    """Yield a stage whose worker runs."""
    with pytest.MonkeyPatch.context() as patch, asyncio.Runner(loop_factory=VirtualLoop) as runner:
        stage = Stage(scene, runner, patch)
        serving = stage.serve(acls)
        runner.run(serving.__aenter__())
        try:
            yield stage
        finally:
            runner.run(serving.__aexit__(None, None, None))
