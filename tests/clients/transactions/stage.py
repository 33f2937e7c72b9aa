"""What all scenes use: a server with a new topic, and producers in every state.

In the cells, `epoch +0` is the epoch that the producer has. In the answers, epochs are relative to it, too.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import time
import uuid
from collections.abc import Awaitable, Callable, Iterable
from typing import Any

from tests.clients.transactions.producer import CONCURRENT, Producer, create_topic, error_name, until
from tests.support.wire_client import WireClient

Answers = dict[str, str]
Cells = dict[str, Awaitable[str]]
Scene = Callable[[WireClient, asyncio.Semaphore], Awaitable[Answers]]

SCENES: dict[str, Scene] = {}
"""All scenes by name."""

STATES = ("Empty", "Ongoing", "committed", "aborted", "timed out", "fenced")
EPOCHS = {f"epoch {change:+}": {"epoch": change} for change in (-1, 0, 1, 2)}
OTHER_ID = 1_000_000
"""Added to a producer id, it is the id of another producer."""
IDS: dict[str, dict[str, Any]] = {
    "other producer id": {"id": OTHER_ID},
    "unknown transactional id": {"name": "unknown"},
    "empty transactional id": {"name": ""},
}
PARTITIONS = 4
SHORT_MS = 2_000
"""The time-out of transactions that shall end by it."""


class TooLate(AssertionError):
    """A write failed after so long that a short transaction may have timed out before it, as on a busy machine."""


class Stage:
    """A server with one new topic. Names are unique, so scenes can run at a server again and again."""

    def __init__(self, client: WireClient) -> None:
        self.client = client
        self.ask = client.ask
        self.run = uuid.uuid4().hex[:8]
        self.topic = f"topic-{self.run}"
        self.topic_id: Any = None
        self._numbers = itertools.count(1)

    async def new_topic(self, name: str = "") -> str:
        """Create a topic, and return its name."""
        name = name or self.name("topic")
        topic_id = await create_topic(self.client, name, PARTITIONS)
        self.topic_id = self.topic_id or topic_id
        return name

    def name(self, kind: str) -> str:
        """Return a new name."""
        return f"{kind}-{self.run}-{next(self._numbers)}"

    def producer(self, protocol: int = 1, topic: str = "") -> Producer:
        """Return a producer with a new transactional id."""
        return Producer(self.client, self.name("x"), topic or self.topic, protocol)

    async def in_state(self, state: str, protocol: int = 1, topic: str = "") -> Producer:
        """Return a producer whose transactional id is in this state. Transactions contain one record."""
        if state == "timed out":
            for _ in range(2):
                with contextlib.suppress(TooLate):
                    return await self._in_state(state, protocol, topic)
        return await self._in_state(state, protocol, topic)

    async def _in_state(self, state: str, protocol: int, topic: str) -> Producer:
        producer = self.producer(protocol, topic)
        for _ in range(3):  # so that lower epochs exist
            await producer.init(timeout_ms=SHORT_MS if state == "timed out" else 60_000)
        if state == "resumed":
            await producer.init(resume=True)
        if state == "timed out" and protocol == 1:
            await producer.add()  # under load, the time might not suffice for a second request
        elif state not in ("Empty", "resumed"):
            began_s = time.monotonic()
            try:
                await producer.write()
            except AssertionError as error:
                if time.monotonic() - began_s > SHORT_MS / 1000:
                    raise TooLate(*error.args) from error
                raise
        if state in ("committed", "aborted"):
            await producer.end(state == "committed")
        elif state == "timed out":
            await producer.reaches("CompleteAbort")
        elif state == "fenced":
            await Producer(self.client, producer.name, producer.topic).init()
        return producer


def scene(name: str) -> Callable[[Callable[[Stage], Cells]], Scene]:
    """Register a scene. Its function returns the cells, which run at the same time."""

    def register(cells: Callable[[Stage], Cells]) -> Scene:
        async def play(client: WireClient, limit: asyncio.Semaphore) -> Answers:
            stage = Stage(client)
            await stage.new_topic(stage.topic)
            todo = cells(stage)
            answers = [outcome(cell, name, limit) for name, cell in todo.items()]
            return dict(zip(todo, await asyncio.gather(*answers), strict=True))

        SCENES[name] = play
        return play

    return register


async def outcome(cell: Awaitable[str], name: str, limit: asyncio.Semaphore) -> str:
    """Return the answer of a cell, or why there is none, so that the other cells still run."""
    try:
        async with contextlib.nullcontext() if "timed out" in name else limit:
            return await cell
    except (AssertionError, ConnectionError, TimeoutError) as error:
        return f"no answer: {str(error) or type(error).__name__}"


def identified(producer: Producer, change: dict[str, Any]) -> dict[str, Any]:
    """Return the fields that name the producer, with a change from `EPOCHS` or `IDS`."""
    return {
        "transactional_id": change.get("name", producer.name),
        "producer_id": producer.id + change.get("id", 0),
        "producer_epoch": producer.epoch + change.get("epoch", 0),
    }


def answer(producer: Producer, response: Any) -> str:
    """Return the error of a response, with its producer id and epoch in relation to those of the producer."""
    return error_name(response.error_code) + identity(producer, response)


def identity(producer: Producer, response: Any) -> str:
    """Return the producer id and epoch in relation to those of the producer, or nothing if there is none."""
    if response.producer_id == -1:
        return "" if response.producer_epoch in (-1, 0) else f", no id, epoch {response.producer_epoch}"
    if response.producer_id != producer.id:
        return f", new id, epoch {response.producer_epoch}"
    return f", epoch {response.producer_epoch - producer.epoch:+}"


async def after(producer: Producer) -> str:
    """Return the state of the transactional id, when nothing is under way any more."""
    state = await producer.settled()
    if state.error_code:
        return f"; then {error_name(state.error_code)}"
    return f"; then {state.transaction_state}{identity(producer, state)}"


async def final(ask: Callable[[], Awaitable[Any]], codes: Callable[[Any], Iterable[int]]) -> tuple[str, Any]:
    """Repeat a request while its errors contain CONCURRENT_TRANSACTIONS. Return a note of that, and the response."""
    response = await ask()
    if CONCURRENT not in codes(response):
        return "", response

    async def again() -> Any:
        response = await ask()
        return CONCURRENT not in codes(response) and response

    return "CONCURRENT_TRANSACTIONS, then ", await until(again)


def top(response: Any) -> Iterable[int]:
    """Return the only error of a response."""
    return (response.error_code,)
