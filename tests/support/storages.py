"""Opens a storage, and runs a script whose effects a test can count."""

import asyncio
import contextlib
import hashlib
from collections.abc import AsyncIterator, Iterator
from typing import Any

import pytest

from redbroker.app.wiring.engine import EXTENSIONS
from redbroker.base.errors import KafkaError
from redbroker.engine.redis.storage import RedisStorage
from redbroker.engine.scripts import Script
from redbroker.engine.storage import Storage
from redbroker.settings.config import Settings
from tests.support.waiting import until


def make_script(name: str, source: str) -> Script:
    """A script that only tests use."""
    code = source.encode()
    return Script(name, code, hashlib.sha1(code).hexdigest().encode())


# Like an idempotent append: number n of a producer is written once and in order, and duplicates are detected.
ONCE = make_script(
    "once",
    """
    local number, value = tonumber(ARGV[1]), ARGV[2]
    local last = tonumber(redis.call('HGET', KEYS[2], 'last') or '0')
    if number <= last then redis.call('HINCRBY', KEYS[2], 'duplicates', 1) return number end
    if number ~= last + 1 then return redis.error_reply('OUT_OF_ORDER_SEQUENCE_NUMBER after ' .. last) end
    redis.call('XADD', KEYS[1], '1-' .. number, 'b', value)
    redis.call('HSET', KEYS[2], 'last', number)
    return number
    """,
)


def keys_of(name: str) -> tuple[bytes, bytes]:
    """Return the two keys of `ONCE` for a name."""
    return f"rb:{{{name}}}:log".encode(), f"rb:{{{name}}}:state".encode()


@contextlib.asynccontextmanager
async def opened(url: str, **settings: Any) -> AsyncIterator[RedisStorage]:
    """Open a storage during the block."""
    storage = await RedisStorage.open(Settings(storage_url=url, **settings), EXTENSIONS)
    try:
        yield storage
    finally:
        await storage.close()


async def on_masters(storage: Storage, *words: Any) -> list[tuple[str, Any]]:
    """Run a command on every master, and return `(address, reply)` of each."""
    return [(address, await call) for address, call in storage.each_master(*words).items()]


class Load:
    """Idempotent producers with several open writes each. They count the acknowledged ones."""

    def __init__(self, storage: RedisStorage, names: list[str], *, window: int = 5, replicas: int = 0) -> None:
        self.storage = storage
        self.names = names
        self.window = window
        self.replicas = replicas
        self.acknowledged = dict.fromkeys(names, 0)
        self.errors: list[KafkaError] = []
        self.slowest_s = 0.0
        self._tasks: list[asyncio.Task[None]] = []
        self._ending = False

    async def __aenter__(self) -> Load:
        self._tasks = [asyncio.create_task(self._produce(name)) for name in self.names]
        await asyncio.sleep(0.1)
        return self

    async def __aexit__(self, *_: object) -> None:
        self._ending = True
        await asyncio.wait_for(asyncio.gather(*self._tasks), 20)

    @property
    def total(self) -> int:
        """The number of acknowledged writes."""
        return sum(self.acknowledged.values())

    async def goes_on(self, count: int = 200, timeout_s: float = 30) -> None:
        """Wait until every producer has `count / producers` more acknowledged writes."""
        goals = {name: done + count // len(self.names) for name, done in self.acknowledged.items()}
        await until(lambda: all(self.acknowledged[name] >= goal for name, goal in goals.items()), timeout_s)

    def _send(self, name: str, number: int) -> asyncio.Future[Any]:
        words = [number, f"{name}-{number}"]
        if self.replicas:
            return self.storage.run_acked(ONCE, keys_of(name), words, replicas=self.replicas, timeout_ms=2000)
        return self.storage.run(ONCE, keys_of(name), words)

    async def _produce(self, name: str) -> None:
        loop = asyncio.get_running_loop()
        while not self._ending:
            start = loop.time()
            first = self.acknowledged[name] + 1
            calls = [self._send(name, number) for number in range(first, first + self.window)]
            for number, reply in enumerate(await asyncio.gather(*calls, return_exceptions=True), first):
                if isinstance(reply, KafkaError):
                    self.errors.append(reply)
                    await asyncio.sleep(0.02)
                    break
                if isinstance(reply, BaseException):
                    raise reply
                if self.replicas and reply[1] < self.replicas:
                    break
                self.acknowledged[name] = number
            self.slowest_s = max(self.slowest_s, loop.time() - start)

    async def check(self) -> None:
        """Check that Redis contains every acknowledged write once and in order."""
        for name in self.names:
            log, _ = keys_of(name)
            entries = await self.storage.call(log, "XRANGE", log, "-", "+")
            found = [fields[1].decode() for _, fields in entries]
            assert found == [f"{name}-{number}" for number in range(1, len(found) + 1)]
            assert len(found) >= self.acknowledged[name], f"{name} lost acknowledged writes"


@contextlib.contextmanager
def impatient(storage: Any, timeout_ms: int) -> Iterator[None]:
    """Calls time out early, but only in this block. A short `storage_timeout_ms` would hit the setup, too."""
    with pytest.MonkeyPatch.context() as patch:
        for node in storage.masters.nodes.values():
            for pipeline in (node.pipeline, node.acked):
                patch.setattr(pipeline, "_timeout_s", timeout_ms / 1000)
        yield
