"""A worker and a client on one Valkey: the requests of the client, and the CPU time of all three."""

import contextlib
import itertools
import tempfile
import time
from collections.abc import AsyncIterator, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any

from bench.contenders import Running, worker_on
from redbroker import __version__
from redbroker.app.wiring.engine import open_engine
from redbroker.client.remote.channel import Channel
from redbroker.engine import Engine
from redbroker.engine.metadata.topic import Topic
from redbroker.settings.config import Settings
from redbroker.wire.records import Record, build_batch
from tests.support.tiered import tiered_engine

TIMEOUT_MS = 60_000
TIER = {"tier_object_bytes": 1_024, "tier_cache_bytes": 1 << 20}
"""Each batch is one object, and the cache has few of them."""


@dataclass
class Stage:
    """What the rows use. `size` is how many there are of the thing that grows; `kept` is for the rows."""

    storage_url: str
    engine: Engine
    pids: list[int]
    stack: contextlib.AsyncExitStack
    size: int
    channel: Channel | None = None
    bootstrap: str = ""
    numbers: itertools.count[int] = field(default_factory=itertools.count)
    kept: dict[str, Any] = field(default_factory=dict)

    def cpu_s(self) -> float:
        """The CPU time of this process, the worker and Valkey. /proc has only hundredths of a second."""
        return time.process_time() + sum(time.clock_gettime(~pid << 3 | 2) for pid in self.pids)  # clock_getcpuclockid

    def topic(self, name: str = "t") -> Topic:
        """A topic that exists."""
        return self.engine.topics.all()[name]

    async def ask(self, api: str, /, **fields: Any) -> Any:
        """Send a request to the worker, and return the response. Raises if it has an error."""
        assert self.channel is not None
        response = await self.channel.ask(api, **fields)
        if code := error_in(response):
            raise RuntimeError(f"error code {code} in the response to {api}")
        return response

    async def produce(self, topic: str, records: Iterable[Record]) -> None:
        """Send one batch to the first partition."""
        data = [{"index": 0, "records": build_batch(list(records))}]
        topics = [{"topic_id": self.topic(topic).id, "partition_data": data}]
        await self.ask("produce", acks=-1, timeout_ms=TIMEOUT_MS, topic_data=topics)

    async def fetch(self, topic: str, partitions: Iterable[int], offset: int = 0, wait_ms: int = 0) -> None:
        """Fetch one batch of each partition. Raises if the first one has none."""
        asked = [{"partition": each, "fetch_offset": offset, "partition_max_bytes": 1} for each in partitions]
        topics = [{"topic_id": self.topic(topic).id, "partitions": asked}]
        response = await self.ask("fetch", max_wait_ms=wait_ms, min_bytes=1, topics=topics)
        if not response.responses[0].partitions[0].records:
            raise RuntimeError(f"{topic} has no record at offset {offset}")


def error_in(message: Any) -> int:
    """The error code of a response, or of the first element of one of its lists; 0 if there is none."""
    lists = [value for name in getattr(message, "__slots__", ()) if isinstance(value := getattr(message, name), list)]
    return int(getattr(message, "error_code", 0) or max((error_in(each[0]) for each in lists if each), default=0))


@contextlib.asynccontextmanager
async def a_stage(storage: Running, size: int, worker: Mapping[str, str] | None) -> AsyncIterator[Stage]:
    """`worker` is the environment of the worker. With None, this process is the worker, and it has a bucket."""
    url = storage.storage_url
    pids = list(storage.pids.values())
    async with contextlib.AsyncExitStack() as stack:
        if worker is None:
            folder = stack.enter_context(tempfile.TemporaryDirectory(dir="/dev/shm"))  # no waits for the disk
            bucket = f"file://{folder}"
            yield Stage(url, await stack.enter_async_context(tiered_engine(url, bucket, **TIER)), pids, stack, size)
            return
        running = stack.enter_context(worker_on(storage, dict(worker)))
        host, port = running.bootstrap.split(":")
        channel = await Channel.open(host, int(port))
        stack.callback(channel.close)
        await channel.load_api_versions(__version__)
        engine = await stack.enter_async_context(open_engine(Settings(storage_url=url)))
        yield Stage(url, engine, list(running.pids.values()), stack, size, channel, running.bootstrap)
