"""Makes the connection of an engine to Redis unreliable: replies are late or lost, and scripts arrive twice."""

import asyncio
import random
from collections.abc import Callable
from typing import Any

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.engine import Engine
from redbroker.engine.storage import PendingReply

LATE_S = 0.02


class Unreliable:
    """What happens to the scripts of one engine. `share` of them have a fault; 0: none."""

    def __init__(self, engine: Engine, dice: random.Random, share: float) -> None:
        self.dice = dice
        self.share = share
        self._tasks: set[asyncio.Task[None]] = set()
        storage: Any = engine.storage
        storage.run, storage.run_acked = self._wrapped(storage.run), self._wrapped(storage.run_acked)

    def _wrapped(self, run: Callable[..., PendingReply]) -> Callable[..., PendingReply]:
        def unreliable(*words: Any, once: bool = False, **options: Any) -> PendingReply:
            if self.dice.random() >= self.share:
                return run(*words, once=once, **options)
            reply = PendingReply(loop=asyncio.get_running_loop())
            # The callback belongs to this reply, not to the attempts: there may be none of them, or two.
            on_done = options.pop("on_done", None)
            if on_done is not None:
                reply.add_done_callback(on_done)
            task = asyncio.ensure_future(self._fail(reply, lambda: run(*words, once=once, **options), once))
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)
            return reply

        return unreliable

    async def _fail(self, reply: PendingReply, send: Callable[[], PendingReply], once: bool) -> None:
        fault = self.dice.choice(["late", "lost", "twice", "not sent"])
        try:
            if fault == "not sent":
                raise KafkaError(ErrorCode.NOT_LEADER_OR_FOLLOWER, "The test has lost the request.")
            result = await send()
            if fault == "twice" and not once:
                await asyncio.sleep(self.dice.random() * LATE_S)
                result = await send()
            await asyncio.sleep(self.dice.random() * LATE_S)
            if fault == "lost":
                reply.may_have_run = True
                raise KafkaError(ErrorCode.REQUEST_TIMED_OUT, "The test has lost the reply.")
            if not reply.done():
                reply.set_result(result)
        except KafkaError as error:
            if not reply.done():
                reply.set_exception(error)

    async def close(self) -> None:
        """Wait for the scripts that are still under way."""
        self.share = 0
        await asyncio.gather(*self._tasks, return_exceptions=True)
