"""Sends the `Calls` of all queues of a process. Those that arrive during a request go together with the next one."""

import asyncio
import random
from collections import deque
from typing import TYPE_CHECKING, Any

from pydantic_core import to_json

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.broker.api import Api
from redbroker.client.remote.brokers import is_lost, raise_if_error
from redbroker.features.jobs.apis import CALL_QUEUES
from redbroker.features.jobs.storage.call_format import CALLS_MAX, CONSUMING_CALLS, get_call_format
from redbroker.features.jobs.storage.store import ResultDroppedError

if TYPE_CHECKING:
    from redbroker.base.background import TaskSet
    from redbroker.client.remote.brokers import Brokers
    from redbroker.client.remote.target import Address
    from redbroker.client.remote.topics import RemoteTopics

LOCK_CALLS = (
    "acknowledge",
    "copied",
    "take_permits",
    "take_key_permits",
    "park",
    "parked_keys",
    "line_up",
    "advance_lines",
    "wake",
)
CONNECTION_NAMES = dict.fromkeys(LOCK_CALLS, "job locks") | dict.fromkeys(CONSUMING_CALLS, "job polls")
"""The connection for each call that does not use "job calls". They are separate, because a quota pauses a whole one."""
FULL_REQUEST_BYTES = 1 << 19
WORKER_ERRORS = frozenset({ErrorCode.NOT_LEADER_OR_FOLLOWER, ErrorCode.COORDINATOR_NOT_AVAILABLE})


QueuedCall = tuple[dict[str, Any], asyncio.Future[Any]]
"""The fields of a call in the request, and the future for its result or exception."""


class QueueCalls:
    """Sends the requests for queues to one worker. Any worker serves any queue.

    A process chooses one at random, and another one if that fails or stops.
    """

    def __init__(self, brokers: Brokers, topics: RemoteTopics, tasks: TaskSet, *, has_only_kafka_apis: bool) -> None:
        self.brokers = brokers
        self.topics = topics
        self._tasks = tasks
        self.has_only_kafka_apis = has_only_kafka_apis
        self._worker: Address | None = None
        self._failed_worker: Address | None = None
        self._queued_calls: dict[str, deque[QueuedCall]] = {}  # by connection, while a task sends on it

    async def send_request(self, api: Api, **fields: Any) -> Any:
        """Send a request to the chosen worker, and return its response or raise its error.

        If the worker is lost, this raises a retriable KafkaError, and the next request goes to another.
        """
        live_workers = self.brokers.nodes.values()
        if self._worker not in live_workers:
            candidates = [worker for worker in live_workers if worker != self._failed_worker]
            self._worker = random.choice(candidates or list(live_workers))
        worker = self._worker
        try:
            response = await self.brokers.ask(api, to=worker, **fields)
            return self._check_result(response)
        except KafkaError as error:
            if not is_lost(error):
                raise
            self._avoid(worker)
            raise KafkaError(ErrorCode.NETWORK_EXCEPTION, error.message) from None

    def _avoid(self, worker: Address | None) -> None:
        """Let the next request go to another worker, unless this one was replaced already."""
        if worker is not None and self._worker == worker:
            self._worker = None
            self._failed_worker = worker
        self.topics.changed()

    async def call(self, queue: str, name: str, arguments: dict[str, Any]) -> Any:
        """Let a worker run the method `name` of `Calls` for a queue, and return its result. Raises KafkaError.

        The call is sent with the next request.
        """
        arguments = dict(arguments)  # `data` and `topic` are taken out, because they have fields of their own
        call = {"queue": queue, "call": name, "data": arguments.pop("data", b"")}
        topic = arguments.pop("topic", None)
        if topic is not None:
            call["topic_id"] = topic.id
        call["arguments"] = to_json(arguments, bytes_mode="base64")
        connection_name = CONNECTION_NAMES.get(name, "job calls")
        if connection_name not in self._queued_calls:
            self._queued_calls[connection_name] = deque()
            self._tasks.start(self._send_queued_calls(connection_name))
        future = asyncio.get_running_loop().create_future()
        self._queued_calls[connection_name].append((call, future))
        result = self._check_result(await future)
        if name == "end" and result.error_message:
            raise ResultDroppedError(result.error_message)
        return get_call_format(name).result.validate_json(bytes(result.json))

    def _check_result(self, result: Any) -> Any:
        """Return a response or the result of a call, or raise its error. An unknown topic reloads the topics.

        If the worker stops or cannot reach Redis, the next request goes to another one.
        """
        if isinstance(result, Exception):
            raise result
        if result.error_code == ErrorCode.UNKNOWN_TOPIC_ID:
            self.topics.changed()
        elif result.error_code in WORKER_ERRORS:
            self._avoid(self._worker)
        return raise_if_error(result)

    async def _send_queued_calls(self, connection_name: str) -> None:
        """Send the queued calls of a connection, one request at a time, and resolve their futures until none is left.

        A call that a quota has rejected is queued again. If this task is cancelled, all calls get a network error.
        """
        queued = self._queued_calls[connection_name]
        in_flight = list[QueuedCall]()
        try:
            while queued:
                in_flight = _take_calls_for_request(queued)
                try:
                    calls = [call for call, _ in in_flight]
                    response = await self.send_request(CALL_QUEUES, connection_name=connection_name, calls=calls)
                    results = response.results
                except Exception as error:
                    results = [error] * len(in_flight)
                for (call, future), result in zip(in_flight, results, strict=True):
                    if getattr(result, "error_code", None) == ErrorCode.THROTTLING_QUOTA_EXCEEDED:
                        queued.append((call, future))  # the worker has not run this call, so it is safe to repeat
                    elif not future.done():
                        future.set_result(result)
                await asyncio.sleep(0)  # let the callers run, so that their next calls can join the next request
        finally:
            del self._queued_calls[connection_name]
            for _, future in (*in_flight, *queued):
                if not future.done():
                    future.set_result(KafkaError(ErrorCode.NETWORK_EXCEPTION, "The connection was closed."))


def _take_calls_for_request(queued: deque[QueuedCall]) -> list[QueuedCall]:
    """Remove and return the first calls, until a request is full. Those whose callers were cancelled are dropped."""
    calls = list[QueuedCall]()
    request_bytes = 0
    while queued and len(calls) < CALLS_MAX and request_bytes < FULL_REQUEST_BYTES:
        call, future = queued.popleft()
        if not future.done():
            calls.append((call, future))
            request_bytes += len(call["data"]) + len(call["arguments"])
    return calls
