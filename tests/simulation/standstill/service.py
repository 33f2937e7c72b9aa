"""The app that each process of a run declares. It sets only the options that its mishap needs."""

import asyncio
import json
import time
from typing import Any

from redbroker import RedBroker, Retry
from tests.simulation.failing.service import DEAD_LETTERS, RESULTS, Paid, Refunded
from tests.simulation.limits.history import Call
from tests.simulation.standstill.history import StandstillHistory
from tests.simulation.standstill.program import PAUSE_S, Program

TOPIC = "work"
OWNER = "billing"
"""The group, the queue, or the stream application."""
REFUSED_S = 25.0
"""For so long, an endpoint refuses connections before it begins to hang."""
TIMEOUT_S = 40.0


class Billing:
    """Handles each item as the mishap demands, and writes the history."""

    def __init__(self, url: str, process: str, program: Program, history: StandstillHistory) -> None:
        options = {"application_id": OWNER} if program.kind == "stream" else {}
        # All simulated processes have one host and id, so the sender would pass for a process of the service.
        self.app = RedBroker(url, service_name="web" if process == "main" else "shop", **options)
        self._process = process
        self._program = program
        self._history = history
        if program.has_queue:
            self._declare_queue()
            return
        self._topic = self.app.topic(TOPIC, key=str, value=Paid | Refunded, partitions=program.partitions)
        if program.kind == "stream":
            self._declare_stream()
        else:
            self._subscribe()

    async def send(self, number: int) -> None:
        program = self._program
        if program.kind == "requests":
            await self._queue.send(number, result=True)
        elif program.kind == "jobs":
            await self._function.send(number)
        else:
            await self._topic.send(Paid(number, ""), key=program.jobs[number].key)

    def _choose_job_retry(self) -> Retry:
        match self._program.mishap:
            case "fails for ever" | "jobs time out":
                return Retry(attempts=None)
            case "requests fail" | "skipped":
                return Retry(on=())
            case "planned pause":
                return Retry(attempts=3, backoff_s=PAUSE_S, backoff_max_s=2 * PAUSE_S)
        return Retry(outage_on=(ConnectionError,))

    def _declare_queue(self) -> None:
        program = self._program
        options: dict[str, Any] = {"retry": self._choose_job_retry(), "partitions": program.partitions}
        options["dlq"] = None if program.mishap in ("requests fail", "skipped") else DEAD_LETTERS
        if program.kind == "requests":
            self._queue = self.app.queue(OWNER, value=int, **options)
            self._queue.worker()(self._run_job)
        else:
            timeout_s = TIMEOUT_S if program.mishap in ("jobs time out", "outage hangs") else None
            queue = self.app.queue(OWNER, **options)
            self._function = queue.function(name="bill", timeout_s=timeout_s)(self._run_job)

    def _declare_stream(self) -> None:
        options = {"on_failure": "skip"} if self._program.mishap == "skipped" else {"dlq": DEAD_LETTERS}
        self.app.topic(RESULTS, key=str, value=Paid | Refunded, partitions=1)
        self.app.stream(TOPIC, **options).map_async(self._handle).to(RESULTS)

    def _choose_failure_options(self) -> dict[str, Any]:
        program = self._program
        match program.mishap:
            case "planned pause":  # in a retry topic, it holds up nothing
                return {"retry": Retry(attempts=3, backoff_s=PAUSE_S, backoff_max_s=2 * PAUSE_S, keep_order=False)}
            case "outage hangs":
                return {"retry": Retry(outage_on=(ConnectionError,))}
            case "skipped" if program.kind != "events":
                return {"undecodable": "skip"}
            case "bad deploy" if program.partitions > 1:
                return {"retry": Retry(), "dlq": DEAD_LETTERS}
        return {}

    def _subscribe(self) -> None:
        program = self._program
        options = self._choose_failure_options()
        if program.kind == "parallel_by_key":
            options["parallel_by_key"] = 16
        if program.kind == "exactly_once":
            options["exactly_once"] = True
        if program.kind == "batch":
            self._topic.subscribe(group=OWNER, batch=20, **options)(self._handle_batch)
        elif program.kind == "events":
            self._topic.group(OWNER, **options).on(Paid)(self._handle_event)
        else:
            self._topic.subscribe(group=OWNER, **options)(self._handle_event)

    async def _run_job(self, number: int) -> None:
        await self._call([number])

    async def _handle(self, event: Any) -> Any:
        await self._call([event.number])
        return event

    async def _handle_event(self, event: Any) -> None:
        await self._call([event.number])

    async def _handle_batch(self, events: list[Any]) -> None:
        await self._call([event.number for event in events])

    async def _call(self, numbers: list[int]) -> None:
        calls = [Call(number, "bill", self._process, attempt=0, began_s=time.monotonic()) for number in numbers]
        self._history.calls += calls
        outcome = "raised"
        try:
            if any(self._program.jobs[number].is_affected for number in numbers):
                await self._suffer()
            outcome = "returned"
        finally:
            for call in calls:
                call.outcome = outcome
                call.ended_s = time.monotonic()

    async def _suffer(self) -> None:
        """Hang or raise while the mishap lasts."""
        history = self._history
        mishap = self._program.mishap
        left_s = history.mishap_ended_s - time.monotonic()
        if left_s <= 0 or self._program.ends_processes:
            return
        if mishap == "outage hangs" and time.monotonic() < history.mishap_began_s + REFUSED_S:
            raise ConnectionRefusedError
        if mishap not in ("hangs", "outage hangs", "jobs time out"):
            raise KeyError("currency")
        await asyncio.sleep(left_s)


def encode_unreadable(program: Program, number: int) -> bytes:
    """Return a value that the handler skips."""
    if program.kind == "events":
        return json.dumps({"number": number, "type": "disputed"}).encode()
    return b"<order>"
