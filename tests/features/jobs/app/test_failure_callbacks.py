"""`on_failure` is called for each job that has failed for good, and for no other one, whatever it does itself."""

import asyncio
import subprocess
import sys
import threading
from pathlib import Path
from typing import TYPE_CHECKING, Any
from uuid import UUID

import pytest

from redbroker import Job, RedBroker, Retry
from redbroker.engine.shares.shares import ShareLimits
from redbroker.features.jobs.app import failure_callbacks
from tests.support.remote_engines import redirect
from tests.support.servers import Server
from tests.support.waiting import until

if TYPE_CHECKING:
    from decimal import Decimal

SERVICE = """
import asyncio, os, sys
from redbroker import Job, RedBroker, Retry

url, crashing, run = sys.argv[1:]
app = RedBroker(url)
queue = app.queue("work", value=int, lock="1s", retry=Retry(attempts=1))

def report(job, number, error):
    print("on_failure", number, job.attempt, type(error).__name__, flush=True)
    if crashing == "on_failure":
        os._exit(1)

@queue.worker(on_failure=report, own_process=crashing == "child")
def work(number: int, job: Job):
    print("work", job.is_last_attempt, flush=True)
    if crashing != "on_failure":
        os._exit(1)
    raise ValueError

async def main():
    async with app:
        if run == "0":
            await queue.send(7)
        engine = app.connection.engine
        share = engine.shares.of(engine.topics.get("work"), 0, "work")
        while (run == "0" and not app.health()["queues"][0]["dead"]) or (await share.describe()).in_flight:
            await asyncio.sleep(0.05)
        [bounds] = await engine.log.bounds([(engine.topics.get("work.dlq"), 0)])
        assert bounds.high_watermark

asyncio.run(main())
"""


async def test_it_gets_the_job_the_arguments_as_sent_and_the_last_error() -> None:
    app = RedBroker()
    calls: list[Any] = []
    queue = app.queue("work", retry=Retry(attempts=2), on_failure=lambda *call: calls.append(("default", *call)))

    async def report(job: Job, arguments: dict[str, Any], error: Exception) -> None:
        calls.append(("own", job, arguments, error))

    @queue.function(on_failure=report)
    def change(job: Job, users: list[UUID]) -> None:
        users.clear()
        raise ValueError(job.attempt)

    async with app.test() as t:
        sent = await change.send([UUID(int=7)])
        await t.advance(10)
        [(which, job, arguments, error)] = calls
        assert (which, job.id, job.function, job.attempt) == ("own", sent.id, "change", 2)
        assert (arguments, error.args) == ({"users": [UUID(int=7)]}, (2,))
        await queue.send(b"no call")
        await t.advance(10)
        [_, (which, _, arguments, _)] = calls
        assert (which, arguments) == ("default", None)
        assert t.failures


@pytest.mark.slow
@pytest.mark.virtual_time
@pytest.mark.parametrize("through_worker", [False, True])
@pytest.mark.parametrize("fault", ["raises", "exits", "hangs"])
async def test_one_that_fails_after_a_time_limit_holds_up_nothing(
    valkey: Server, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, fault: str, through_worker: bool
) -> None:
    if through_worker:
        redirect(monkeypatch, valkey, kafka=None)
    app = RedBroker(valkey.url)
    errors = []

    async def report(job: Job, arguments: Any, error: Exception) -> None:
        errors.append(type(error))
        if fault == "hangs":
            await asyncio.Event().wait()
        raise SystemExit if fault == "exits" else error

    @app.queue("work", lock="5s", concurrency=1).function(on_failure=report, timeout_s=1, retry=Retry(attempts=1))
    async def work(seconds: int) -> None:
        await asyncio.sleep(seconds)

    async with app:
        await work.send(100)
        sent = await work.options(result=True).send(0)
        await sent.result(timeout_s=70)
        await asyncio.sleep(10)
        assert (errors, app.health()["queues"][0]["dead"]) == ([TimeoutError], 1)
    assert "on_failure of job work:0:0 has failed" in caplog.text


async def test_a_thread_that_hangs_keeps_no_permit(valkey: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(failure_callbacks, "TIMEOUT_S", 0.05)
    app = RedBroker(valkey.url)
    may_return = threading.Event()

    @app.queue("work").function(on_failure=lambda *_: may_return.wait(), retry=Retry(on=()), max_running=1)
    async def divide(number: int) -> float:
        return 1 / number

    async with app:
        await divide.send(0)
        sent = await divide.options(result=True).send(1)
        assert await sent.result() == 1
        may_return.set()


@pytest.mark.virtual_time
async def test_a_call_that_a_stop_interrupts_is_repeated_without_the_job(valkey: Server) -> None:
    app = RedBroker(valkey.url)
    steps = []

    async def report(job: Job, arguments: Any, error: Exception) -> None:
        steps.append("begun")
        await asyncio.sleep(30)
        steps.append("reported")

    @app.queue("work").function(on_failure=report, retry=Retry(attempts=1))
    async def work() -> None:
        steps.append("work")
        raise ValueError

    async with app:
        await work.send()
        await until(lambda: "begun" in steps)
    async with app:
        await asyncio.sleep(40)
    assert steps == ["work", "begun", "begun", "reported"]


@pytest.mark.virtual_time
async def test_it_is_called_for_jobs_that_redis_has_given_up(valkey: Server) -> None:
    app = RedBroker(valkey.url)
    numbers = []
    queue = app.queue("work", value=int, lock="2s", retry=Retry(attempts=1))
    async with app.sending():
        await asyncio.gather(*map(queue.send, range(3)))
        engine: Any = app.connection.engine
        share = engine.shares.of(engine.topics.get("work"), 0, "work")
        for _ in range(10):
            await share.acquire("ann", ShareLimits(lock_ms=1_000, attempts_max=25), end=3, max_records=3, begin=0)
            await asyncio.sleep(2)

    async def report(job: Job, number: int, error: Exception) -> None:
        numbers.append(number)

    queue.worker(on_failure=report)(lambda number: None)
    async with app:
        await asyncio.sleep(10)
    assert numbers == [0, 1, 2]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("crashing", "errors"),
    [
        ("child", ["ProcessDiedError"]),
        ("service", ["UnfinishedJob"]),
        ("on_failure", ["ValueError", "UnfinishedJob", "UnfinishedJob", "UnfinishedJob"]),
    ],
)
def test_a_crash_leads_to_a_call_and_a_dead_letter(
    valkey: Server, tmp_path: Path, crashing: str, errors: list[str]
) -> None:
    program = tmp_path / "service.py"
    program.write_text(SERVICE)
    lines = []
    for run in range(6):
        command = [sys.executable, str(program), valkey.url, crashing, str(run)]
        process = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
        lines += process.stdout.splitlines()
        if process.returncode == 0:
            break
    assert process.returncode == 0, process.stderr
    assert lines == ["work True", *(f"on_failure 7 1 {error}" for error in errors)]


@pytest.mark.parametrize("wrong", ["report", False, lambda error: None, lambda job, arguments, error: (yield)])
def test_a_function_that_cannot_be_called_is_rejected_when_it_is_declared(wrong: Any) -> None:
    with pytest.raises(TypeError, match="Fix: "):
        RedBroker().queue("work", on_failure=wrong)
    with pytest.raises(TypeError, match="Fix: "):
        RedBroker().queue("work").function(name="work", on_failure=wrong)(lambda: None)


def test_a_function_may_name_a_type_that_only_type_checkers_import() -> None:
    def report(job: Job, arguments: dict[str, Decimal], error: Exception) -> None: ...
    def lacks_a_parameter(job: Job, arguments: dict[str, Decimal]) -> None: ...

    RedBroker().queue("work", on_failure=report)
    with pytest.raises(TypeError, match="Fix: pass a function with three parameters"):
        RedBroker().queue("work", on_failure=lacks_a_parameter)
