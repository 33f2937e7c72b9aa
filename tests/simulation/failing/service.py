"""The app that each process of a run declares. It sets only the options that its kind names."""

import asyncio
import contextlib
import time
from dataclasses import dataclass
from typing import Any, Literal

from redbroker import BatchContext, Context, Job, RedBroker, Retry
from tests.simulation.failing.history import FailingHistory, ItemCall
from tests.simulation.failing.program import RETRY_OPTIONS, Program

RESULTS = "results"
INVOICES = "invoices"
DEAD_LETTERS = "work.dlq"
OWN_DEAD_LETTERS = "webhooks.dlq"
"""The topic that the group has without `dlq=`."""


@dataclass
class Paid:
    number: int
    text: str
    type: Literal["paid"] = "paid"


@dataclass
class Refunded:
    number: int
    text: str
    type: Literal["refunded"] = "refunded"


class Webhooks:
    """Calls the endpoint of a customer for each item, and writes the history."""

    def __init__(self, url: str, process: str, program: Program, history: FailingHistory) -> None:
        self.app = RedBroker(url)
        self._process = process
        self._program = program
        self._history = history
        self._error_class = ConnectionError if program.is_listed else LookupError
        options = choose_failure_options(program)
        if program.has("jobs"):
            queue = self.app.queue("work", partitions=program.partitions, **options)
            self._function = queue.function(name="deliver")(self._run_job)
        else:
            self._topic = self.app.topic("work", key=str, value=Paid | Refunded, partitions=program.partitions)
            self._invoices = self.app.topic(INVOICES, key=str, value=Paid, partitions=1)
            self._subscribe(options)

    async def send(self, number: int) -> None:
        item = self._program.jobs[number]
        if self._program.has("jobs"):
            await self._function.options(key=item.key).send(number)
        else:
            event_class = Paid if number % 2 else Refunded
            text = "x" * self._program.padding if item.is_affected else ""
            await self._topic.send(event_class(number, text), key=item.key)
        self._history.sent_s[number] = time.monotonic()

    def _subscribe(self, options: dict[str, Any]) -> None:
        program = self._program
        if program.has("parallel_by_key"):
            options["parallel_by_key"] = 16
        if program.has("exactly_once"):
            options["exactly_once"] = True
        if program.has_results:
            options["to"] = self.app.topic(RESULTS, key=str, value=Paid | Refunded, partitions=1)
        if program.has("batch"):
            self._topic.subscribe(group="webhooks", batch=20, **options)(self._handle_batch)
        elif program.has("events"):
            group = self._topic.group("webhooks", **options)
            group.on(Paid)(self._handle)
            group.on(Refunded)(self._handle_refund)
        else:
            self._topic.subscribe(group="webhooks", **options)(self._handle)

    async def _run_job(self, job: Job, number: int) -> None:
        if await self._call({number: job.attempt}):
            raise self._error_class

    async def _handle(self, event: Any, ctx: Context) -> Any:
        await self._send_invoices(event.number)
        if await self._call({event.number: ctx.attempt}):
            raise self._error_class
        return event if self._program.has_results else None

    async def _handle_refund(self, event: Refunded, ctx: Context) -> None:
        await self._handle(event, ctx)

    async def _handle_batch(self, events: list[Any], ctx: BatchContext) -> Any:
        records = {event.number: record for event, record in zip(events, ctx.records, strict=True)}
        for number, record in records.items():
            with contextlib.nullcontext() if self._program.raises_whole else record:
                await self._send_invoices(number)
        failed_numbers = await self._call({number: record.attempt for number, record in records.items()})
        if failed_numbers and self._program.raises_whole:
            raise self._error_class
        for number in failed_numbers:
            records[number].fail(self._error_class())
        return events if self._program.has_results else None

    async def _send_invoices(self, number: int) -> None:
        for _ in range(self._program.count_invoices(number)):
            await self._invoices.send(Paid(number, ""), key=self._program.jobs[number].key)

    async def _call(self, attempts_by_number: dict[int, int]) -> list[int]:
        """Make one request for these items, and return the numbers of those that have failed."""
        history = self._history
        now_s = time.monotonic()
        is_failing = history.failure_began_s <= now_s < history.failure_ended_s
        request = len(history.calls)
        affected_numbers = [number for number in attempts_by_number if self._program.jobs[number].is_affected]
        failed_numbers = affected_numbers if is_failing else []
        if history.has_outage or (failed_numbers and self._program.raises_whole):
            failed_numbers = list(attempts_by_number)
        held_keys = set()
        for number, attempt in attempts_by_number.items():
            key = self._program.jobs[number].key
            is_held_back = key in held_keys
            has_failed = is_held_back or number in failed_numbers
            history.calls.append(ItemCall(number, self._process, attempt, request, now_s, has_failed, is_held_back))
            if has_failed and self._program.keeps_order and (key is not None or self._program.has_one_key):
                held_keys.add(key)
        if self._program.call_s:
            await asyncio.sleep(self._program.call_s)
        return failed_numbers


def choose_failure_options(program: Program) -> dict[str, Any]:
    """Return `retry` and `dlq`, each only if the kind of the program asks for it."""
    options: dict[str, Any] = {}
    retry_arguments = {}
    for option, arguments in RETRY_OPTIONS.items():
        if program.has(option):
            retry_arguments |= arguments
    if retry_arguments:
        options["retry"] = Retry(**retry_arguments)
    if program.has("dlq"):
        options["dlq"] = DEAD_LETTERS
    return options
