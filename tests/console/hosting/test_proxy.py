"""The way from the HTTP port of a worker to the console: slow, hanging and hostile participants on both sides."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Any, cast

import httpx
import pytest

from redbroker.broker.http.server import HttpServer
from redbroker.console.hosting import proxy
from redbroker.settings.config import Settings
from tests.support.console import QUICK
from tests.support.kafka_port import serving
from tests.support.raw import RawEngine
from tests.support.waiting import until

Console = Callable[[asyncio.StreamReader, asyncio.StreamWriter], Awaitable[None]]
OK = b"HTTP/1.1 200 OK\r\nConnection: close\r\n"


@asynccontextmanager
async def worker(console: Console) -> AsyncIterator[str]:
    """Run a worker in front of a console, and return the URL of its HTTP port."""
    async with await asyncio.start_server(console, "127.0.0.1", 0) as listening:
        passes = proxy.Proxy(listening.sockets[0].getsockname()[1], "secret")
        engine: Any = RawEngine()
        try:
            async with serving(engine, Settings(port=0, http_port=0), passes) as server:
                yield f"http://127.0.0.1:{cast('HttpServer', server.http).port}"
        finally:
            listening.abort_clients()  # `listening` ends only after its connections, and a console may close none


async def request(url: str, method: str = "GET", **options: Any) -> httpx.Response:
    """Return the response to one request."""
    async with httpx.AsyncClient(**QUICK) as client:
        return await client.request(method, url, **options)


async def test_the_console_gets_the_user_and_no_password() -> None:
    heads = []

    async def console(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        heads.append((await reader.readuntil(b"\r\n\r\n")).lower())
        heads.append(await reader.readexactly(1_000_000))
        writer.write(OK + b"Content-Length: 4\r\n\r\npage")
        writer.close()

    async with worker(console) as url:
        forged = {"X-RedBroker-Principal": "User:admin", "X-RedBroker-Secret": "secret", "X-RedBroker-Kafka-Login": "1"}
        response = await request(
            f"{url}/topics?a=b%20c", "POST", content=b"x" * 1_000_000, headers=forged, auth=("a", "b")
        )
        assert (response.status_code, response.text) == (200, "page")
        assert b"post /topics?a=b%20c http/1.1" in heads[0]
        assert heads[0].count(b"x-redbroker-principal: user%3aanonymous") == 1
        assert heads[0].count(b"x-redbroker-") == 4
        assert b"authorization" not in heads[0]


async def test_a_request_of_http_1_0_needs_no_host() -> None:
    async def console(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(OK + b"Content-Length: 4\r\n\r\npage")
        writer.close()

    async with worker(console) as url:
        reader, writer = await asyncio.open_connection("127.0.0.1", int(url.rpartition(":")[2]))
        writer.write(b"GET / HTTP/1.0\r\n\r\n")
        assert b" 200 " in await reader.readline()
        writer.close()


async def test_a_large_body_is_rejected() -> None:
    async def console(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while await reader.read(65_536):
            pass
        writer.close()

    async with worker(console) as url:
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(proxy, "BODY_BYTES_MAX", 100_000)
            assert (await request(url, "POST", content=b"x" * 150_000)).status_code == 413


async def test_a_slow_client_slows_the_console_and_ends_its_request() -> None:
    sent = 0
    ended = asyncio.Event()

    async def console(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        nonlocal sent
        writer.write(OK + b"\r\n")
        try:
            while True:
                writer.write(bytes(100_000))
                await writer.drain()
                sent += 100_000
        except ConnectionError:
            ended.set()

    async with worker(console) as url:
        reader, writer = await asyncio.open_connection("127.0.0.1", int(url.rpartition(":")[2]), limit=1_000)
        writer.write(b"GET / HTTP/1.1\r\nHost: a\r\n\r\n")
        assert await reader.readexactly(100)
        before = -1
        while before != sent:
            before = sent
            await asyncio.sleep(0.3)
        assert sent < 30_000_000, "only the buffers of the sockets are full"
        writer.close()
        await asyncio.wait_for(ended.wait(), 10)


async def test_a_console_that_hangs_or_ends_gives_a_page_that_tries_again(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(proxy, "SILENCE_S", 0.3)
    held: list[asyncio.StreamWriter] = []

    async def hangs(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        held.append(writer)

    async def ends(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.close()

    for console in (hangs, ends):
        async with worker(console) as url:
            response = await request(url)
            assert response.status_code == 503
            assert response.headers["refresh"] == "3"
            assert "The log of the worker has the reason." in response.text

    monkeypatch.setattr(proxy, "SILENCE_S", 5)
    for limit in ("REQUESTS_MAX", "USER_REQUESTS_MAX"):
        monkeypatch.setattr(proxy, "REQUESTS_MAX", 100)
        monkeypatch.setattr(proxy, limit, 3)
        held.clear()
        async with worker(hangs) as url:
            waiting = [asyncio.create_task(request(url)) for _ in range(3)]
            await until(lambda: len(held) == 3)
            assert "too many users" in (await request(url)).text
            assert (await request(f"{url}/livez")).status_code == 200
            for writer in held:
                writer.close()
            assert {response.status_code for response in await asyncio.gather(*waiting)} == {503}


async def test_a_user_with_many_addresses_leaves_room_for_others(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(proxy, "USER_REQUESTS_MAX", 2)
    sent: list[str] = []

    async def hangs(*_: Any) -> None:
        await asyncio.Event().wait()

    async def send(message: Any) -> None:
        sent.append(f"{principal} {message.get('status')}")

    passes = proxy.Proxy(0, "secret")
    open_requests = []
    monkeypatch.setattr(passes, "_pass_on", hangs)
    for number, principal in enumerate(["User:alice"] * 3 + ["User:bob"]):
        scope = {"type": "http", "method": "GET", "client": (f"10.0.0.{number}", 1), "state": {"principal": principal}}
        open_requests.append(asyncio.create_task(passes(scope, hangs, send)))
        await asyncio.sleep(0)
    assert sent == ["User:alice 503", "User:alice None"]
    for each in open_requests:
        each.cancel()
