"""Sends the `Calls` of all queues of a process. Those that arrive during a request go together with the next one."""

from __future__ import annotations

import asyncio
import random
from collections import deque
from typing import TYPE_CHECKING, Any

from pydantic_core import to_json

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.jobs.call_format import CALLS_MAX, CONSUMING, format_of
from redbroker.remote.brokers import checked, is_lost

if TYPE_CHECKING:
    from redbroker.base.background import Tasks
    from redbroker.remote.brokers import Brokers
    from redbroker.remote.target import Address
    from redbroker.remote.topics import RemoteTopics

LANES = {"acknowledge": "job locks", "copied": "job locks"} | dict.fromkeys(CONSUMING, "job polls")
"""A quota pauses a whole connection."""
FULL_BYTES = 1 << 19


class QueueCalls:
    """Any worker serves any queue. A process chooses one at random, and another one if that fails or stops."""

    def __init__(self, brokers: Brokers, topics: RemoteTopics, tasks: Tasks) -> None:
        self.brokers = brokers
        self.topics = topics
        self._tasks = tasks
        self.is_plain = not brokers.has("call_queues")
        self._worker: Address | None = None
        self._failed: Address | None = None
        self._waiting: dict[str, deque[tuple[dict[str, Any], asyncio.Future[Any]]]] = {}  # by lane, while it sends

    async def ask(self, api: str, **fields: Any) -> Any:
        """Return the response of the worker, or raise its error."""
        if self._worker not in (live := self.brokers.nodes.values()):
            self._worker = random.choice([each for each in live if each != self._failed] or [*live])
        worker = self._worker
        try:
            return self._checked(await self.brokers.ask(api, to=worker, **fields))
        except KafkaError as error:
            if not (is_lost(error) or error.code is ErrorCode.UNSUPPORTED_VERSION):  # as during an update
                raise
            if self._worker == worker:
                self._worker = None
                self._failed = worker
            self.topics.changed()
            raise KafkaError(ErrorCode.NETWORK_EXCEPTION, error.message) from None

    async def call(self, queue: str, name: str, arguments: dict[str, Any]) -> Any:
        """Return the result of a call."""
        call = {"queue": queue, "call": name, "data": arguments.pop("data", b"")}
        if (topic := arguments.pop("topic", None)) is not None:
            call["topic_id"] = topic.id
        call["arguments"] = to_json(arguments, bytes_mode="base64")
        lane = LANES.get(name, "job calls")
        if lane not in self._waiting:
            self._waiting[lane] = deque()
            self._tasks.start(self._send(lane))
        future = asyncio.get_running_loop().create_future()
        self._waiting[lane].append((call, future))
        return format_of(name).result.validate_json(bytes(self._checked(await future).json))

    def _checked(self, result: Any) -> Any:
        if isinstance(result, Exception):
            raise result
        if result.error_code == ErrorCode.UNKNOWN_TOPIC_ID:
            self.topics.changed()
        return checked(result)

    async def _send(self, lane: str) -> None:
        waiting = self._waiting[lane]
        sent = list[tuple[dict[str, Any], asyncio.Future[Any]]]()
        try:
            while waiting:
                sent = []
                nbytes = 0
                while waiting and len(sent) < CALLS_MAX and nbytes < FULL_BYTES:
                    call, future = waiting.popleft()
                    if not future.done():
                        sent.append((call, future))
                        nbytes += len(call["data"]) + len(call["arguments"])
                try:
                    results = (await self.ask("call_queues", lane=lane, calls=[call for call, _ in sent])).results
                except Exception as error:
                    results = [error] * len(sent)
                for (call, future), result in zip(sent, results, strict=True):
                    if getattr(result, "error_code", 0) == ErrorCode.THROTTLING_QUOTA_EXCEEDED:
                        waiting.append((call, future))  # it has not begun
                    elif not future.done():
                        future.set_result(result)
                await asyncio.sleep(0)  # their callers often have a next call
        finally:
            for _, future in (*sent, *self._waiting.pop(lane)):
                if not future.done():
                    future.set_result(KafkaError(ErrorCode.NETWORK_EXCEPTION, "The connection was closed."))
