"""A queue with a job that waits for a rate, and one whose status names its delivery.

The starts that count for a rate expire within weeks, so only the fate of the jobs is compared.
"""

import asyncio
from typing import Any

from redbroker import Admin, Job, RedBroker, Retry
from redbroker.engine import Engine
from redbroker.features.jobs.storage.parts import JobParts
from tests.system.stored.apps import KEPT, until
from tests.system.stored.cluster import WAIT_S

QUEUE = "partner"
STORED_NAMES = (b"{g:partner}:limits", b"shares:partner:parked", b"\r\ndigest\r\n", b"\r\nretry\r\n")
"""Parts of the keys and fields that `begin` must leave in Redis."""
RESULTS = {
    "errors": [None, "ConnectionError: the partner is down"],
    "attempts": [1, 2],  # waiting for a rate is no attempt
    "calls": ["book", "report 2"],
}
"""What `finish` must return."""


class Service:
    """The app, and what it has done. While it `is_broken`, bookings fail, and only one report can start."""

    def __init__(self, storage: str, *, is_broken: bool) -> None:
        self.app = RedBroker(storage)
        self.calls: list[str] = []
        queue = self.app.queue(QUEUE, keep=KEPT, max_running=8)

        @queue.function(name="report", rate="1/d" if is_broken else "2/d", result=KEPT)
        async def report(month: int, job: Job) -> int:
            self.calls.append(f"report {month}")
            return job.attempt

        @queue.function(name="book", retry=Retry(attempts=2, backoff_s=5), result=KEPT)
        async def book(job: Job) -> int:
            self.calls.append("book")
            if is_broken:
                raise ConnectionError("the partner is down")
            return job.attempt

        self.report: Any = report
        self.book: Any = book

    async def send_jobs(self) -> list[Any]:
        """Send a report and a booking. If they are not finished, this returns the earlier ones."""
        return [await self.report.options(unique="report").send(2), await self.book.options(unique="book").send()]


async def begin(storage: str, engine: Engine) -> None:
    """Use up the rate. Leave a report that waits for it, and a booking that waits for its second attempt."""
    service = Service(storage, is_broken=True)

    async def are_waiting() -> bool:
        states = await engine.part(JobParts).limits.load_states(QUEUE, [engine.topics.all()[QUEUE]])
        is_parked = any(state.function == "report" and state.waiting for state in states)
        return is_parked and (await booking.status()).state == "retrying"

    async with service.app:
        first_report = await service.report.send(1)
        await first_report.result(WAIT_S)
        _, booking = await service.send_jobs()
        await engine.topics.refresh()
        await until(are_waiting)


async def finish(storage: str) -> dict[str, Any]:
    """Raise the rate, and run both jobs. Return nothing if the release had no limits."""
    async with Admin(storage) as admin:
        if QUEUE not in await admin.list_topics():
            return {}
    service = Service(storage, is_broken=False)
    async with service.app.sending():
        jobs = await service.send_jobs()
        statuses = await asyncio.gather(*(job.status() for job in jobs))
    async with service.app:
        attempts = await asyncio.gather(*(job.result(WAIT_S) for job in jobs))
    errors = [status.error for status in statuses]
    return {"errors": errors, "attempts": attempts, "calls": sorted(service.calls)}
