"""A process of a `Fleet`: `python -m tests.support.fleet_pod ROLE URL '<JSON options>'`.

It prints a line when it has started, and stops cleanly when its standard input ends. Earlier releases run it, too.
"""

import asyncio
import json
import logging
import sys
from typing import Any

from redbroker import RedBroker, Retry

PARTITIONS = 6
INSTALL_S_MAX = 120


class Service:
    """An app with a handler for each of its topics, with the options of docs/guides/production.md."""

    def __init__(self, url: str, name: str, topics: int, *, one_group: bool = True) -> None:
        self.app = RedBroker(url, service_name=name)
        self.handled = asyncio.Semaphore(0)
        self.topics: list[Any] = []
        for number in range(topics):
            topic = self.app.topic(f"{name}.events{number}", value=str, partitions=PARTITIONS)
            group = name if one_group else f"{name}-{number}"
            topic.subscribe(group=group, retry=Retry(keep_order=False), dlq=f"{topic.name}.dlq")(self.handle)
            self.topics.append(topic)

    async def handle(self, event: str) -> None:
        self.handled.release()


async def stay() -> None:
    """Report the start, and wait for the end of standard input."""
    print("started", flush=True)
    await asyncio.to_thread(sys.stdin.read)


async def install(url: str, names: list[str], **options: Any) -> None:
    """Run each service until it has handled one record of each partition. Its topics and offsets remain."""
    for name in names:
        service = Service(url, name, **options)
        async with asyncio.timeout(INSTALL_S_MAX), service.app:
            sends = [topic.send("event", partition=number) for topic in service.topics for number in range(PARTITIONS)]
            for _ in await asyncio.gather(*sends):
                await service.handled.acquire()
    await stay()


async def handle(url: str, **options: Any) -> None:
    """Run the handlers of a service."""
    async with Service(url, **options).app:
        await stay()


async def send(url: str) -> None:
    """Send a record to each partition of a topic, and so to several masters. Then do nothing."""
    app = RedBroker(url, service_name="web")
    clicks = app.topic("clicks", value=str, partitions=PARTITIONS)
    async with app.sending():
        for number in range(PARTITIONS):
            await clicks.send("click", partition=number)
        await stay()


ROLES: dict[str, Any] = {"install": install, "handle": handle, "send": send}

if __name__ == "__main__":
    logging.basicConfig(level=logging.ERROR)  # each process would warn that the servers write no files
    role, storage_url, encoded_options = sys.argv[1:]
    asyncio.run(ROLES[role](storage_url, **json.loads(encoded_options)))
