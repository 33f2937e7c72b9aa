"""Senders, a process and an operator do random things to a queue. After each step, it must look like `model.py`.

A step takes one virtual second, so nothing is due while the test acts or looks:

    x.5 the step acts ─► x+1 delays, pauses and schedules end ─► x+1.4 all is compared

For many more cases: pytest --hypothesis-profile=long -m long tests/features/jobs/storage/test_changes_model.py
"""

import asyncio
import contextlib
import logging
import random
import re
import secrets
import sys
import time
from collections import Counter
from collections.abc import Callable
from typing import Any

import httpx
import pytest
from hypothesis import HealthCheck, Phase, settings
from hypothesis import strategies as st
from hypothesis.stateful import (
    RuleBasedStateMachine,
    initialize,
    invariant,
    precondition,
    rule,
    run_state_machine_as_test,
)

import redbroker
from redbroker import Connection, JobError, RedBroker, Retry, SentJob
from redbroker.admin.over_redis import OverRedis
from redbroker.app.wiring.admin_extensions import ADMIN_EXTENSIONS
from redbroker.broker.metrics.cluster import write_groups
from redbroker.cli import running
from redbroker.console.access import Access
from redbroker.console.app import build_application
from redbroker.console.checkup import Checkup
from redbroker.console.context import Console
from redbroker.console.history import History
from redbroker.engine.metadata.configs import list_priority_topics
from redbroker.features.jobs.admin import queues
from redbroker.features.jobs.storage.changes import QueueChanges
from redbroker.features.jobs.storage.finished import FinishedJobs
from redbroker.features.jobs.storage.listing import list_jobs
from redbroker.features.schemas.admin.schema_values import SchemaValues
from redbroker.metrics.text import Text
from tests.features.jobs.storage.model import ATTEMPTS, CONCURRENCY, PAUSE_S, RETRIED, UNFINISHED, Job, Model
from tests.support.command import command
from tests.support.repetitions import quick_and_long
from tests.support.virtual_redis import VirtualRedis
from tests.support.virtual_time import VirtualLoop, clocks_of_loops

pytestmark = pytest.mark.slow


QUEUE = "mails"
URL = VirtualRedis.url
KEEP_S = 3
TOPICS = dict(zip(("high", "normal", "low"), list_priority_topics(QUEUE), strict=True))

picks = st.integers(0, 11)
texts = st.sampled_from(["a", "b"])
priorities = st.sampled_from(["normal", "normal", "high"])
sends = st.tuples(priorities, st.sampled_from([0, 0, 0, 2.5, 900.5]), st.none() | texts, st.booleans())


class Loop(VirtualLoop):
    """The test replaces the clocks once, not for each step."""

    run_forever = asyncio.SelectorEventLoop.run_forever


def half(time_ms: float) -> float:
    """The time of the model at which something was done."""
    return time_ms // 500 / 2


def one_of(jobs: list[Job], pick: int) -> Job:
    return jobs[-1 - pick % len(jobs)]


def when(condition: Callable[[Model], object]) -> Any:
    return precondition(lambda self: condition(self.model))


class Machine(RuleBasedStateMachine):
    """The product and its model. A job runs until a step ends it."""

    def __init__(self) -> None:
        super().__init__()
        self.patch = pytest.MonkeyPatch()
        self.runner = asyncio.Runner(loop_factory=Loop)
        self.redis = VirtualRedis(self.patch)
        self.run = self.runner.run
        self.patch.setattr(running, "_run_in_new_loop", self.run)
        self.patch.setattr(secrets, "token_hex", lambda count: random.randbytes(count).hex())  # ids decide the order
        self.patch.setattr(
            "redbroker.features.jobs.app.fetcher.PREFETCH_MAX", 0
        )  # a process locks only the jobs that it runs
        self.patch.setenv("REDBROKER_STORAGE_URL", URL)
        self.operator, self.sender, self.process = (contextlib.AsyncExitStack() for _ in range(3))
        self.sent: dict[Job, SentJob] = {}
        self.listed: dict[Job, str] = {}  # the last name of each job in the lists
        self.begun: list[tuple[str, int, asyncio.Future[Any]]] = []
        self.gates: dict[Job, asyncio.Future[Any]] = {}
        self.labels = 0
        self.compared = Counter[Job]()
        self.connection = self.run(self.operator.enter_async_context(Connection(URL)))
        self.engine = self.connection.engine
        self.cluster = OverRedis(self.engine, ADMIN_EXTENSIONS)
        self.changes = QueueChanges(self.engine, QUEUE)
        self.model = Model(self.run(self.sleep_until(0)) // 1 + 1.5)
        self.run(self.sleep_until(self.model.now))

    async def sleep_until(self, time_s: float) -> float:
        await asyncio.sleep(time_s + 0.002 - time.time())
        return time.time()

    def declared(self) -> tuple[RedBroker, Any]:
        app = RedBroker(URL)
        retry = Retry(attempts=ATTEMPTS, backoff="fixed", backoff_s=PAUSE_S, on=(RETRIED,))
        options = {"retry": retry, "keep": KEEP_S, "priorities": self.has_priorities, "partitions": self.partitions}
        return app, app.queue(QUEUE, value=str, **options)

    async def work(self, label: str, job: redbroker.Job) -> str:
        gate = asyncio.get_running_loop().create_future()
        self.begun.append((self.label(label, job.record.timestamp_ms), job.attempt, gate))
        if error := await gate:
            raise error(label)
        return label.upper()

    def label(self, value: str, time_ms: int) -> str:
        """The jobs of a schedule differ only in their time."""
        return value if value.startswith("job") else f"{value}@{half(time_ms)}"

    def command(self, *words: str) -> Any:
        result = command(*words, "--format=json")
        assert result.code == 0, result
        return result.json

    def lasting(self, pattern: str) -> list[bytes]:
        """The keys that never expire."""
        return [key for key in self.redis.command("KEYS", pattern) if self.redis.command("PTTL", key) == -1]

    def priority(self, wanted: str) -> str:
        return wanted if self.has_priorities else "normal"

    # --- senders -------------------------------------------------------------------------------------------------

    @initialize(has_priorities=st.booleans(), partitions=st.integers(1, 2), works=st.booleans(), first=st.data())
    def create(self, has_priorities: bool, partitions: int, works: bool, first: st.DataObject) -> None:
        self.has_priorities = has_priorities
        self.partitions = partitions
        self.open_sender()
        self.send(first.draw(st.lists(sends, min_size=3, max_size=5)))
        if works:
            self.start_or_stop()

    def open_sender(self) -> None:
        self.app, self.queue = self.declared()
        self.run(self.sender.enter_async_context(self.app.sending()))

    @rule(some=st.lists(sends, min_size=1, max_size=3))
    def send(self, some: list[tuple[str, float, str | None, bool]]) -> None:
        for priority, delay_s, unique, result in some:
            self.labels += 1
            job = Job(f"job{self.labels}", self.priority(priority), self.model.now + delay_s, unique, result)
            options = {"priority": job.priority, "delay": delay_s or None, "unique": unique, "result": result}
            sent = self.run(self.queue.send(job.label, **options))
            holder = self.model.send(job)
            assert sent.is_new == (holder is job)
            if holder.result:  # the others get another id at a redrive
                assert sent.id == self.sent.setdefault(holder, sent).id

    @rule(name=st.sampled_from(["a", "news"]), priority=priorities, every=st.sampled_from([4, 5]))
    def schedule(self, name: str, priority: str, every: int) -> None:
        self.run(self.queue.send(name, every=every, unique=name, priority=self.priority(priority), skip_if_busy=False))
        self.model.schedule(name, self.priority(priority), every)

    @rule(text=st.sampled_from(["a", "b", "news"]))
    def cancel_by_text(self, text: str) -> None:
        found = self.model.cancel(self.model.named(text), stops=False) | bool(self.model.schedules.pop(text, None))
        assert self.run(self.queue.cancel(text)) == found

    @when(lambda model: any(job.result for job in model.jobs))
    @rule(pick=picks)
    def cancel_by_id(self, pick: int) -> None:
        job = one_of([job for job in self.model.jobs if job.result], pick)
        sent = self.app.job(self.sent[job].id)
        was_cancelled = self.run(sent.status()).state == "cancelled"
        assert self.run(sent.cancel()) == (self.model.cancel([job]) or was_cancelled)

    # --- the process ---------------------------------------------------------------------------------------------

    @rule()
    def start_or_stop(self) -> None:
        if self.model.has_worker:
            self.run(self.process.aclose())
            self.model.stop()
        else:
            app, queue = self.declared()
            queue.worker(concurrency=CONCURRENCY, drain_s=0)(self.work)
            self.run(self.process.enter_async_context(app))
            self.model.has_worker = True

    @when(lambda model: model.running)
    @rule(pick=picks)
    def succeed(self, pick: int) -> None:
        self.finish(one_of(self.model.running, pick), None)

    @when(lambda model: model.running)
    @rule(pick=picks, error=st.sampled_from([RETRIED, RETRIED, ValueError]))
    def fail(self, pick: int, error: type[Exception]) -> None:
        job = one_of(self.model.running, pick)
        if "@" in job.label:  # no dead letter: a redrive would change its label
            return self.finish(job, RETRIED if job.attempts < ATTEMPTS else None)
        return self.finish(job, error)

    def finish(self, job: Job, error: type[Exception] | None) -> None:
        self.gates.pop(job).set_result(error)
        self.model.finish(job, error)

    @rule(seconds=st.integers(1, 3))
    def wait(self, seconds: int) -> None:
        for _ in range(seconds):
            self.pass_a_second()
            self.run(self.sleep_until(self.model.now))

    @precondition(lambda self: any(job.state not in UNFINISHED for job in self.model.jobs))
    @rule(then=sends)
    def delete_finished_jobs(self, then: tuple[str, float, str | None, bool]) -> None:
        """As a worker's janitor, and each process once a minute. It changes nothing that the model has."""
        for topic in self.changes.topics:
            queue, keep_ms = self.engine.topics.configs.find_queue_retention(topic.name)
            for number in range(topic.partitions):
                now_ms = int(self.model.now * 1000)
                self.run(self.engine.part(FinishedJobs).delete(topic, number, queue, keep_ms, now_ms))
        self.send([then])

    # --- the operator --------------------------------------------------------------------------------------------

    @when(lambda model: model.jobs)
    @rule(
        cancels=st.booleans(), pick=picks, which=st.integers(0, 2), is_unfinished=st.sampled_from([True, True, False])
    )
    def cancel_or_run_now(self, cancels: bool, pick: int, which: int, is_unfinished: bool) -> None:
        model = self.model
        job = one_of((is_unfinished and model.having(*UNFINISHED)) or model.jobs, pick)
        names = [self.listed.get(job, "nothing"), job.unique, self.sent[job].id if job.result else None]
        name = names[which] or names[0]
        jobs = model.named(name) if name in ("a", "b", "nothing") else [job] if job.state in UNFINISHED else []
        if cancels:
            is_done = model.cancel(jobs) | bool(model.schedules.pop(name, None))
        elif is_done := name in model.schedules:
            model.send(Job(f"{name}@{model.now}", model.schedules[name].priority, model.now))
        else:
            is_done = model.run_now(jobs)
        outcome = self.run(self.cluster.change_queue(QUEUE, "cancel" if cancels else "run", name))
        assert outcome == ("done" if is_done else "running" if jobs else "unknown")

    @rule()
    def pause_or_resume(self) -> None:
        self.model.is_paused = not self.model.is_paused
        assert self.run((queues.pause_queue if self.model.is_paused else queues.resume_queue)(self.cluster, QUEUE))

    @when(lambda model: model.dead)
    @rule()
    def redrive(self) -> None:
        self.model.redrive()
        command("queue", "redrive", QUEUE, "--yes")

    @when(lambda model: len(model.jobs) > 4)
    @rule(way=st.sampled_from(["empty", "seek", "trim", "delete"]), priority=priorities, then=sends)
    def remove_jobs(self, way: str, priority: str, then: tuple[str, float, str | None, bool]) -> None:
        if way in ("seek", "delete") and self.model.has_worker:
            self.start_or_stop()
        if way == "empty":
            assert self.command("queue", "empty", QUEUE, "--yes")["removed"] == self.model.empty(
                TOPICS, with_running=False
            )
        elif way == "seek":
            self.command("group", "seek", QUEUE, "--to=end", "--yes")
            self.model.empty(TOPICS)
        elif way == "trim":
            self.command("topic", "trim", TOPICS[self.priority(priority)], "--before=end", "--yes")
            self.model.empty([self.priority(priority)])
        else:
            self.run(self.sender.aclose())
            self.command("queue", "delete", QUEUE, "--yes")
            assert not self.lasting(f"*{QUEUE}*")
            self.model.delete()
            self.listed.clear()  # new jobs get these records
            self.open_sender()
        self.send([then])

    # --- comparing -----------------------------------------------------------------------------------------------

    def pass_a_second(self) -> None:
        """Each job that has begun was due, none is left that could begin, and only cancelled ones were stopped."""
        model = self.model
        for _ in range(2):
            model.catch_up()
            self.run(self.sleep_until(model.now + 0.4))
            for label, attempt, gate in self.begun:
                found = [job for job in model.can_begin() if job.label == label]
                assert found, f"{label} must not begin"
                model.begin(found[0])
                assert attempt == found[0].attempts
                self.gates[found[0]] = gate
            self.begun.clear()
            assert not model.can_begin(), "these jobs did not begin"
            self.gates = {job: gate for job, gate in self.gates.items() if not gate.done()}
            assert set(self.gates) == set(model.running)
            model.now += 0.5

    @invariant()
    def is_like_the_model(self) -> None:
        self.pass_a_second()
        self.run(self.compare())
        self.run(self.sleep_until(self.model.now))

    @property
    def counts(self) -> dict[str, int]:
        return {state: len(self.model.having(state)) for state in UNFINISHED}

    def compare_snapshot(self, seen: dict[str, Any]) -> None:
        model = self.model
        wanted = self.counts | {
            "dead_letters": len(model.dead),
            "workers": int(model.has_worker),
            "paused": model.is_paused,
        }
        assert {key: seen[key] for key in wanted} == wanted
        assert sum(each["running"] for each in seen["members"]) == wanted["running"]
        assert seen["lag"] == wanted["waiting"] + wanted["running"] + wanted["retrying"]
        assert (seen["oldest_s"] > 0) == (seen["lag"] > 0 or self.model.is_behind())
        assert sorted((each["name"], each["topic"], each["next_ms"] / 1000) for each in seen["schedules"]) == [
            (name, TOPICS[each.priority], each.next) for name, each in sorted(model.schedules.items())
        ]

    async def compare(self) -> None:
        self.compare_snapshot(await queues.queue_snapshot(self.cluster, QUEUE))
        write_groups(text := Text(), {QUEUE: (await self.engine.lags.read([QUEUE]))[0]}, kafka_names=False)
        metrics = Counter[str]()
        for name, state, value in re.findall(
            r'^redbroker_(\w+)\{.*?(?:state="(\w+)")?\} (.*)', "\n".join(text.lines), re.M
        ):
            metrics[state if name == "share_records" else name] += float(value)
        assert {state: metrics[state] for state in UNFINISHED} == self.counts
        assert (metrics["share_waiting_seconds"] > 0) == self.model.is_behind()
        await self.compare_lists()
        for job, sent in self.sent.items():
            if job.state in UNFINISHED or job in self.model.running or self.compared[job] < 2:  # and at the end
                self.compared[job] = 0 if job.state in UNFINISHED else self.compared[job] + 1
                await self.compare_status(job, self.app.job(sent.id))

    async def compare_lists(self) -> None:
        for state in UNFINISHED:
            rows = []
            after = ""
            while after is not None:
                page = await list_jobs(self.engine, QUEUE, state, after=after, limit=3)
                rows = rows + page["jobs"]
                after = page["next"]
            found = sorted((self.label(row["arguments"], row["sent_ms"]), row["name"], row) for row in rows)
            jobs = sorted(self.model.having(state), key=lambda job: job.label)
            assert [each[0] for each in found] == [job.label for job in jobs], state
            for job, (_, name, row) in zip(jobs, found, strict=True):
                self.listed[job] = name
                assert (row["priority"], row["unique"], row["attempt"]) == (job.priority, job.unique, job.attempts)
                assert not job.result or row["id"] == self.sent[job].id
                assert (row["process"] is not None) == (state == "running")
                assert job.due < self.model.now or half(row["due_ms"]) == job.due

    async def compare_status(self, job: Job, sent: SentJob) -> None:
        status = await sent.status()
        assert status is not None
        if job.state == "removed":
            assert status.state in (["running"] if job in self.model.running else ["failed", "cancelled"])
        else:
            assert (job.label, status.state, status.attempt) == (job.label, job.state, job.began)
            has_error = job.error and job.state != "cancelled"
            assert status.error == (f"{job.error.__name__}: {job.label}" if has_error else None)
        if job.state == "succeeded":
            assert status.result == await sent.result(0) == job.label.upper()
        else:
            with pytest.raises(JobError if status.has_ended else TimeoutError):
                await sent.result(0)

    async def page(self, path: str) -> str:
        """A page of the console without its tags."""
        engine = self.engine
        settings = self.engine.settings
        parts = Access(engine, may_change=False), History(engine), Checkup(settings), SchemaValues(settings)
        transport = httpx.ASGITransport(build_application(Console(self.connection, *parts)))
        async with httpx.AsyncClient(transport=transport) as client:
            response = await client.get(f"http://127.0.0.1{path}")
        assert response.status_code == 200
        return " ".join(re.sub(r"<[^>]+>", " ", response.text).split())

    def teardown(self) -> None:
        """The command and the page are compared once: they take longer."""
        try:
            if sys.exception() is None:
                self.pass_a_second()
                assert not self.lasting("*:result")
                self.compared.clear()
                self.run(self.compare())
                self.compare_snapshot(self.command("queue", "describe", QUEUE))
                numbers = " ".join(map(str, (*self.counts.values(), len(self.model.dead))))
                labels = "[a-z ]*"  # such as "paused", or a problem
                assert re.search(f"{QUEUE} {labels}{numbers} ", self.run(self.page("/queues")))
                state = max(self.counts, key=self.counts.__getitem__)
                page = self.run(self.page(f"/queues/{QUEUE}?state={state}"))
                assert all(f" {each.capitalize()} {count} " in page for each, count in self.counts.items())
                labels = [job.label for job in self.model.having(state) if "@" not in job.label]
                assert sorted(re.findall(r"\bjob\d+\b", page.replace("Error: job", ""))) == sorted(labels)
        finally:
            for each in (self.process, self.sender, self.operator):
                self.run(each.aclose())
            self.runner.close()
            self.patch.undo()


@pytest.mark.timeout(3_600)
@pytest.mark.parametrize("examples", quick_and_long(3, settings.default.max_examples // 7))
def test_a_queue_is_like_its_model(examples: int, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.CRITICAL, "redbroker")
    options = settings(
        max_examples=examples,
        stateful_step_count=20,
        phases=(Phase.reuse, Phase.generate),  # to shrink an example takes more than five minutes
        suppress_health_check=list(HealthCheck),
    )
    with clocks_of_loops():
        run_state_machine_as_test(Machine, settings=options)
