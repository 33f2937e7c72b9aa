"""What all scenes use: a server with a new topic, and producers in every state.

In the cells, `epoch +0` is the epoch that the producer has. In the answers, epochs are relative to it, too.
"""

import asyncio
import contextlib
import inspect
import itertools
import math
import time
import uuid
from collections.abc import Awaitable, Callable, Iterable
from typing import Any

from tests.kafka_clients.transactions.producer import CONCURRENT, Producer, create_topic, error_name, until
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
ATTEMPTS = 5
"""How often a cell is played if it is too slow for this time-out."""


class Stage:
    """A server with one new topic. Names are unique, so scenes can run at a server again and again."""

    def __init__(self, client: WireClient) -> None:
        self.client = client
        self.ask = client.ask
        self.run = uuid.uuid4().hex[:8]
        self.topic = f"topic-{self.run}"
        self.topic_id: Any = None
        self._numbers = itertools.count(1)
        self._deadlines_s: dict[object, float] = {}  # by the task of a cell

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
        producer = self.producer(protocol, topic)
        for _ in range(3):  # so that lower epochs exist
            await producer.init(timeout_ms=SHORT_MS if state == "timed out" else 60_000)
        if state == "resumed":
            await producer.init(resume=True)
        if state == "timed out":
            self._set_deadline()
        if state == "timed out" and protocol == 1:
            await producer.add()  # under load, the time might not suffice for a second request
        elif state not in ("Empty", "resumed"):
            await producer.write()
        if state in ("committed", "aborted"):
            await producer.end(state == "committed")
        elif state == "timed out":
            await producer.reaches("CompleteAbort")
            self._set_deadline()  # the next transaction has the same time-out
        elif state == "fenced":
            await Producer(self.client, producer.name, producer.topic).init()
        return producer

    def _set_deadline(self) -> None:
        """Note the earliest time at which a short transaction that the current cell begins can time out."""
        self._deadlines_s[asyncio.current_task()] = time.monotonic() + SHORT_MS / 1000

    def pop_is_late(self) -> bool:
        """Forget the deadline of the current cell, and return True if it has passed."""
        return self._deadlines_s.pop(asyncio.current_task(), math.inf) < time.monotonic()


def scene(name: str) -> Callable[[Callable[[Stage], Cells]], Scene]:
    """Register a scene. Its function returns the cells, which run at the same time."""

    def register(cells: Callable[[Stage], Cells]) -> Scene:
        async def play(client: WireClient, limit: asyncio.Semaphore) -> Answers:
            stage = Stage(client)
            await stage.new_topic(stage.topic)

            async def play_cell(name: str, cell: Awaitable[str]) -> str:
                """Repeat the cell if a transaction may have timed out too early for it, as on a busy machine."""
                for _ in range(ATTEMPTS - 1):
                    cell_answer = await outcome(cell, name, limit)
                    if not stage.pop_is_late():
                        return cell_answer
                    cell = pick_cell(cells(stage), name)
                return await outcome(cell, name, limit)

            todo = cells(stage)
            answers = [play_cell(name, cell) for name, cell in todo.items()]
            return dict(zip(todo, await asyncio.gather(*answers), strict=True))

        SCENES[name] = play
        return play

    return register


def pick_cell(cells: Cells, name: str) -> Awaitable[str]:
    """Return one of the cells, and close the others, which have not begun."""
    picked_cell = cells.pop(name)
    for cell in cells.values():
        assert inspect.iscoroutine(cell)
        cell.close()
    return picked_cell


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
