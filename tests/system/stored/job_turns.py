"""Jobs that wait for their turn, and jobs with time limits from their send."""

import asyncio
from typing import Any

from redbroker import RedBroker, Retry
from tests.system.stored.apps import KEPT, until
from tests.system.stored.repairs import has_topic

QUEUE = "studio"
STORED_NAMES = (
    b"shares:studio:parked",
    b" before ",
    b" key of ",
    b"\r\nfollowed\r\n",
    b"\r\n@!",
    b"\r\n@>",
    b"after=",
    b"rb-after-set",
    b"rb-time-limits",
    b"timeout_s=inf",
)
"""Parts of the keys, fields and headers that `begin` must leave in Redis."""
RESULTS: dict[str, Any] = {
    "set is new": False,
    "frames": [1, 2, 3, 4],
    "syncs": ["first starts", "first ends", "follower starts", "follower ends"],
    "publications": ["first starts", "first ends", "held starts", "held ends"],
    "archives": ["next", "first"],
    "time limits": ["lifted: finished", "lowered: cancelled"],
}
"""What `finish` must return."""


class Service:
    """The app, and what it has done. While it `is_jammed`, no job ends."""

    def __init__(self, storage: str, *, is_jammed: bool) -> None:
        self.app = RedBroker(storage)
        self.is_jammed = is_jammed
        self.jammed_count = 0
        self.calls: dict[str, list[Any]] = {name: [] for name in RESULTS if name != "set is new"}
        queue = self.app.queue(QUEUE, keep=KEPT, partitions=1, drain_s=0.1, retry=Retry(attempts=1))
        self.render: Any = queue.function(name="render", max_running_per_key=1, key="{film}")(self._render)
        self.sync: Any = queue.function(name="sync")(self._sync)
        self.publish: Any = queue.function(name="publish")(self._publish)
        self.archive: Any = queue.function(name="archive")(self._archive)
        self.encode: Any = queue.function(name="encode", timeout_s=0.2)(self._encode)
        self.upload: Any = queue.function(name="upload")(self._upload)

    async def _work(self, duration_s: float) -> None:
        if self.is_jammed:
            self.jammed_count += 1
            await asyncio.Event().wait()
        await asyncio.sleep(duration_s)

    async def _render(self, film: str, frame: int) -> None:
        await self._work(0)
        self.calls["frames"].append(frame)

    async def _sync(self, name: str) -> None:
        self.calls["syncs"].append(f"{name} starts")
        await self._work(0.5)
        self.calls["syncs"].append(f"{name} ends")

    async def _publish(self, name: str) -> None:
        self.calls["publications"].append(f"{name} starts")
        await self._work(0.5)
        self.calls["publications"].append(f"{name} ends")

    async def _archive(self, name: str) -> None:
        """The first final job waits for that of the next set, which only its header allows."""

        async def has_next_ended() -> bool:
            return "next" in self.calls["archives"]

        await self._work(0)
        if name == "first":
            await open_set(self.archive, "archive", "next")
            await until(has_next_ended)
        self.calls["archives"].append(name)

    async def _encode(self) -> None:
        await asyncio.sleep(0.5)
        self.calls["time limits"].append("lifted: finished")

    async def _upload(self) -> None:
        try:
            await asyncio.Event().wait()
        finally:
            self.calls["time limits"].append("lowered: cancelled")

    async def send_sync(self, name: str) -> bool:
        """Return whether the job is new. A follower has its minute from the end of the first job, also years later."""
        expires = KEPT if name == "first" else "1m"
        sent = await self.sync.options(unique="sync", unique_until="start", expires=expires).send(name)
        return bool(sent.is_new)


async def open_set(final: Any, key: str, name: str) -> bool:
    """Open a set without members. Return whether it is new."""
    async with final.options(unique=key).open_set(name) as job_set:
        return bool(job_set.is_new)


async def begin(storage: str) -> None:
    """Stop while a frame, a sync and two final jobs run. Other frames, a sync and a set wait for their ends."""
    service = Service(storage, is_jammed=True)

    async def are_running() -> bool:
        return service.jammed_count >= 4

    async with service.app:
        for frame in RESULTS["frames"]:
            await service.render.send("film", frame)
        await service.send_sync("first")
        await open_set(service.publish, "publish", "first")
        await open_set(service.archive, "archive", "first")
        await until(are_running)
        assert await open_set(service.publish, "publish", "held")
        assert await service.send_sync("follower")
        await asyncio.sleep(0.3)  # until the follower is postponed
    async with service.app.sending():
        await service.encode.options(timeout_s=None).send()
        await service.upload.options(timeout_s=0.5).send()


async def finish(storage: str) -> dict[str, Any]:
    """Try to take the key of the held set, and run all jobs. Return nothing if the release had none of them."""
    if not await has_topic(storage, QUEUE):
        return {}
    service = Service(storage, is_jammed=False)

    async def is_done() -> bool:
        return all(len(calls) >= len(RESULTS[name]) for name, calls in service.calls.items())

    async with service.app.sending():
        is_new = await open_set(service.publish, "publish", "duplicate")
    async with service.app:
        await until(is_done)
        await asyncio.sleep(0.3)  # each further call is wrong
    service.calls["time limits"].sort()
    return {"set is new": is_new, **service.calls}
