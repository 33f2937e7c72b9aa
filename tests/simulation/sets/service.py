"""The app that each process of a run declares. Its functions do what was drawn, and write the history."""

import asyncio
import contextlib
import time
from collections.abc import Iterator
from datetime import UTC, datetime
from typing import Any

from redbroker import Job, RedBroker
from redbroker.base.resent_header import is_resent
from tests.simulation.sets.history import SetCall, SetHistory, Span
from tests.simulation.sets.program import QUEUES, DrawnJob, DrawnSet, Program
from tests.system.faults.queue_clients import OnPurpose


class Scanner:
    """An app with default options."""

    def __init__(self, url: str, process: str, program: Program, history: SetHistory) -> None:
        self.app = RedBroker(url)
        self.functions: dict[str, Any] = {}
        self._process = process
        self._program = program
        self._history = history
        options = {"concurrency": program.concurrency} if program.concurrency else {}
        queues = {name: self.app.queue(name, **options) for name in ("pages", "documents")}
        for name, queue in QUEUES.items():
            limit = 1 if name in ("index", "refresh") else None
            declare = queues[queue].function(name=name, max_running_per_key=limit, on_failure=self._note_failure)
            self.functions[name] = declare(self._work)
        self.functions["split"] = queues["documents"].function(name="split")(self._split)
        self.functions["finish"] = queues["documents"].function(name="finish")(self._finish)

    async def send(self, job: DrawnJob) -> None:
        """Send a job without a set."""
        options = {"unique": job.key, "unique_until": "start"} if job.function == "refresh" else {}
        with note_span(self._history.sends[job.number]):
            sent = await self._prepare(job, result=job.has_result, **options).send(job.number)
        if job.has_result:
            self._history.job_ids[job.number] = sent.id

    async def create(self, drawn_set: DrawnSet, mishap: str) -> None:
        """Open a set, add its members, and close it. Raises OnPurpose if that is the `mishap`."""
        seen = self._history.sets[drawn_set.number]
        job_ids = {}
        async with self.functions["finish"].options(unique=drawn_set.unique).open_set(drawn_set.number) as job_set:
            if job_set.is_new:
                seen.ids.append(job_set.id)
            for number in drawn_set.members:
                job_ids[number] = await job_set.add(self._prepare(self._program.jobs[number]), number)
            if mishap == "raises within":
                raise OnPurpose
            seen.closing.began_s = min(seen.closing.began_s, time.monotonic())
        if job_set.is_new:
            seen.closing.ended_s = min(seen.closing.ended_s, time.monotonic())
            self._history.job_ids.update(job_ids)
        else:
            seen.is_duplicate = drawn_set.unique is not None
        if mishap == "raises after":
            raise OnPurpose

    def _prepare(self, job: DrawnJob, **options: Any) -> Any:
        """Return the function of a job with its options, and note its deadline if that is a time."""
        expires: Any = job.expires_s
        if expires and job.expires_at_time:
            wait_s = (job.delay_s or 0) + expires
            self._history.deadlines_s[job.number].append(time.monotonic() + wait_s)
            expires = datetime.fromtimestamp(time.time() + wait_s, UTC)
        return self.functions[job.function].options(key=job.key, delay=job.delay_s, expires=expires, **options)

    async def _work(self, job: Job, number: int) -> float:
        drawn_job = self._program.jobs[number]
        with self._note_call(job, number, drawn_job.failures) as call:
            for child in () if call.is_redriven else drawn_job.children:
                with note_span(self._history.sends[child]):
                    self._history.job_ids[child] = await job.set.add(self._prepare(self._program.jobs[child]), child)
            await asyncio.sleep(drawn_job.duration_s)
        return call.began_s

    async def _split(self, job: Job, number: int) -> None:
        drawn_set = self._program.sets[number]
        with self._note_call(job, number, failures=0):
            await self.create(drawn_set, drawn_set.mishap if job.attempt == 1 else "")

    async def _finish(self, job: Job, number: int) -> None:
        with self._note_call(job, number, self._program.sets[number].final_failures):
            span = Span()
            with note_span(span):
                members = [member async for member in job.set.members()]
            self._history.sets[number].listed.append(span)
            self._history.sets[number].listings.append(members)

    async def _note_failure(self, job: Job, arguments: dict[str, int], error: Exception) -> None:
        await asyncio.sleep(0.05)
        self._history.failure_calls[arguments["number"]] += 1

    @contextlib.contextmanager
    def _note_call(self, job: Job, number: int, failures: int) -> Iterator[SetCall]:
        """Write down the block as a call. Raises OnPurpose after it in the first attempts, but not after a redrive."""
        call = SetCall(number, job.function, self._process, job.attempt, began_s=time.monotonic())
        call.is_redriven = is_resent(job.record.headers)
        self._history.calls.append(call)
        try:
            yield call
            if job.attempt <= failures and not call.is_redriven:
                raise OnPurpose
            call.outcome = "returned"
        except asyncio.CancelledError:
            call.outcome = "cancelled"
            raise
        except Exception as error:
            call.outcome = "raised"
            if not isinstance(error, OnPurpose):
                self._history.errors.append(f"{call}: {error!r}")
            raise
        finally:
            call.ended_s = time.monotonic()


@contextlib.contextmanager
def note_span(span: Span) -> Iterator[None]:
    """Write down when the block first begins, and when it first ends without an exception."""
    span.began_s = min(span.began_s, time.monotonic())
    yield
    span.ended_s = min(span.ended_s, time.monotonic())
