"""Reaches one job set from an app."""

import math
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Concatenate

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.features.jobs.app.stores import get_queue_store, get_store_timeout_s
from redbroker.features.jobs.storage.repeated import call_with_retries

if TYPE_CHECKING:
    from redbroker.app.sending.sender import Sender
    from redbroker.engine.metadata.topic import Topic
    from redbroker.features.jobs.rules.set_ids import SetId


class SetGoneError(KafkaError):
    """The topic of a set does not exist, and so neither does the set."""

    def __init__(self, id: str) -> None:
        message = f"The job set {id} is gone: its topic was deleted, or Redis has lost its data."
        super().__init__(ErrorCode.INVALID_RECORD_STATE, message)


class SetStore:
    """Makes the calls of `Calls` for one set. Create it for each use, in the event loop of the running app.

    Calls are repeated after retriable errors: for `timeout_s`, or by default for as long as those of `send`.
    """

    def __init__(self, sender: Sender, set_id: SetId, timeout_s: float | None = None) -> None:
        self.sender = sender
        self.set_id = set_id
        self.calls = get_queue_store(sender, set_id.queue)
        self._timeout_s = timeout_s or get_store_timeout_s(sender)
        self._refusal_limit_s = math.inf if timeout_s else sender.refusal_limit_s

    async def run[**P, R](
        self, call: Callable[Concatenate[Topic, str, P], Awaitable[R]], /, *args: P.args, **kwargs: P.kwargs
    ) -> R:
        """Await a method of `calls` with the topic and the id of the set before `args`. Raises KafkaError."""

        async def run_once() -> R:
            topic = await self.sender.engine.topics.find(self.set_id.topic)
            if topic is None:
                raise SetGoneError(str(self.set_id))
            return await call(topic, self.set_id.id, *args, **kwargs)

        return await self.retry(run_once)

    async def retry[R](self, call: Callable[[], Awaitable[R]]) -> R:
        """Await any idempotent call, and repeat it as those of this set. Raises KafkaError."""
        return await call_with_retries(call, self._timeout_s, setting="", refusal_limit_s=self._refusal_limit_s)
