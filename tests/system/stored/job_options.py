"""Jobs with tagged values, `expires`, `unique_until`, `skip_if_busy` and a limit per key. Older fixtures lack them."""

import asyncio
import math
from collections import deque
from dataclasses import dataclass
from datetime import date, time, timedelta
from decimal import Decimal
from ipaddress import ip_address, ip_interface, ip_network
from pathlib import Path, PurePosixPath, PureWindowsPath
from typing import Any
from uuid import UUID

import sqlalchemy

from redbroker import Job, RedBroker, outbox_tables
from redbroker.engine import Engine
from redbroker.features.jobs.storage.limits import Limit
from redbroker.features.jobs.storage.parts import JobParts
from tests.system.stored.apps import IN_2100, KEPT, until
from tests.system.stored.cluster import WAIT_S

QUEUE = "prints"
DATABASE = "prints.db"
FINISHED_ID = "prints.id"
"""The file with the id of a finished job."""
STORED_NAMES = (b'"$bytes"', b'"$class"', b"rb-expires", b"rb-sent", b"rb-unique-until", b"shares:prints:parked")
"""Parts of the keys, headers and values that `begin` must leave in Redis."""
RESULTS: dict[str, Any] = {
    "result is equal": True,
    "calls": [
        "argument is equal: True",
        "note: in time, created before it was due: True",
        "page 1",
        "page 2",
        "refresh of outbox frees its key: True",
        "refresh of queue frees its key: True",
    ],
    "ticks hold their key": [True, True],
}
"""What `finish` must return. It has neither the expired notes nor the duplicate from the outbox."""


@dataclass
class Scan:
    content: bytes
    details: Any


SCAN = Scan(
    b"\0\xff",
    {
        "times": (IN_2100, date(2020, 1, 2), time(3, 4), timedelta(microseconds=5)),
        "numbers": [UUID(int=1), Decimal("0.10"), math.inf],
        "paths": [Path("a"), PurePosixPath("b"), PureWindowsPath("c")],
        "addresses": [ip_address("127.0.0.1"), ip_interface("127.0.0.1/8"), ip_network("127.0.0.0/8")],
        "collections": [{1}, frozenset({2}), deque([3]), {4: 5}, {"$date": "no tag"}],
    },
)
"""It needs each tag. Its `repr` is compared, because a set is equal to a frozenset."""


class Service:
    """The app, and what it has done. While it `is_jammed`, no page is finished."""

    def __init__(self, storage: str, folder: Path, *, is_jammed: bool) -> None:
        self.app = RedBroker(storage)
        self.database = sqlalchemy.create_engine(f"sqlite:///{folder}/{DATABASE}", poolclass=sqlalchemy.NullPool)
        self.outbox = self.app.outbox(self.database)
        self.is_jammed = is_jammed
        self.calls: list[str] = []
        self.ticks: list[bool] = []
        self.queue = queue = self.app.queue(QUEUE, keep=KEPT, partitions=1, drain_s=0.1)
        self.copy: Any = queue.function(name="copy", result=KEPT)(self._copy)
        self.note: Any = queue.function(name="note")(self._note)
        self.print: Any = queue.function(name="print", max_running_per_key=1, key="{printer}")(self._print)
        self.refresh: Any = queue.function(name="refresh")(self._refresh)
        self.tick: Any = queue.function(name="tick")(self._tick)

    async def _copy(self, scan: Scan) -> Scan:
        self.calls.append(f"argument is equal: {repr(scan) == repr(SCAN)}")
        return scan

    async def _note(self, text: str, job: Job) -> None:
        self.calls.append(f"note: {text}, created before it was due: {job.created_at < job.due_at}")

    async def _print(self, printer: str, page: int) -> None:
        if self.is_jammed:
            await asyncio.Event().wait()
        self.calls.append(f"page {page}")

    async def _refresh(self, key: str) -> None:
        successor = await self.refresh.options(unique=key, unique_until="start", at=IN_2100).send(key)
        self.calls.append(f"refresh of {key} frees its key: {successor.is_new}")

    async def _tick(self) -> None:
        rival = await self.tick.options(unique="ticks").send()
        self.ticks.append(not rival.is_new)


async def begin(storage: str, engine: Engine, folder: Path) -> None:
    """Leave a result, a page that waits for its key, a schedule, and jobs in the queue and in the outbox."""
    service = Service(storage, folder, is_jammed=True)
    tables = sqlalchemy.MetaData()
    outbox_tables(tables)
    tables.create_all(service.database)

    async def is_parked() -> bool:
        states = await engine.part(JobParts).limits.load_states(
            QUEUE, [engine.topics.all()[QUEUE]], {"print": Limit(per_key_max=1)}
        )
        return any(state.waiting for state in states)

    async with service.app:
        finished = await service.copy.send(SCAN)
        await finished.result(WAIT_S)
        for page in (1, 2):
            await service.print.send("laser", page)
        await engine.topics.refresh()
        await until(is_parked)
    (folder / FINISHED_ID).write_text(finished.id)

    async with service.app.sending():
        await service.copy.send(SCAN)
        await service.note.options(expires="1s").send("expired")
        await service.note.options(delay="1s", expires=KEPT).send("in time")
        await service.note.options(unique="taken", unique_until="start", at=IN_2100).send("too early")
        await service.refresh.options(unique="queue", unique_until="start").send("queue")
        await service.tick.options(unique="ticks", every="1s", skip_if_busy=True, expires="1h").send()
    with service.database.begin() as db:
        service.outbox.add(db, service.note.options(expires="1s"), "expired in the outbox")
        service.outbox.add(db, service.note.options(unique="taken", unique_until="start"), "duplicate")
        service.outbox.add(db, service.refresh.options(unique="outbox", unique_until="start"), "outbox")


async def finish(storage: str, folder: Path) -> dict[str, Any]:
    """Run all jobs, and the schedule twice, because the release may have sent its first job."""
    service = Service(storage, folder, is_jammed=False)

    async def is_done() -> bool:
        return len(service.calls) >= len(RESULTS["calls"]) and len(service.ticks) >= 2

    async with service.app:
        result = await service.app.job((folder / FINISHED_ID).read_text()).result(WAIT_S)
        await until(is_done)
        await service.queue.cancel("ticks")
        await asyncio.sleep(0.3)  # each further call is wrong
    return {
        "result is equal": repr(result) == repr(SCAN),
        "calls": sorted(service.calls),
        "ticks hold their key": service.ticks[:2],
    }
