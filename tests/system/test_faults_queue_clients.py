"""The member with the SDK records until when it has locked a job, for the checker of the fault runs."""

import asyncio
import time
from pathlib import Path

import pytest

from redbroker import Job, RedBroker
from tests.support.remote_engines import redirect
from tests.support.virtual_redis import VirtualRedis
from tests.support.waiting import until
from tests.system.faults.history import History
from tests.system.faults.place import JOBS, LOCK_S, REMOTE, Place
from tests.system.faults.queue_clients import record_fetches

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]


@pytest.mark.parametrize("name", ["member", f"{REMOTE}member"])
async def test_the_lock_of_a_job_that_has_waited_counts_from_its_fetch(
    valkey: VirtualRedis, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, name: str
) -> None:
    history = History(tmp_path / "history", name)
    place = Place(name, history, bootstrap="", storage=valkey.url, topic=JOBS, partitions=1, rate=1)
    history.close()
    if not place.direct:
        redirect(monkeypatch, valkey, None)
    sender = RedBroker(valkey.url)
    sent_jobs = sender.queue(JOBS, partitions=1)
    async with sender:
        await sent_jobs.send(b"tea")
    await asyncio.sleep(3 * LOCK_S)
    app = RedBroker(valkey.url)
    remaining_times_s = []

    @app.queue(JOBS, lock=LOCK_S, partitions=1).worker
    async def handle(value: bytes, job: Job) -> None:
        remaining_times_s.append(lock_ends[0, job.record.offset, job.attempt] - time.monotonic())

    lock_ends = record_fetches(place)
    async with app:
        await until(lambda: remaining_times_s)
    assert remaining_times_s == [pytest.approx(LOCK_S, abs=0.5)]
