"""Pages of the console count for their user's quota to consume."""

import asyncio
import os
from collections.abc import AsyncIterator

import httpx
import pytest

from redbroker.broker.http.console_quota import LOADED_BYTES_HEADER, PAGE_BYTES_HEADER, ConsoleQuota, PageClient
from redbroker.broker.server import Server
from redbroker.broker.session import Session
from redbroker.engine.log.log import Append
from redbroker.security.quotas import CONSUMER_BYTES, QuotaEntity, pack_quotas
from tests.console.pages.test_security import LOGIN, PASSWORD, set_password, worker
from tests.support.console import QUICK
from tests.support.servers import Server as Valkey
from tests.support.worker import a_batch

Site = tuple[Server, httpx.AsyncClient]
ANN = ("ann", PASSWORD)
BOB = ("bob", PASSWORD)


@pytest.fixture
async def site(valkey: Valkey) -> AsyncIterator[Site]:
    """A worker with its console, and a topic with ten large records. Only ann has a quota, and it is small."""
    async with worker(valkey, listeners=[LOGIN], super_users=("ann", "bob")) as (server, url):
        engine = server.engine
        for user in ("ann", "bob"):
            await set_password(engine, user, PASSWORD)
        await engine.security.change(quotas=pack_quotas({(QuotaEntity(user="ann"), CONSUMER_BYTES): 1_000}))
        topic = await engine.topics.create("files", partitions=1)
        for number in range(10):
            batch = a_batch(b"file-%d " % number + os.urandom(300_000).hex().encode())
            await engine.log.append([Append.of(topic, 0, batch)], acks=1, timeout_ms=5_000)
        async with httpx.AsyncClient(base_url=url, **QUICK) as client:
            yield server, client


def is_throttled(server: Server, user: str) -> bool:
    """Return whether the Kafka clients of a user must pause."""
    return server.broker.quotas.throttle_if_exceeded(CONSUMER_BYTES, PageClient(Session("127.0.0.1", f"User:{user}")))


@pytest.mark.slow
async def test_a_page_ends_early_and_uses_the_quota_of_its_user(site: Site) -> None:
    server, client = site
    assert (await client.get("/topics", auth=ANN)).status_code == 200
    assert not is_throttled(server, "ann")

    page = await client.get("/topics/files", auth=ANN, headers={PAGE_BYTES_HEADER: b"999999999"})
    assert "file-9" in page.text and "file-0" not in page.text
    assert LOADED_BYTES_HEADER.decode() not in page.headers
    assert is_throttled(server, "ann")

    for path in ("/topics/files", "/topics/files/keys", "/dead-letters", "/queues/files?state=waiting", "/trace"):
        refused = await client.get(path, auth=ANN)
        assert (refused.status_code, CONSUMER_BYTES in refused.text) == (429, True)
    for path in ("/", "/queues", "/topics/files/configs", "/access/quotas"):
        assert (await client.get(path, auth=ANN)).status_code == 200
    assert "file-0" in (await client.get("/topics/files", auth=BOB)).text


async def test_a_user_who_leaves_before_the_response_pays_too(site: Site) -> None:
    server, _ = site
    messages = [{"type": "http.request"}, {"type": "http.disconnect"}]

    async def receive():
        return messages.pop(0)

    async def ignore(_) -> None:
        pass

    async def proxy(_, receive, send) -> None:
        await receive()
        disconnect = asyncio.create_task(receive())
        await asyncio.sleep(0)
        if not disconnect.done():
            await send({"type": "http.response.start", "headers": [(LOADED_BYTES_HEADER, b"500000")]})
        await disconnect

    scope = {
        "method": "GET",
        "path": "/",
        "client": ("127.0.0.1", 1),
        "headers": [],
        "state": {"principal": "User:ann"},
    }
    await ConsoleQuota(proxy, server.broker.quotas)(scope, receive, ignore)
    assert is_throttled(server, "ann")
