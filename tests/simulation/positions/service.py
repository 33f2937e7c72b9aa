"""The app that each process of a run declares. It sets only the options that its kind names."""

import asyncio
import time
from typing import Any

from redbroker import RedBroker, Retry
from tests.simulation.failing.service import DEAD_LETTERS, RESULTS, Paid, Refunded
from tests.simulation.positions.history import ItemEvent, PositionHistory, Request, Sent
from tests.simulation.positions.program import Program

TOPIC = "work"
GROUP = "warehouse"
BATCH = 100
CALL_S = 0.001
SLOW_CALL_S = 8.0


class Warehouse:
    """Inserts a row for each item, and writes the history. One row that is refused fails the whole call."""

    def __init__(self, url: str, process: str, program: Program, history: PositionHistory, partitions: int) -> None:
        self.app = RedBroker(url)
        self._process = process
        self._program = program
        self._history = history
        self._topic = self.app.topic(TOPIC, key=str, value=Paid | Refunded, partitions=partitions)
        self._subscribe()

    async def send(self, number: int) -> None:
        began_s = time.monotonic()
        event_class = Paid if number % 2 else Refunded
        sent = await self._topic.send(event_class(number, ""), key=self._program.jobs[number].key)
        self._history.sent[number] = Sent(sent.partition, sent.offset, began_s, time.monotonic())

    def _subscribe(self) -> None:
        program = self._program
        options: dict[str, Any] = {}
        if program.has_retry_topics:
            options = {"retry": Retry(keep_order=False), "dlq": DEAD_LETTERS}
        elif program.is_listed:
            options = {"retry": Retry(outage_on=(ConnectionError,))}
        if program.is_latest:
            options["auto_offset_reset"] = "latest"
        if program.has("parallel_by_key"):
            options["parallel_by_key"] = 16
        if program.has("exactly_once"):
            options["exactly_once"] = True
        if program.has_results:
            options["to"] = self.app.topic(RESULTS, key=str, value=Paid | Refunded, partitions=1)
        if program.has("batch"):
            self._topic.subscribe(group=GROUP, batch=BATCH, batch_wait="1s", **options)(self._handle_batch)
        elif program.has("events"):
            group = self._topic.group(GROUP, **options)
            group.on(Paid)(self._handle)
            group.on(Refunded)(self._handle_refund)
        else:
            self._topic.subscribe(group=GROUP, **options)(self._handle)

    async def _handle(self, event: Any) -> Any:
        await self._insert([event.number])
        return event if self._program.has_results else None

    async def _handle_refund(self, event: Refunded) -> None:
        await self._handle(event)

    async def _handle_batch(self, events: list[Any]) -> Any:
        await self._insert([event.number for event in events])
        return events if self._program.has_results else None

    async def _insert(self, numbers: list[int]) -> None:
        history = self._history
        request = Request(numbers, self._process, time.monotonic())
        history.calls.append(request)
        is_slow = any(self._program.jobs[number].flaw == "slow" for number in numbers)
        duration_s = SLOW_CALL_S if is_slow else CALL_S
        is_refused = self._has_flaw(numbers, "fails")
        if not is_refused or self._program.has_retry_topics:  # a waiting record fails again and again
            history.active_s = max(history.active_s, request.began_s + duration_s)
        await asyncio.sleep(duration_s)
        while self._has_flaw(numbers, "hangs"):  # noqa: ASYNC110
            await asyncio.sleep(1)
        request.ended_s = time.monotonic()
        request.outcome = "raised" if is_refused else "returned"
        history.events += [ItemEvent(request.outcome, number, request.ended_s) for number in numbers]
        if is_refused:
            raise ConnectionError if self._program.is_listed else LookupError

    def _has_flaw(self, numbers: list[int], flaw: str) -> bool:
        items = [self._program.jobs[number] for number in numbers]
        return any(item.flaw == flaw and item.fix > self._history.fix_count for item in items)
