"""Only the current delivery of a job's own record changes its status, and an end is final.

Drawn programs copy records, stall and kill processes, and cancel the job. A small model says what its status must be.
"""

import random
from dataclasses import dataclass, field
from typing import Any

import pytest

from redbroker import KafkaError, RedBroker, Retry
from redbroker.base.errors import ErrorCode
from redbroker.engine.shares.shares import Acknowledgement, ShareLimits
from redbroker.features.jobs.app.attempt import Attempt
from redbroker.features.jobs.app.job_results import encode_error
from redbroker.features.jobs.storage.redis_store import RedisStore
from redbroker.features.jobs.storage.results import UNFINISHED_MS
from tests.support.repetitions import seeds

pytestmark = pytest.mark.slow


LOCK_S = 60
LIMITS = ShareLimits(lock_ms=LOCK_S * 1000, attempts_max=1_000, one_by_one=True)
VALUE = 1
OTHER_VALUE = 2
ENDS = ("succeeded", "failed", "cancelled")


@dataclass
class Process:
    """A process that has locked one record. It does nothing by itself, so it can stall between any two calls."""

    name: str
    offset: int
    count: int
    attempt: Attempt
    has_begun: bool = False
    is_burying: bool = False


@dataclass
class Model:
    """The status of one job. `own_offset` is None while the job is delayed."""

    own_offset: int | None
    state: str
    attempt: int = 0
    result: str | None = None
    is_cancel_requested: bool = False
    has_dead_letter: bool = False
    holders: dict[int, str] = field(default_factory=dict)
    overdue_members: set[str] = field(default_factory=set)
    finished_offsets: set[int] = field(default_factory=set)
    offsets_with_its_value: set[int] = field(default_factory=set)

    def has_lock(self, process: Process) -> bool:
        return self.holders.get(process.offset) == process.name

    def may_change(self, process: Process) -> bool:
        return self.has_lock(process) and process.offset == self.own_offset and self.state not in ENDS

    def begin(self, process: Process) -> None:
        is_sent_again = self.own_offset in self.finished_offsets and process.offset in self.offsets_with_its_value
        if self.state == "failed" and is_sent_again and self.has_lock(process):
            self.own_offset = process.offset
            self.state = "waiting"
            self.has_dead_letter = False
        if not self.may_change(process):
            return
        if self.is_cancel_requested:
            self.state = "cancelled"
        else:
            self.state = "running"
            self.attempt = process.count

    def stop_running(self) -> None:
        if self.state == "running":
            self.state = "cancelled" if self.is_cancel_requested else "retrying"

    def cancel(self) -> bool:
        if self.state in ("succeeded", "failed") or self.has_dead_letter:
            return False
        self.is_cancel_requested = True
        # If the lock on the record that was sent has run out, the cancellation takes that record out of the queue.
        if self.own_offset == 0 and self.holders.get(0) in self.overdue_members:
            del self.holders[0]
            self.state = "cancelled"
        if self.state != "running":
            self.state = "cancelled"
        return True


class Program:
    """Runs drawn steps for one job, on the storage and on the model."""

    def __init__(self, draw: random.Random, test: Any, queue: Any, job: Any, *, is_delayed: bool) -> None:
        self.draw = draw
        self.test = test
        self.queue = queue
        self.job = job
        self.model = Model(own_offset=None, state="delayed") if is_delayed else Model(own_offset=0, state="waiting")
        self.processes = list[Process]()
        self.end_offset = 0 if is_delayed else 1
        self.lock_count = 0
        self.share = test.engine.shares.of(test.engine.topics.get(queue.name), 0, queue.name)

    async def copy(self) -> None:
        value = self.draw.choice([VALUE, OTHER_VALUE])
        await self.test.send(self.queue.name, value, headers={"job-id": self.job.id, "job-result": ""})
        if value == VALUE:
            self.model.offsets_with_its_value.add(self.end_offset)
        self.end_offset += 1

    async def lock(self) -> None:
        self.lock_count += 1
        name = f"member-{self.lock_count}"
        acquired = await self.share.acquire(name, LIMITS, end=self.end_offset, max_records=1, begin=0)
        records = await self.test.records(self.queue.name)
        now_ms = self.test.clock.now_ms
        until_ms = now_ms() + LIMITS.lock_ms
        store = RedisStore(self.test.engine, self.queue.name)
        for locked in acquired.ranges:
            offset = locked.first_offset
            record = records[offset]._replace(value=b"%d" % records[offset].value)
            attempt = Attempt(store, self.queue.options, record, name, locked.attempts, lambda: now_ms() >= until_ms)
            self.processes.append(Process(name, offset, locked.attempts, attempt))
            self.model.holders[offset] = name

    async def stall(self) -> None:
        await self.test.advance(LOCK_S + 1)
        self.model.overdue_members.update(self.model.holders.values())
        self.model.stop_running()

    async def kill(self) -> None:
        if self.processes:
            self.processes.remove(self.draw.choice(self.processes))

    async def cancel(self) -> None:
        assert await self.job.cancel() == self.model.cancel()

    async def work(self) -> None:
        """Let one process make its next call."""
        if not self.processes:
            return
        process = self.draw.choice(self.processes)
        if not process.has_begun:
            await self.begin(process)
        elif process.is_burying:
            await process.attempt.store_result(encode_error("broken"))
            if self.model.may_change(process):
                self.model.state = "failed"
            await self.acknowledge(process, "accept")
        else:
            await self.draw.choice([self.succeed, self.fail, self.fail])(process)

    async def begin(self, process: Process) -> None:
        process.has_begun = True
        may_run = await process.attempt.begin(process.count)
        self.model.begin(process)
        if process.offset == self.model.own_offset:
            assert may_run != self.model.is_cancel_requested
        if not may_run:
            await self.acknowledge(process, "accept")

    async def succeed(self, process: Process) -> None:
        await process.attempt.store_result(f'="{process.name}"'.encode())
        if self.model.may_change(process):
            self.model.state = "succeeded"
            self.model.result = process.name
        await self.acknowledge(process, "accept")

    async def fail(self, process: Process) -> None:
        model = self.model
        is_last = self.draw.random() < 0.5
        try:
            is_cancelled = await process.attempt.store_failure("broken", retry_delay_ms=None if is_last else 0)
        except KafkaError as error:
            if error.code is not ErrorCode.INVALID_RECORD_STATE or model.has_lock(process):
                raise
            self.processes.remove(process)
            return
        if process.offset == model.own_offset:
            assert is_cancelled == model.is_cancel_requested
        if is_last and not is_cancelled:
            process.is_burying = True
            model.has_dead_letter |= model.may_change(process)
            return
        if model.may_change(process):
            model.stop_running()
        if is_cancelled:
            await process.attempt.store_result(None)
        await self.acknowledge(process, "accept" if is_cancelled else "release")

    async def acknowledge(self, process: Process, ending: Any) -> None:
        self.processes.remove(process)
        if self.draw.random() < 0.2:  # it is killed just before
            return
        await self.share.acknowledge(process.name, LIMITS, [Acknowledgement(ending, process.offset, process.offset)])
        if self.model.has_lock(process):
            del self.model.holders[process.offset]
            if ending == "accept":
                self.model.finished_offsets.add(process.offset)


@pytest.mark.parametrize("seed", seeds(quick=2, total=40))
async def test_the_status_is_that_of_the_model(seed: int) -> None:
    draw = random.Random(seed)
    app = RedBroker()
    queues = [app.queue(f"jobs-{number}", value=int, lock=LOCK_S) for number in range(20)]
    async with app.test(queues=[]) as test:
        for queue in queues:
            is_delayed = draw.random() < 0.15
            job = await queue.send(VALUE, result=True, delay="1d" if is_delayed else None)
            program = Program(draw, test, queue, job, is_delayed=is_delayed)
            steps = [program.copy, program.lock, program.work, program.stall, program.kill, program.cancel]
            history = []
            for step in draw.choices(steps, weights=[4, 10, 14, 5, 1, 1], k=30):
                history.append(step.__name__)
                await step()
                status = await job.status()
                model = program.model
                expected = (model.state, model.attempt, model.result)
                assert (status.state, status.attempt, status.result) == expected, (queue.name, history)


@pytest.mark.parametrize("options", [{"delay": 5}, {"unique": "one"}, {}])
async def test_a_record_with_a_copied_id_runs_but_leaves_the_status_alone(options: Any) -> None:
    app = RedBroker()
    numbers = app.queue("numbers", value=int, retry=Retry(attempts=1))
    seen = []
    results_seen = set()

    @numbers.worker(concurrency=1)
    async def invert(number: int) -> float:
        seen.append(number)
        results_seen.add((await job.status()).result)
        return 1 / number

    async with app.test() as test:
        async with test.backlog():
            job = await numbers.send(2, result=True, **options)
            for number in (4, 0):
                await numbers.sender.store("numbers", b"%d" % number, None, [("job-id", job.id), ("job-result", "")])
        await test.advance(10)
        status = await job.status()
        assert (status.state, status.result, status.error, sorted(seen)) == ("succeeded", 0.5, None, [0, 2, 4])
        assert results_seen <= {None, 0.5}
        assert test.failures


async def test_the_mark_of_a_cancelled_job_expires_long_after_its_time() -> None:
    app = RedBroker()
    numbers = app.queue("numbers", value=int)
    job_id = "0123456789abcdef"
    async with app.test(queues=[]) as test:
        store = RedisStore(test.engine, numbers.name)
        delay_ms = 2 * UNFINISHED_MS
        due_ms = test.clock.now_ms() + delay_ms
        # As for a job in the outbox, the position is unknown. So only the mark keeps it from running.
        await store.register(
            None,
            0,
            job_id,
            offset=-1,
            unique="",
            function="",
            keep_ms=1,
            due_ms=due_ms,
            delay_ms=delay_ms,
            durable=False,
        )
        assert await app.job(job_id).cancel()
        await test.advance((delay_ms + UNFINISHED_MS) / 1000 - 1)
        assert (await app.job(job_id).status()).state == "cancelled"
        await test.advance(2)
        assert await app.job(job_id).status() is None


async def test_a_success_is_stored_again_if_a_failover_has_lost_its_attempt() -> None:
    app = RedBroker()
    numbers = app.queue("numbers", value=int)
    async with app.test(queues=[]) as test:
        job = await numbers.send(VALUE, result=True)
        [record] = await test.records("numbers")
        # Redis has neither the lock nor the beginning of this attempt, so it accepts the cancellation.
        store = RedisStore(test.engine, numbers.name)
        attempt = Attempt(store, numbers.options, record._replace(value=b"1"), "ann", 1, is_overdue=lambda: False)
        assert await job.cancel()
        await attempt.store_result(b"=2")
        assert await job.result() == 2


async def test_a_result_is_stored_if_its_process_has_locked_the_running_job_again() -> None:
    """The process does not start the job twice, and acknowledges it with the new lock."""
    app = RedBroker()
    numbers = app.queue("numbers", value=int)
    async with app.test(queues=[]) as test:
        job = await numbers.send(VALUE, result=True)
        [record] = await test.records("numbers")
        share = test.engine.shares.of(test.engine.topics.get("numbers"), 0, "numbers")
        store = RedisStore(test.engine, numbers.name)
        await share.acquire("ann", LIMITS, end=1, max_records=1, begin=0)
        attempt = Attempt(store, numbers.options, record._replace(value=b"1"), "ann", 1, is_overdue=lambda: True)
        assert await attempt.begin(1)
        await test.advance(LOCK_S + 1)
        acquired = await share.acquire("ann", LIMITS, end=1, max_records=1, begin=0)
        assert [locked.attempts for locked in acquired.ranges] == [2]
        await attempt.store_result(b"=2")
        assert (await job.status()).state == "succeeded"


async def test_a_cancelled_job_does_not_run_after_a_long_wait_and_another_one_warns(
    caplog: pytest.LogCaptureFixture,
) -> None:
    app = RedBroker()
    numbers = app.queue("numbers", value=int, rate="1/31d")
    started = []

    @numbers.worker
    async def note(number: int) -> None:
        started.append(number)

    async with app.test() as test:
        await numbers.send(0, result=True)
        await test.settle()
        waiting = await numbers.send(1, result=True)
        delayed = await numbers.send(2, result=True, delay="1h")
        kept = await numbers.send(3, result=True)
        assert await waiting.cancel()
        assert await delayed.cancel()
        assert "may have expired" not in caplog.text
        await test.advance("63d")
    assert started == [0, 3]
    assert f"job {kept.id} starts more than 30 days after its time" in caplog.text
