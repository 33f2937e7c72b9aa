"""A running console: `with running_console(url) as site: site.get("/topics")`."""

import asyncio
import re
import socket
import threading
from collections.abc import Awaitable, Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any
from unittest import mock

import httpx

from redbroker import Connection, Consumer
from redbroker.base.errors import value_or_raise
from redbroker.console.access import build_user_headers
from redbroker.console.history import History
from redbroker.console.hosting import serving
from redbroker.security.acls import AclBinding, Operation, PatternType, PermissionType, ResourceType
from redbroker.settings.config import Settings

QUICK: dict[str, Any] = {"timeout": 20, "verify": False}
"""By default, httpx loads all certificates for each request, which takes 80 ms."""
HISTORIES: dict[asyncio.AbstractEventLoop, History] = {}
"""That of each console that has opened its storage, by its event loop."""


class KnownHistory(History):
    """Is in `HISTORIES` while it runs."""

    async def run(self) -> None:
        loop = asyncio.get_running_loop()
        HISTORIES[loop] = self
        try:
            await super().run()
        finally:
            del HISTORIES[loop]


async def sample_again() -> None:
    """In the event loop of a console: replace its sample by one that begins after this call."""
    if history := HISTORIES.get(asyncio.get_running_loop()):  # otherwise the first one is still to come
        if history._sampling is not None:
            await history._sampling
        await history._start_or_join_sample()


@dataclass
class Site:
    """A console and its storage. Browsers and HTTP clients use `url`."""

    url: str
    storage: str
    loop: asyncio.AbstractEventLoop | None = None

    def get(self, path: str, **options: Any) -> httpx.Response:
        """Return the response to a request."""
        return httpx.get(self.url + path, **QUICK, **options)

    def post(self, path: str, **fields: str) -> httpx.Response:
        """Send a form as a browser does."""
        return httpx.post(self.url + path, data=fields, headers={"Origin": self.url}, **QUICK)

    def text(self, path: str, status: int = 200) -> str:
        """Return a page without its tags, with single spaces."""
        response = self.get(path)
        assert response.status_code == status, response.text
        return " ".join(re.sub(r"<[^>]+>", " ", response.text.replace("<wbr>", "")).split())

    def run[T](self, work: Callable[[Connection], Awaitable[T]]) -> T:
        """Use the same storage with the SDK.

        Afterwards, the console's sample has all of the work. One that it took meanwhile could have any part of it.
        """

        async def connected() -> T:
            async with Connection(self.storage) as connection:
                return await work(connection)

        with ThreadPoolExecutor(1) as thread:  # the thread of a test with a browser cannot run an event loop
            result = thread.submit(asyncio.run, connected()).result()
        if self.loop is not None and self.loop.is_running():
            asyncio.run_coroutine_threadsafe(sample_again(), self.loop).result(60)
        return result


@contextmanager
def running_console(storage: str, *, may_change: bool = True, secret: str = "", **settings: Any) -> Iterator[Site]:
    """Run a console in a thread with an event loop of its own."""
    listener = socket.create_server(("127.0.0.1", 0))
    loop = asyncio.new_event_loop()
    work = serving.serve(listener, Settings(storage_url=storage, **settings), may_change=may_change, secret=secret)
    task = loop.create_task(work)

    def run() -> None:
        asyncio.set_event_loop(loop)
        try:
            loop.run_until_complete(task)
        except asyncio.CancelledError:
            pass
        finally:
            requests = asyncio.all_tasks(loop)  # such as that of a live view
            for request in requests:
                request.cancel()
            loop.run_until_complete(asyncio.gather(*requests, return_exceptions=True))
            loop.close()

    thread = threading.Thread(target=run)
    try:
        with mock.patch.object(serving, "History", KnownHistory):
            thread.start()
            yield Site(f"http://127.0.0.1:{listener.getsockname()[1]}", storage, loop)
    finally:
        loop.call_soon_threadsafe(task.cancel)
        thread.join(20)
        listener.close()


def read_topic(site: Site, topic: str) -> list[Any]:
    """Return all records of a topic with one partition, as a consumer receives them."""

    async def read(connection: Connection) -> list[Any]:
        await connection.engine.topics.reload()
        [bounds] = await connection.engine.log.bounds([(connection.engine.topics.all()[topic], 0)])
        log = value_or_raise(bounds)
        records: list[Any] = []
        if log.log_start_offset == log.high_watermark:
            return records
        async with Consumer(topic, storage=connection, auto_offset_reset="earliest") as consumer:
            async for record in consumer:
                records.append(record)
                if record.offset + 1 == log.high_watermark:
                    break
        return records

    return site.run(read)


def as_alice(site: Site, method: str, path: str, fields: Mapping[str, str] | None = None) -> httpx.Response:
    """Send a request of the user alice, as the worker of a console with the secret `s` does."""
    headers = {name.decode(): value.decode() for name, value in build_user_headers("s", "User:alice", "10.0.0.7")}
    return httpx.request(method, site.url + path, data=fields, headers={"Origin": site.url} | headers, **QUICK)


async def allow(connection: Connection, name: str, kind: ResourceType, operation: Operation) -> None:
    """Add an ACL for alice."""
    acl = AclBinding(kind, PatternType.LITERAL, name, "User:alice", "*", operation, PermissionType.ALLOW)
    await connection.engine.security.change(acls={acl.pack(): ""})
