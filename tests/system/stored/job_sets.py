"""A running job set with a succeeded, a failed and a waiting member."""

from typing import Any

from redbroker import Admin, Job, RedBroker, Retry
from tests.system.stored.apps import KEPT, until
from tests.system.stored.cluster import WAIT_S

QUEUE = "books"
SLOW_QUEUE = "large-books"
STORED_NAMES = (b"{books:0}:sets", b"{books:0}:set_members", b"{books:0}:set_times")
"""Parts of the keys that `begin` must leave in Redis."""
RESULTS = {
    "is_new": False,
    "members": [[1, "succeeded", 2, None], [13, "failed", None, "ValueError: torn"], [3, "succeeded", 6, None]],
    "pages": [3],
}
"""What `finish` must return."""


class Service:
    """The app, and the pages that it has read."""

    def __init__(self, storage: str) -> None:
        self.app = RedBroker(storage)
        self.pages: list[int] = []
        queue = self.app.queue(QUEUE, keep=KEPT, retry=Retry(attempts=1))
        self.read: Any = queue.function(name="read")(self._read)
        self.read_slowly: Any = self.app.queue(SLOW_QUEUE, keep=KEPT).function(name="read")(self._read)
        self.join: Any = queue.function(name="join")(self._join)

    async def _read(self, page: int) -> int:
        self.pages.append(page)
        if page == 13:
            raise ValueError("torn")
        return page * 2

    async def _join(self, job: Job) -> list[Any]:
        members = job.set.members()
        return [[member.arguments["page"], member.state, member.result, member.error] async for member in members]

    async def open_set(self) -> Any:
        """Start the set. If it is not finished, this returns the earlier one."""
        async with self.join.options(unique="scan").open_set() as job_set:
            await job_set.add(self.read, 1)
            await job_set.add(self.read, 13)
            await job_set.add(self.read_slowly, 3)
        return job_set

    async def set_paused(self, value: str) -> None:
        await self.app.connection.engine.topics.configs.change_group(SLOW_QUEUE, {"queue.paused": value})


async def begin(storage: str) -> None:
    """Leave a set whose last member waits in a paused queue."""
    service = Service(storage)

    async def is_waiting() -> bool:
        return bool((await job_set.status()).unfinished == 1)

    async with service.app.sending():
        await service.set_paused("true")
    async with service.app:
        job_set = await service.open_set()
        await until(is_waiting)


async def finish(storage: str) -> dict[str, Any]:
    """Run the last member and the final job. Return nothing if the release had no sets."""
    async with Admin(storage) as admin:
        if QUEUE not in await admin.list_topics():
            return {}
    service = Service(storage)

    async def has_finished() -> bool:
        status = await job_set.final.status()  # the first status of the final job expires within weeks
        return status is not None and status.state == "succeeded"

    async with service.app:
        job_set = await service.open_set()
        await service.set_paused("false")
        await until(has_finished)
        members = await job_set.final.result(WAIT_S)
    return {"is_new": job_set.is_new, "members": members, "pages": service.pages}
