"""A storage with random delays, so that rare orders of events become likely."""

import asyncio
import random
from collections.abc import Awaitable, Callable
from typing import Any

from redbroker.base.errors import KafkaError
from redbroker.engine.redis.storage import RedisStorage


class SlowStorage:
    """Delays each call and each reply. The calls of one partition stay in order."""

    def __init__(self, storage: RedisStorage, dice: random.Random) -> None:
        self._storage = storage
        self._dice = dice
        self._queues: dict[bytes, asyncio.Queue[Any]] = {}
        self._tasks: list[asyncio.Task[None]] = []

    def __getattr__(self, name: str) -> Any:
        return getattr(self._storage, name)

    def call(self, key: bytes, *words: Any, **options: Any) -> asyncio.Future[Any]:
        return self._later(key, lambda: self._storage.call(key, *words, **options))

    def run(self, script: Any, keys: Any, args: Any, **options: Any) -> asyncio.Future[Any]:
        return self._later(keys[0], lambda: self._storage.run(script, keys, args, **options))

    def _later(self, key: bytes, send: Callable[[], Awaitable[Any]]) -> asyncio.Future[Any]:
        hash_tag = key[: key.index(b"}")]
        queue = self._queues.get(hash_tag)
        if queue is None:
            queue = self._queues[hash_tag] = asyncio.Queue()
            self._tasks.append(asyncio.ensure_future(self._serve(queue)))
        reply = asyncio.get_running_loop().create_future()
        queue.put_nowait((send, reply))
        return reply

    async def _serve(self, queue: asyncio.Queue[Any]) -> None:
        while True:
            send, reply = await queue.get()
            await self._pause()
            try:
                result = await send()
                await self._pause()
                if not reply.done():
                    reply.set_result(result)
            except KafkaError as error:
                if not reply.done():
                    reply.set_exception(error)

    async def _pause(self) -> None:
        number = self._dice.random()
        if number < 0.25:
            await asyncio.sleep(self._dice.random() * 0.002)
        elif number < 0.28:
            await asyncio.sleep(self._dice.random() * 0.03)

    async def close(self) -> None:
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
