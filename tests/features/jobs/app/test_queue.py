"""Queues in an app without a server."""

import asyncio
import functools
import logging
import threading
import time
from contextvars import ContextVar
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any

import pytest

from redbroker.app.app import RedBroker
from redbroker.app.retries import Retry
from redbroker.client.config import warn_once
from redbroker.features.jobs.app import fetcher
from redbroker.features.jobs.app.job import Job, TryAgain
from redbroker.features.jobs.app.job_results import JobError
from redbroker.features.jobs.app.queue import Queue
from redbroker.features.jobs.rules.records import PRIORITIES
from redbroker.features.jobs.storage.parts import JobParts
from tests.support.apps import host_of
from tests.support.transactions import TransactionalProducer
from tests.support.waiting import until

pytestmark = pytest.mark.slow


@dataclass
class Email:
    to: str


@dataclass
class Invoice:
    number: int


Seen = list[tuple[str, int]]


def service(**options: Any) -> tuple[RedBroker, Queue[Email], Seen]:
    """An app whose worker fails for `bob`."""
    app = RedBroker()
    seen = Seen()
    options = {"retry": Retry(attempts=3, backoff_s=10), "partitions": 2} | options
    emails = app.queue("emails", value=Email, **options)

    @emails.worker(concurrency=4)
    async def send(mail: Email, job: Job) -> None:
        seen.append((mail.to, job.attempt))
        if mail.to == "bob":
            raise ValueError("no such mailbox")

    return app, emails, seen


async def test_jobs_are_handled_when_send_returns() -> None:
    app, emails, seen = service()
    async with app.test() as t:
        await t.send("emails", Email("ann"))
        sent = await emails.send(Email("eve"), key="k", headers={"a": "b"})
        await t.settle()
        assert seen == [("ann", 1), ("eve", 1)]
        [record] = [each for each in await t.records("emails") if each.key]
        assert (record.key, record.value, record.headers) == (b"k", Email("eve"), [("a", b"b")])
        assert sent.id == f"emails:{record.partition}:{record.offset}"
        [health] = app.health()["queues"]
        assert health["handled"] == 2
        assert health["waiting"] == health["running"] == 0


async def test_a_failed_job_runs_again_at_its_time_and_then_becomes_a_dead_letter() -> None:
    app, _, seen = service()
    async with app.test() as t:
        sent = await t.send("emails", Email("bob"), key=b"k", headers=[("trace", b"7f")])
        await t.advance(9.9)
        assert seen == [("bob", 1)]
        await t.advance(0.1)
        assert seen == [("bob", 1), ("bob", 2)]
        assert await t.records("emails.dlq") == []
        await t.advance(20)
        [dead] = await t.records("emails.dlq")
        headers = dict(dead.headers)
        assert (dead.key, dead.value, headers["trace"]) == (b"k", b'{"to":"bob"}', b"7f")
        assert headers["redbroker-attempt"] == b"3"
        assert headers["redbroker-cause"] == b"ValueError: no such mailbox"
        assert (headers["redbroker-origin"] or b"").startswith(f"emails/{sent.partition}/{sent.offset}/".encode())
        await t.advance(3600)
        assert len(seen) == len(t.failures) == 3
        [health] = app.health()["queues"]
        assert (health["handled"], health["retried"], health["dead"]) == (0, 2, 1)


async def test_advance_finishes_the_jobs_that_can_run_now_and_runs_each_retry_at_its_time() -> None:
    app = RedBroker()
    seen = list[tuple[str, float]]()
    jobs = app.queue("jobs", value=str, retry=Retry(attempts=3, backoff_s=1))

    @jobs.worker
    def fail(name: str) -> None:
        time.sleep(0.02)
        seen.append((name, host_of(app).declared.sender.clock.now_ms() / 1000 - began_s))
        raise ValueError(name)

    async with app.test() as t:
        began_s = host_of(app).declared.sender.clock.now_ms() / 1000
        await jobs.send("settled")
        await t.settle()
        await t.advance(10)
        await jobs.send("sent just before")
        await t.advance(10)
        assert len(await t.records("jobs.dlq")) == 2
    assert seen == [("settled", at) for at in (0, 1, 3)] + [("sent just before", at) for at in (10, 11, 13)]


async def test_a_job_that_is_not_retried_becomes_a_dead_letter_at_once() -> None:
    app, _, _ = service(retry=Retry(on=(OSError,)), dlq="graves")
    async with app.test() as t:
        await t.send("emails", Email("bob"))
        assert len(await t.records("graves")) == 1


async def test_a_worker_can_say_when_to_run_the_job_again() -> None:
    app = RedBroker()
    seen = list[int]()

    @app.queue("emails", value=str, retry=Retry(attempts=2, on=(OSError,))).worker
    async def send(to: str, job: Job) -> None:
        seen.append(job.attempt)
        raise TryAgain("2m")

    async with app.test() as t:
        await t.send("emails", "ann")
        await t.advance(119)
        assert seen == [1]
        await t.advance(1)
        assert seen == [1, 2]
        assert len(await t.records("emails.dlq")) == 1


async def test_without_dlq_the_last_failure_is_logged(caplog: pytest.LogCaptureFixture) -> None:
    app, _, seen = service(dlq=None, retry=Retry(attempts=1))
    async with app.test() as t:
        await t.send("emails", Email("bob"))
        assert t.engine.topics.get("emails.dlq") is None
        assert app.health()["queues"][0]["dead"] == 1
        await t.advance(3600)
        assert len(seen) == 1
        assert t.failures
    [line] = [each.message for each in caplog.records if each.levelno == logging.ERROR]
    assert "failed for the last time. To keep such jobs, set dlq=True. The error: ValueError: no such mailbox" in line


async def test_a_job_that_cannot_be_decoded_is_tried_again_and_becomes_a_dead_letter() -> None:
    app, _, seen = service()
    async with app.test() as t:
        await app.send_bytes("emails", b"{")
        await t.send("emails", Email("ann"))
        assert not await t.records("emails.dlq"), "another process may know the type"
        await t.advance(30)
        [dead] = await t.records("emails.dlq")
        assert dead.value == b"{"
        assert seen == [("ann", 1)]
        assert "cannot be decoded" in str(t.failures[0][1])


async def test_a_dead_letter_that_is_sent_again_has_all_attempts() -> None:
    app, _, seen = service(retry=Retry(attempts=2, backoff_s=1))
    async with app.test() as t:
        await t.send("emails", Email("bob"))
        await t.advance(1)
        [dead] = await t.records("emails.dlq")
        seen.clear()
        await t.send("emails", Email("bob"), headers=dead.headers)
        await t.advance(1)
        assert seen == [("bob", 1), ("bob", 2)]
        assert len({dict(each.headers)["redbroker-origin"] for each in await t.records("emails.dlq")}) == 1


async def test_a_job_is_cancelled_after_timeout_s() -> None:
    app = RedBroker()
    emails = app.queue("emails", value=str, lock="1m", retry=Retry(attempts=1))

    @emails.worker(timeout_s=600)
    async def send(to: str) -> None:
        await asyncio.Event().wait()

    async with app.test() as t:
        await emails.send("ann")
        await t.advance(601)
        [(_, error)] = t.failures
        assert "took longer than timeout_s (600)" in str(error)


async def test_functions_that_are_not_async_run_in_threads() -> None:
    app = RedBroker()
    together = threading.Barrier(3, timeout=5)

    @app.queue("emails", value=str, partitions=1).worker(concurrency=3)
    def send(to: str) -> None:
        together.wait()

    async with app.test() as t:
        await asyncio.gather(*(app.send("emails", "ann") for _ in range(3)))
        await t.settle()


async def test_a_job_does_not_inherit_context_variables() -> None:

    user = ContextVar("user", default="")
    seen = list[str]()
    app = RedBroker()

    @app.queue("emails", value=str, partitions=1).worker(concurrency=1)
    async def send(to: str) -> None:
        seen.append(user.get())
        user.set(to)

    async with app.test() as t:
        await asyncio.gather(*(app.send("emails", "ann") for _ in range(3)))
        await t.settle()
        assert seen == ["", "", ""]


async def test_workers_with_kafka_clients_get_the_configs_of_the_queue_unless_they_were_changed() -> None:
    app, _, _ = service(lock="2m")
    async with app.test() as t:
        found = t.engine.topics.configs.group_settings("emails")
        assert (found.group_share_auto_offset_reset, found.group_share_delivery_count_limit) == ("earliest", 25)
        assert found.group_share_record_lock_duration_ms == 120_000
        await t.engine.topics.configs.change_group("emails", {"share.delivery.count.limit": "7"})
        await app.queues["emails"].begin()
        assert t.engine.topics.configs.group_settings("emails").group_share_delivery_count_limit == 7


async def test_jobs_of_a_transaction_run_after_its_commit() -> None:
    app = RedBroker()
    seen = list[int]()
    jobs = app.queue("jobs", value=int)

    @jobs.worker
    async def add(number: int) -> None:
        seen.append(number)

    async with app.test() as t:
        producer = TransactionalProducer(t.engine)
        topic = t.engine.topics.get("jobs")
        assert topic is not None
        for number, commit in ((1, False), (2, True)):
            await producer.begin()
            await producer.write(topic, 0, str(number).encode())
            await t.settle()
            assert seen == [], "the transaction is open"
            await producer.end(commit=commit)
            await t.settle()
        assert seen == [2]


@pytest.mark.parametrize("unique", [42, ""])
async def test_wrong_texts_for_unique_are_rejected(unique: Any) -> None:
    app, emails, _ = service()
    async with app.test():
        with pytest.raises(
            ValueError, match=f"unique = {unique!r} is wrong: it is a string, as in unique='invoice-42'"
        ):
            await emails.send(Email("ann"), unique=unique)


def test_wrong_arguments_are_rejected() -> None:
    app = RedBroker("redis://localhost:1")
    with pytest.raises(ValueError, match="lock = 'two' is wrong: expected a time with a unit"):
        app.queue("emails", lock="two")
    with pytest.raises(ValueError, match=r'lock = 0\.5 is wrong: the minimum is "1s"'):
        app.queue("emails", lock=0.5)
    with pytest.raises(TypeError, match=r"retry = 3 is wrong: it is a Retry, as in Retry\(attempts=3\)"):
        app.queue("emails", retry=3)  # type: ignore[arg-type]
    with pytest.raises(ValueError, match="dlq = 'emails' is wrong"):
        app.queue("emails", dlq="emails")
    emails = app.queue("emails", value=str)
    with pytest.raises(ValueError, match=r"declared twice. Fix: declare it once, and use app.queues\['emails'\]"):
        app.queue("emails")
    with pytest.raises(ValueError, match="concurrency = 0 is wrong"):
        emails.worker(concurrency=0)(print)
    with pytest.raises(ValueError, match="timeout_s = 0 is wrong"):
        emails.worker(timeout_s=0)(print)
    with pytest.raises(TypeError, match="needs a, b, but a handler is called with the value and, at most, a `Job`"):

        @emails.worker
        async def send(to: str, a: int, b: int) -> None: ...

    emails.worker(functools.partial(print, "to"))
    with pytest.raises(ValueError, match="Queue 'emails' has a worker already"):
        emails.worker(print)


def test_a_worker_must_take_the_values_of_its_queue() -> None:
    class Reminder(Email):
        pass

    def pay(invoice: Invoice) -> None: ...
    def send(mail: Email, job: Job) -> None: ...

    app = RedBroker("redis://localhost:1")
    with pytest.raises(TypeError, match=r"pay takes Invoice, but the queue has values of Email\."):
        app.queue("emails", value=Email).worker(pay)
    app.queue("reminders", value=Reminder).worker(send)
    app.queue("any", value=dict).worker(pay)


async def test_a_worker_cannot_be_added_later() -> None:
    app = RedBroker()
    emails = app.queue("emails", value=str)
    async with app.test():
        with pytest.raises(RuntimeError, match="register it before the app starts"):
            emails.worker(print)


# --- jobs that wait for their time ------------------------------------------------------------------------------


async def test_a_delayed_job_starts_at_its_time() -> None:
    app, emails, seen = service()
    async with app.test() as t:
        await emails.send(Email("ann"), delay="30m")
        await emails.send(
            Email("eve"), at=datetime.fromtimestamp(host_of(app).declared.sender.clock.now_ms() / 1000 + 3600, UTC)
        )
        await emails.send(Email("joe"), at=datetime(2020, 1, 1, tzinfo=UTC))
        await t.settle()
        assert seen == [("joe", 1)]
        await t.advance(1799)
        assert seen == [("joe", 1)]
        await t.advance(1)
        assert seen == [("joe", 1), ("ann", 1)]
        await t.advance(1800)
        assert seen == [("joe", 1), ("ann", 1), ("eve", 1)]


async def test_a_unique_job_is_sent_once_until_it_is_finished() -> None:
    app, emails, seen = service()
    async with app.test() as t:
        first = await emails.send(Email("ann"), delay="1h", unique="invoice")
        second = await emails.send(Email("eve"), unique="invoice")
        assert (first.is_new, second.is_new, second.id) == (True, False, first.id)
        await t.advance(3600)
        assert seen == [("ann", 1)]
        assert (await emails.send(Email("bob"), unique="invoice")).is_new
        await t.settle()
        assert not (await emails.send(Email("eve"), unique="invoice")).is_new, "it waits for its retry"
        await t.advance(30)
        assert (await emails.send(Email("eve"), unique="invoice")).is_new, "it is a dead letter"
        assert t.failures


async def test_unique_jobs_stay_unique_if_the_topic_grows() -> None:
    app = RedBroker()
    jobs = app.queue("jobs", value=str, partitions=2)
    async with app.test() as t:
        names = [f"invoice-{number}" for number in range(8)]
        for name in names:
            await jobs.send(name, delay="1h", unique=name)
        await t.engine.topics.grow("jobs", 5)
        assert not any([(await jobs.send(name, unique=name)).is_new for name in names])
        assert all([await jobs.cancel(name) for name in names])
        await t.advance(3600)
        assert await t.records("jobs") == []


async def test_a_waiting_job_can_be_cancelled() -> None:
    app, emails, seen = service(priorities=True)
    async with app.test() as t:
        for priority in PRIORITIES:
            await emails.send(Email("ann"), delay="1h", unique="invoice", priority=priority)
        assert await emails.cancel("invoice")
        assert not await emails.cancel("invoice")
        await t.advance(7200)
        assert seen == []


async def test_a_job_can_be_cancelled_unless_it_runs() -> None:
    app = RedBroker()
    seen = list[tuple[str, int]]()
    ends = asyncio.Event()
    jobs = app.queue("jobs", value=str, retry=Retry(attempts=3, backoff_s=10))

    @jobs.worker(concurrency=1)
    async def work(name: str, job: Job) -> None:
        seen.append((name, job.attempt))
        await ends.wait()
        raise ValueError("again")

    async with app.test() as t:
        await jobs.send("first", unique="first")
        await until(lambda: seen)
        for name in ("second", "third"):
            await jobs.send(name, unique=name)
        assert not await jobs.cancel("first"), "it runs"
        assert await jobs.cancel("second"), "it waits for a free worker"
        ends.set()
        await t.settle()
        assert seen == [("first", 1), ("third", 1)]
        assert await jobs.cancel("third"), "it waits for its next attempt"
        assert (await jobs.send("new", unique="third", delay="1h")).is_new
        for _ in range(2):
            await t.advance(30)
        assert seen == [("first", 1), ("third", 1), ("first", 2), ("first", 3)]
        assert len(await t.records("jobs.dlq")) == 1
        assert t.failures


async def test_the_id_of_a_job_is_the_same_for_sender_and_worker() -> None:
    app = RedBroker()
    seen = []
    emails = app.queue("emails", value=str)

    @emails.worker
    async def send(to: str, job: Job) -> None:
        seen.append((job.id, job.headers, job.key, job.sent_at.timestamp() * 1000))

    async with app.test() as t:
        began_ms = host_of(app).declared.sender.clock.now_ms()
        sent = [
            await emails.send("ann", key="k", headers={"a": "b"}),
            await emails.send("ann", key="k", headers={"a": "b"}, result=True),
            await emails.send("ann", key="k", headers={"a": "b"}, delay=10),
        ]
        await t.advance(10)
        assert sorted(each[0] for each in seen) == sorted(each.id for each in sent)
        for _, headers, key, sent_ms in seen:
            assert (headers, key) == ([("a", b"b")], "k")
            assert sent_ms == began_ms


# --- schedules ---------------------------------------------------------------------------------------------------


async def test_a_schedule_sends_a_job_each_time() -> None:
    app, emails, seen = service()
    emails.every("0 3 * * *", Email("all"), unique="newsletter", tz="Europe/Berlin")
    emails.every("12h", Email("half"), unique="half")
    async with app.test() as t:  # its clock begins at 2026-01-01 00:00 UTC
        await t.advance(2 * 3600 - 1)
        assert seen == []
        await t.advance(1)
        assert seen == [("all", 1)]
        await t.advance(3 * 86400)
        assert sorted(seen) == [("all", 1)] * 4 + [("half", 1)] * 6
        assert await emails.cancel("newsletter")
        assert await emails.cancel("half")
        await t.advance(86400)
        assert len(seen) == 10


async def test_a_schedule_that_is_sent_again_keeps_its_next_time() -> None:
    app, emails, seen = service()
    async with app.test() as t:
        await emails.send(Email("ann"), every="0 3 * * *", unique="nightly")
        await t.advance(2 * 3600)
        await emails.send(Email("eve"), every="0 3 * * *", unique="nightly")
        await t.advance(3600)
        assert seen == [("eve", 1)]
        await emails.send(Email("joe"), every="0 4 * * *", unique="nightly")
        await t.advance(86400)
        assert seen == [("eve", 1), ("joe", 1)]


async def test_a_schedule_continues_after_the_clock_of_redis_was_wrong() -> None:
    app, emails, seen = service()
    async with app.test() as t:
        await emails.send(Email("ann"), every="0 3 * * *", unique="nightly")
        topic = t.engine.topics.all()["emails"]
        stored = await t.engine.part(JobParts).schedules.load_next(topic)
        wrong = stored["nightly"]._replace(next_ms=stored["nightly"].next_ms + 300 * 86_400_000)
        assert await t.engine.part(JobParts).schedules.store(topic, "nightly", wrong, stored["nightly"])
        await emails.send(Email("ann"), every="0 3 * * *", unique="nightly")  # as each start of the app does
        await t.advance(2 * 86400)
        assert seen == [("ann", 1)]


# --- results -----------------------------------------------------------------------------------------------------


@dataclass
class Sum:
    total: int


async def test_the_sender_receives_the_result_or_the_error() -> None:
    app = RedBroker()
    sums = app.queue("sums", value=list[int], retry=Retry(attempts=2, backoff_s=1))

    @sums.worker
    async def add(numbers: list[int]) -> Sum | None:
        if not numbers:
            raise ValueError("no numbers")
        return Sum(sum(numbers)) if sum(numbers) else None

    async with app.test() as t:
        sent = await sums.send([1, 2], result=True)
        assert await sent.result(5) == Sum(3)
        assert await (await sums.send([0], result=True)).result(5) is None
        failed = await sums.send([], result=True)
        with pytest.raises(TimeoutError, match=f"Job {failed.id} of queue sums has no result after 0.1 s"):
            await failed.result(0.1)
        await t.advance(1)
        with pytest.raises(JobError, match="ValueError: no numbers"):
            await failed.result(5)
        with pytest.raises(RuntimeError, match="result=True"):
            await (await sums.send([1])).result()


# --- priorities --------------------------------------------------------------------------------------------------


async def test_jobs_with_a_high_priority_come_first(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(fetcher, "PREFETCH_MAX", 0)  # else, the speed of the machine decides how many jobs a turn has
    app = RedBroker()
    seen = list[str]()
    free = asyncio.Event()
    emails = app.queue("emails", value=str, partitions=1, priorities=True)

    @emails.worker(concurrency=1)
    async def send(priority: str) -> None:
        seen.append(priority)
        await free.wait()

    async with app.test() as t:
        await emails.send("first", priority="low")
        await until(lambda: seen)
        for priority in reversed(PRIORITIES):
            await asyncio.gather(*(emails.send(priority, priority=priority) for _ in range(20)))
        free.set()
        await t.settle()
    assert [seen[1:22].count(priority) for priority in PRIORITIES] == [16, 4, 1]
    assert [seen.count(priority) for priority in PRIORITIES] == [20] * 3


async def test_a_queue_without_priorities_rejects_them() -> None:
    _, emails, _ = service()
    with pytest.raises(ValueError, match=r'The queue has no priorities\. Fix: app.queue\("emails", priorities=True\)'):
        await emails.send(Email("ann"), priority="high")
    with pytest.raises(ValueError, match="priority = 'urgent' is wrong: high, normal or low"):
        await emails.send(Email("ann"), priority="urgent")  # type: ignore[arg-type]


# --- finished jobs -----------------------------------------------------------------------------------------------


async def test_finished_jobs_are_deleted_after_keep_and_others_never() -> None:
    app, emails, _ = service(partitions=1, keep="1h", retry=Retry(attempts=2, backoff_s=86400, backoff_max_s=86400))
    async with app.test() as t:
        for to in ("ann", "bob", "eve"):
            await emails.send(Email(to))
        await t.advance(1800)
        assert len(await t.records("emails")) == 3
        await t.advance(3600)
        assert await t.sent("emails") == [Email("bob")]  # it keeps no later job
        await t.advance(86400)
        assert await t.sent("emails") == []
        assert len(await t.records("emails.dlq")) == 1


@pytest.mark.parametrize("name", ["job-id", "job-result", "job-unique"])
async def test_a_job_with_a_reserved_header_runs_with_one_warning(name: str, caplog: pytest.LogCaptureFixture) -> None:
    warn_once.cache_clear()
    app, emails, seen = service()
    emails.every("1h", Email("ann"), unique="news", headers={name: "x"})
    async with app.test() as t:
        await emails.send(Email("now"), headers={name: "x"})
        for headers in ({name: "x"}, [(name, b"x")], iter([("trace", "1"), (name, None)])):
            await emails.send(Email("later"), headers=headers, delay=1)
        await t.advance(2)
        records = await t.records("emails")
    assert [to for to, _ in seen if to != "ann"] == ["now", "later", "later", "later"]
    assert sum((name, b"x") in record.headers for record in records) == 3
    assert caplog.text.count(f"{name} is reserved") == 1


async def test_reserved_headers_change_neither_the_result_nor_the_cancellation_of_a_job() -> None:
    app, emails, seen = service()
    headers = {"job-id": "order-7", "job-result": "1", "job-unique": "other"}
    async with app.test() as t:
        sent = await emails.send(Email("ann"), headers=headers, result=True)
        await emails.send(Email("ben"), headers=headers, unique="ben", delay=1)
        assert await emails.cancel("ben")
        await t.advance(2)
        assert (await sent.status()).state == "succeeded"
    assert seen == [("ann", 1)]


async def test_the_headers_of_another_job_with_a_result_are_rejected() -> None:
    app, emails, _ = service()
    async with app.test() as t:
        await emails.send(Email("ann"), result=True)
        [record] = await t.records("emails")
        with pytest.raises(ValueError, match="those of another job"):
            await emails.send(Email("ben"), headers=record.headers)
