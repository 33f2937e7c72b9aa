"""`redbroker queue`: jobs in each state, workers, schedules and dead letters of a real queue."""

import asyncio
import contextlib
import threading
import time
from collections.abc import Iterator
from typing import Any

import pytest

from redbroker import RedBroker, Retry
from tests.support.command import as_json, command
from tests.support.notes import noted
from tests.support.servers import Server, wait_until

pytestmark = pytest.mark.slow

WAIT_S = 20


@contextlib.contextmanager
def running(app: RedBroker, *jobs: str, **later: Any) -> Iterator[None]:
    """Run an app in a thread, because commands need the main thread. It sends jobs to its queue first."""
    loop = asyncio.new_event_loop()
    stop = asyncio.Event()
    started = threading.Event()

    async def whole() -> None:
        async with app:
            for job in jobs:
                await app.queues["mails"].send(job)
            if later:
                await app.queues["mails"].send(**{"value": "later"} | later)
            started.set()
            await stop.wait()

    thread = threading.Thread(target=loop.run_until_complete, args=(whole(),))
    thread.start()
    try:
        assert started.wait(WAIT_S)
        yield
    finally:
        loop.call_soon_threadsafe(stop.set)
        thread.join(WAIT_S)
        loop.close()


def mailer(storage: Server, *, works: bool = True, retry: Retry = Retry(attempts=2, backoff_s=300)) -> RedBroker:  # noqa: B008
    """An app with the queue `mails`. Three jobs can run at once. They fail, hang or succeed as their value says."""
    app = RedBroker(storage.unix_url, client_id="mailer")
    mails = app.queue("mails", value=str, partitions=1, retry=retry)
    mails.every("0 3 * * *", "newsletter", unique="newsletter", tz="Europe/Berlin")

    async def handle(mail: str) -> None:
        if mail == "hang":
            await asyncio.Event().wait()
        if mail == "fail":
            raise ValueError("no such address")

    if works:
        mails.worker(concurrency=3, drain_s=0)(handle)
    return app


def row() -> dict[str, Any]:
    """The only queue."""
    [found] = as_json("queue", "list")
    return dict(found)


def states() -> tuple[int, ...]:
    """The number of jobs that wait, are delayed, run, are retried, and have become dead letters."""
    found = row()
    return tuple(found[name] for name in ("waiting", "delayed", "running", "retrying", "dead_letters"))


def test_a_queue_is_shown_with_its_jobs(storage: Server) -> None:
    assert command("queue", "list").out.startswith("no queues yet: an app creates them at its start\nstorage: ")
    with running(mailer(storage), "fail", "ok", delay="1h"):
        wait_until(lambda: states() == (0, 1, 0, 1, 0))
    with running(mailer(storage), *["hang"] * 5):  # a process that has finished no job locks only those that it starts
        wait_until(lambda: states() == (2, 1, 3, 1, 0))
        assert row()["workers"] == 1
        seen = as_json("queue", "describe", "mails")
        assert [(each["client"], each["running"]) for each in seen["members"]] == [("mailer", 3)]
        [schedule] = seen["schedules"]
        assert schedule.pop("next_ms") > time.time() * 1000
        assert schedule == {"name": "newsletter", "topic": "mails", "every": "0 3 * * *", "tz": "Europe/Berlin"}
        assert seen["configs"]["share.auto.offset.reset"] == "earliest"
        page = command("queue", "describe", "mails")
        assert any(line.split()[:6] == ["mails", "2", "3", "1", "1", "0"] for line in page.lines)
        assert any("0 3 * * * Europe/Berlin" in line for line in page.lines)
        assert [(each["succeeded"], each["failed"]) for each in seen["functions"]] == [(1, 1)]
        assert any(line.split()[:5] == ["function", "succeeded", "failed", "per", "minute"] for line in page.lines)
        jobs = command("queue", "jobs", "mails").lines
        assert [line.split()[1] for line in jobs if line.startswith("mails:")] == [*["hang"] * 3, "fail", *["hang"] * 2]
        assert any("ValueError: no such address" in line for line in jobs)


def test_a_queue_without_workers_is_shown(storage: Server) -> None:
    with running(mailer(storage, works=False), "one", "two", unique="three"):
        pass
    assert states() == (3, 0, 0, 0, 0)
    assert row()["workers"] == 0
    assert "did you mean mails?" in command("queue", "describe", "mail").err


def test_dead_letters_are_sent_to_their_queue_again(storage: Server) -> None:
    with running(mailer(storage, retry=Retry(attempts=1)), "fail", "ok", "fail"):
        wait_until(lambda: states() == (0, 0, 0, 0, 2))
    assert "resend 2 records of mails.dlq" in command("queue", "redrive", "mails", "--dry-run").out
    plan = as_json("queue", "redrive", "mails", "--dry-run")
    assert plan == {
        "dry_run": "resend 2 records of mails.dlq: 2 to mails",
        "topic": "mails.dlq",
        "records": 2,
        "targets": {"mails": 2},
        "refused_targets": {},
    }
    assert command("queue", "redrive", "mails", "--yes").out == "resent 2 records: 2 to mails\n"
    assert noted(storage)[-1] == "resend dead letters mails.dlq 2 mails 0:0 0:1"
    assert states() == (2, 0, 0, 0, 0)


def test_a_unique_job_is_not_sent_again_beside_another_one(storage: Server) -> None:
    order: dict[str, Any] = {"value": "fail", "unique": "order-7"}
    for count in (1, 2):
        with running(mailer(storage, retry=Retry(attempts=1)), **order):
            wait_until(lambda count=count: states() == (0, 0, 0, 0, count))
    sent = command("queue", "redrive", "mails", "--yes")
    assert sent.out == "resent 1 record: 1 to mails\n"
    assert "1 record not sent: an unfinished job has the same unique text" in sent.err
    assert states() == (1, 0, 0, 0, 1)
    with running(mailer(storage, works=False), **order):
        pass
    assert states() == (1, 0, 0, 0, 1)


def test_what_waits_for_its_time_is_shown_and_cancelled(storage: Server) -> None:
    with running(mailer(storage), delay="1h", unique="reminder-5"):
        [job] = as_json("queue", "describe", "mails")["next_delayed"]
        assert 3500 < job.pop("due_ms") / 1000 - time.time() <= 3600
        assert len(job.pop("id")) == 16
        assert job == {"unique": "reminder-5", "key": None, "value": "later"}
        page = command("queue", "describe", "mails").lines
        assert any(line.startswith("reminder-5 ") and line.endswith(" later") for line in page)
        for name in ("reminder-5", "newsletter"):
            plan = as_json("queue", "cancel", "mails", name, "--dry-run")
            assert plan == {"dry_run": f"cancel {name} of queue mails"}
            assert command("queue", "cancel", "mails", name, "--yes").out == f"cancelled {name}\n"
            assert noted(storage)[-1] == f"cancel job mails {name}"
            assert "has no schedule and no waiting job" in command("queue", "cancel", "mails", name, "--yes").err
        seen = as_json("queue", "describe", "mails")
        assert seen["next_delayed"] == seen["schedules"] == []


def test_a_pause_is_shown(storage: Server) -> None:
    with running(mailer(storage, works=False), "\x1b[2J"):
        pass
    assert "no process works on mails now" in command("queue", "run", "mails", "newsletter").err
    assert as_json("queue", "pause", "mails") == {"queue": "mails", "paused": True, "changed": True}
    assert command("queue", "pause", "mails").out == "mails was paused already\n"
    for words in (["list"], ["describe", "mails"], ["run", "mails", "newsletter"]):
        assert "mails is paused" in "".join(command("queue", *words)[1:])
    assert "\\x1b[2J" in command("queue", "jobs", "mails").out
    assert command("queue", "resume", "mails").out == "resumed mails\n"
    assert "paused" not in command("queue", "list").out


def test_deleting_the_group_of_a_queue_has_a_warning(storage: Server) -> None:
    with running(mailer(storage, works=False)):
        pass
    shown = command("group", "delete", "mails", "--dry-run").err
    assert "The workers of mails run all jobs again that are still in the topic: 0 finished jobs of mails." in shown
