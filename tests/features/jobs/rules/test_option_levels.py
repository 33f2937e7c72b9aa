"""Options on a queue, on a function and for one send: which one applies, and on which paths it arrives."""

import asyncio
import functools
import itertools
import os
import re
import time
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest
import sqlalchemy as sa

from redbroker import Job, JobError, RedBroker, Retry, SoftTimeout
from redbroker.admin.dead_letters.resending import Selection, resend
from redbroker.admin.dead_letters.senders import RedisSender
from redbroker.app.wiring.admin_extensions import ADMIN_EXTENSIONS
from tests.support.outbox_service import METADATA
from tests.support.servers import Server
from tests.support.waiting import until

ONCE = Retry(attempts=1)


class Sleeper:
    """A function that never ends. `limits` has the argument and the time limit of each job that has failed for good."""

    def __init__(self, app: RedBroker, retry: Retry = ONCE) -> None:
        self.limits: list[tuple[str, float]] = []
        self.queue = app.queue("work", timeout_s=0.03, retry=retry, on_failure=self._note_limit)
        self.sleep = self.queue.function(name="sleep")(self._sleep)

    async def _sleep(self, path: str) -> None:
        await asyncio.Event().wait()

    async def _note_limit(self, job: Job, arguments: Any, error: Exception) -> None:
        [seconds] = re.findall(r"timeout_s \((.*)\)", str(error))
        self.limits.append((arguments["path"], float(seconds)))


@pytest.mark.slow
@pytest.mark.virtual_time
@pytest.mark.parametrize("decorator", ["function", "worker"])
async def test_the_send_beats_the_function_which_beats_the_queue(valkey: Server, decorator: str) -> None:
    app = RedBroker(valkey.url)

    async def sleep(value: bytes) -> None:
        await asyncio.sleep(5)

    choices: list[Any] = [[{}, {"timeout_s": None}, {"timeout_s": seconds}] for seconds in (2, 1, 3)]
    sends = []
    for number, (of_queue, of_function) in enumerate(itertools.product(*choices[:2])):
        queue = app.queue(f"work-{number}", retry=ONCE, result=True, **of_queue)
        function = getattr(queue, decorator)(**of_function)(sleep)
        for of_send in choices[2]:
            send = functools.partial(queue.send, **of_send) if function is sleep else function.options(**of_send).send
            sends.append((send, (of_queue | of_function | of_send).get("timeout_s")))
    async with app:
        jobs = [(await send(b"1"), limit) for send, limit in sends]
        for job, limit in jobs:
            if limit is None:
                await job.result()
                continue
            with pytest.raises(JobError, match=rf"timeout_s \({limit}"):
                await job.result()


@pytest.mark.slow
async def test_the_limit_of_a_send_arrives_on_each_path(valkey: Server, tmp_path: Path) -> None:
    app = RedBroker(valkey.url)
    sleeper = Sleeper(app, Retry(attempts=2, backoff_s=0.01))
    limited = sleeper.sleep.options(timeout_s="10ms")
    database = sa.create_engine(f"sqlite:///{tmp_path}/shop.db")
    METADATA.create_all(database)
    outbox = app.outbox(database)
    sleeper.queue.every("1s", limited.signature.encode(("declared",), {}), unique="declared", timeout_s=0.01)
    orders = app.topic("orders", value=str)

    @orders.subscribe(group="once", exactly_once=True)
    async def send_in_transaction(_: str) -> None:
        await limited.send("exactly once")

    @orders.subscribe(group="inbox", inbox=app.inbox(database))
    def send_with_inbox(_: str) -> None:
        limited.blocking.send("inbox")

    options_by_path: dict[str, Any] = {
        "plain": {},
        "headers": {"headers": {"tenant": "north"}},
        "delay": {"delay": "10ms"},
        "unique": {"unique": "one", "result": True},
        "schedule": {"every": "1s", "unique": "often", "skip_if_busy": True, "expires": "1h"},
    }
    paths = {*options_by_path, "declared", "exactly once", "inbox", "blocking", "outbox", "final", "member"}
    with database.begin() as connection:
        outbox.add(connection, limited, "outbox")
    async with app:
        for path, options in options_by_path.items():
            await limited.options(**options).send(path)
        await orders.send("order")
        await asyncio.to_thread(limited.blocking.send, "blocking")
        async with limited.open_set("final") as members:
            await members.add(limited, "member")
        await until(lambda: dict(sleeper.limits).keys() == paths)
    database.dispose()
    assert set(sleeper.limits) == {(path, 0.01) for path in paths}


@pytest.mark.virtual_time
async def test_a_redrive_keeps_the_limit(valkey: Server) -> None:
    app = RedBroker(valkey.url)
    sleeper = Sleeper(app)
    async with app:
        await sleeper.sleep.options(timeout_s=2).send("dead")
        await until(lambda: sleeper.limits)
        await resend(
            RedisSender(app.connection, ADMIN_EXTENSIONS, app.connection.engine.topics.all()["work.dlq"]), Selection()
        )
        await until(lambda: len(sleeper.limits) == 2)
    assert sleeper.limits == [("dead", 2), ("dead", 2)]


@pytest.mark.virtual_time
async def test_copied_or_broken_headers_set_no_limit(valkey: Server) -> None:
    app = RedBroker(valkey.url)
    sleeper = Sleeper(app)
    value = sleeper.sleep.signature.encode(("copy",), {})

    @sleeper.queue.function
    async def forward(job: Job) -> None:
        assert job.headers == []
        await sleeper.sleep.options(headers=job.record.headers).send("copy")
        await app.send("work", value, headers=job.record.headers[::-1])  # the limits come before rb-sent
        await app.send("work", value, headers={"rb-sent": "", "rb-time-limits": "timeout_s=nan,x=1,timeout_s=-1,"})

    async with app:
        await forward.options(timeout_s=7).send()
        await until(lambda: len(sleeper.limits) == 3)
    assert sleeper.limits == [("copy", 0.03)] * 3


async def test_only_synchronous_functions_inherit_a_child(valkey: Server, caplog: pytest.LogCaptureFixture) -> None:
    app = RedBroker(valkey.url)
    queue = app.queue("work", own_process=True, soft_timeout_s=60, result=True)

    async def get_pid() -> int:
        return os.getpid()

    in_child = queue.function(name="child")(lambda: os.getpid())
    in_thread = queue.function(name="thread", own_process=False)(lambda: os.getpid())
    in_loop = queue.function(get_pid)
    decorated = queue.function(name="decorated")(functools.wraps(get_pid)(lambda: get_pid()))
    async with app:
        jobs = [await function.send() for function in (in_child, in_thread, in_loop, decorated)]
        assert [await job.result() == os.getpid() for job in jobs] == [False, True, True, True]
        assert "soft_timeout_s" not in caplog.text
        job = await in_thread.options(soft_timeout_s=1).send()
        assert await job.result() == os.getpid()
    assert "soft_timeout_s of a job has no effect" in caplog.text


@pytest.mark.slow
async def test_a_child_has_the_limits_of_each_job(valkey: Server) -> None:
    app = RedBroker(valkey.url)
    queue = app.queue("work", own_process=True, soft_timeout_s=0.05, result=True, retry=ONCE, concurrency=1)
    sleep = queue.function(name="sleep")(lambda seconds: time.sleep(seconds))
    errors: list[tuple[Any, str]] = [
        ({}, r"SoftTimeout.*\(0.05\)"),
        ({"soft_timeout_s": 0.1}, r"SoftTimeout.*\(0.1\)"),
        ({"timeout_s": 0.05}, r"TimeoutError.*\(0.05\)"),
    ]
    async with app:
        job = await sleep.options(soft_timeout_s=None).send(0.2)
        await job.result()
        for options, error in errors:
            job = await sleep.options(**options).send(100)
            with pytest.raises(JobError, match=error):
                await job.result()


@pytest.mark.slow
async def test_the_clock_of_a_test_ends_the_limits_of_a_send() -> None:
    app = RedBroker()
    sleeper = Sleeper(app)

    @app.queue("children", own_process=True, retry=ONCE).function
    def convert() -> None:
        while True:
            time.sleep(0.001)

    async with app.test() as t:
        await sleeper.sleep.options(timeout_s="1m").send("test")
        await convert.options(soft_timeout_s="4m").send()
        await t.advance("4m")
        assert t.failures
    assert sleeper.limits == [("test", 60)]
    assert {type(error) for _, error in t.failures} == {TimeoutError, SoftTimeout}


@pytest.mark.virtual_time
async def test_result_and_expires_of_a_queue_can_be_switched_off(valkey: Server) -> None:
    app = RedBroker(valkey.url)
    queue = app.queue("work", result=True, expires="1s")
    names = []

    async def note(name: str = "schedule") -> None:
        names.append(name)

    inherits = queue.function(name="inherits", every="365d")(note)
    declines = queue.function(name="declines", result=False, expires=None)(note)
    async with app.sending():
        jobs = [
            await inherits.send("queue"),
            await declines.options(result=True, expires="1s").send("on for the send"),
            await inherits.options(result=False, expires=None).send("off for the send"),
            await declines.send("off for the function"),
        ]
    await asyncio.sleep(2)
    async with app:
        await asyncio.sleep(5)
        assert [await app.job(job.id).status() is not None for job in jobs] == [True, True, False, False]
    assert sorted(names) == ["off for the function", "off for the send"]


async def test_each_level_refuses_the_same_mistakes() -> None:
    app = RedBroker()
    queue = app.queue("work", own_process=True)
    mistakes: list[Any] = [{"timeout_s": 0}, {"soft_timeout_s": "soon"}, {"timeout_s": 5, "soft_timeout_s": 5}]
    schedule = functools.partial(queue.every, "1h", b"", unique="hourly")
    for declare, options in itertools.product(
        [functools.partial(app.queue, "new"), queue.function, schedule], mistakes
    ):
        with pytest.raises(ValueError, match="timeout_s"):
            declare(**options)
    with pytest.raises(ValueError, match="Fix: add own_process=True"):
        app.queue("new", soft_timeout_s=5)
    with pytest.raises(ValueError, match="cannot be a datetime"):
        app.queue("new", expires=datetime.now(UTC))  # type: ignore[arg-type]
    async with app.test():
        for options in mistakes:
            with pytest.raises(ValueError, match="timeout_s"):
                await queue.send(b"", **options)
