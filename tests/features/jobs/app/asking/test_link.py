"""No request fails or runs twice through deploys, clean restarts of Redis and cut connections."""

import asyncio
import contextlib
import itertools
from collections import Counter

import pytest

from redbroker import RedBroker
from tests.support.closing_proxy import ClosingProxy
from tests.support.servers import Server
from tests.support.waiting import until

pytestmark = pytest.mark.slow

LOST_REPLIES = (b"question", b"answer", b"\r\n:")
"""These are in what a replier takes, in what a caller receives, and in the reply to a send."""


def restart_cleanly(server: Server) -> None:
    assert server.process is not None
    server.process.terminate()
    server.process.wait()
    server.start()


async def test_each_request_runs_once_and_gets_its_reply() -> None:
    runs = Counter[str]()
    replies: dict[str, str] = {}
    numbers = itertools.count()
    is_over = False

    def build_service() -> RedBroker:
        app = RedBroker(url)

        @app.queue("work", value=str).worker(concurrency=4)
        async def reply(question: str) -> str:
            runs[question] += 1
            await asyncio.sleep(0.002)
            is_large = question.endswith("77")
            return question.replace("question", "answer") + " " * (100_000 if is_large else 0)

        return app

    async def keep_asking() -> None:
        while not is_over:
            question = f"question {next(numbers)}"
            replies[question] = await work.request(question, timeout="60s")

    async def wait_for_replies() -> None:
        count = len(replies)
        await until(lambda: len(replies) > count + 20 or callers.done(), timeout_s=60)

    with Server("--appendonly", "yes") as server, ClosingProxy(server.port) as proxy:
        url = f"redis://127.0.0.1:{proxy.port}"
        caller = RedBroker(url)
        work = caller.queue("work", value=str)
        async with caller:
            callers = asyncio.gather(*(keep_asking() for _ in range(8)))
            async with build_service():
                await wait_for_replies()
            async with contextlib.AsyncExitStack() as old_service:
                await old_service.enter_async_context(build_service())
                async with build_service():
                    for lost_reply in LOST_REPLIES * 2:
                        proxy.lose_next = lost_reply
                        await until(lambda: proxy.lose_next is None)
                        await wait_for_replies()
                    await asyncio.to_thread(restart_cleanly, server)
                    await wait_for_replies()
                    proxy.stop()
                    await asyncio.sleep(0.1)
                    proxy.start()
                    await wait_for_replies()
                    await old_service.aclose()
                    await wait_for_replies()
                    is_over = True
                    await callers
    assert runs == Counter(replies.keys())
    assert all(reply.strip() == question.replace("question", "answer") for question, reply in replies.items())
