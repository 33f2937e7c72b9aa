"""A part of an app that makes no progress says so: in `health()`, in the metrics, and in the log.

The referee is the fault itself. A test breaks one step for a known time, and knows what must be reported when.
"""

import asyncio
import contextlib
import itertools
import random
from collections.abc import AsyncIterator, Callable
from typing import Any
from unittest import mock

import pytest
from prometheus_client import CollectorRegistry

from redbroker import Admin, RedBroker, TopicPartition
from redbroker.app.handlers.committer import Committer
from redbroker.app.handlers.reader import RecordReader
from redbroker.app.handlers.runner import SubscriptionRunner
from redbroker.app.wiring.engine import open_engine
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.engine.groups.groups import Groups
from redbroker.engine.groups.offsets import Offsets
from redbroker.engine.log.log import Log
from redbroker.engine.shares.shares import SharePartition
from redbroker.engine.transactions.transactions import Transactions
from redbroker.features.jobs.storage.schedules import Schedules
from redbroker.features.streams.storage.stored_task import StoredTask
from redbroker.settings.config import Settings
from tests.support.apps import instance_of
from tests.support.broken_runners import break_runner
from tests.support.failures import reject_batches
from tests.support.remote_engines import redirect
from tests.support.repetitions import in_long
from tests.support.servers import Server
from tests.support.truncation import save_log, truncate_log
from tests.support.virtual_redis import block_loop
from tests.support.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]

REPORTED_WITHIN_S = 18
"""The limit of a step, the time until an idle partition is read again, and two observations."""
NEVER_REPORTED_S = 4


class Fault:
    """Makes calls of the engine hang or fail while it is on."""

    def __init__(self, patch: pytest.MonkeyPatch, *, hangs: bool) -> None:
        self._patch = patch
        self._hangs = hangs
        self._is_over = asyncio.Event()
        self._is_over.set()

    @contextlib.asynccontextmanager
    async def on(self) -> AsyncIterator[None]:
        self._is_over.clear()
        try:
            yield
        finally:
            self._is_over.set()

    def break_method(self, owner: object, name: str) -> None:
        method = getattr(owner, name)

        async def broken(*arguments: Any, **keywords: Any) -> Any:
            if self._hangs:
                await self._is_over.wait()
            elif not self._is_over.is_set():
                raise KafkaError(ErrorCode.NOT_LEADER_OR_FOLLOWER, "The test has broken it.")
            return await method(*arguments, **keywords)

        self._patch.setattr(owner, name, broken)

    def break_reads(self) -> None:
        """Let all reads hang, or fail those of partition 1 while those of partition 0 succeed."""
        if self._hangs:
            self.break_method(Log, "read")
            return
        read = Log.read
        error = KafkaError(ErrorCode.NOT_LEADER_OR_FOLLOWER, "The test has broken it.")

        async def broken(log: Log, reads: Any, **keywords: Any) -> Any:
            results = await read(log, reads, **keywords)
            if self._is_over.is_set():
                return results
            return [error if request.partition == 1 else result for request, result in zip(reads, results, strict=True)]

        self._patch.setattr(Log, "read", broken)


class Service:
    """An app with one handler, queue or stream, named `orders`, that has two partitions."""

    def __init__(self, url: str, kind: str, *, work_s: float = 0, **options: Any) -> None:
        self.app = RedBroker(url, application_id="orders")
        self.done = set[int]()
        self._kind = kind
        self._sent_count = 0
        self._registry = CollectorRegistry()
        self.app.metrics(self._registry)

        async def work(number: int) -> int:
            await asyncio.sleep(work_s)
            self.done.add(number)
            return number

        self.app.topic("results", value=int, partitions=1)
        if kind == "queue":
            self.app.queue("orders", value=int, partitions=2).worker(work)
            return
        orders = self.app.topic("orders", value=int, partitions=2)
        if kind == "stream":
            self.app.stream("orders").map_async(work).to("results")
        else:
            orders.subscribe(group="orders", to="results", exactly_once=kind == "exactly_once", **options)(work)

    async def run_for(self, seconds: float) -> None:
        """Send a record to each partition every second."""
        for _ in range(round(seconds)):
            for partition in (0, 1):
                await self.app.send("orders", self._sent_count, partition=partition)
                self._sent_count += 1
            await asyncio.sleep(1)

    def has_done_all(self) -> bool:
        return len(self.done) == self._sent_count

    @property
    def health(self) -> dict[str, Any]:
        health = self.app.health()
        [part] = health["subscriptions"] or health["queues"] or [health["streams"]]
        return dict(part)

    def scrape(self, name: str, **labels: str) -> float | None:
        if self._kind == "stream":
            return self._registry.get_sample_value(f"redbroker_streams_{name}", {"application": "orders", **labels})
        labels |= {"topic": "orders", "group": "orders"}
        return self._registry.get_sample_value(f"redbroker_client_{name}", labels)


def find_warnings(caplog: pytest.LogCaptureFixture, step: str = "") -> list[str]:
    return [message for message in caplog.messages if f"{step}' has made no progress" in message]


BREAKS: dict[tuple[str, str], Callable[[Fault], None]] = {
    ("handler", "read"): Fault.break_reads,
    ("queue", "read"): Fault.break_reads,
    ("stream", "read"): Fault.break_reads,
    ("handler", "commit"): lambda fault: fault.break_method(Offsets, "commit"),
    ("exactly_once", "commit"): lambda fault: fault.break_method(Transactions, "end"),
    ("queue", "commit"): lambda fault: fault.break_method(SharePartition, "acknowledge"),
    ("stream", "commit"): lambda fault: fault.break_method(StoredTask, "commit"),
    ("handler", "join"): lambda fault: fault.break_method(Groups, "consumer_heartbeat"),
    ("queue", "join"): lambda fault: fault.break_method(Groups, "share_heartbeat"),
}
QUICK_WITH_KAFKA = {("handler", "read", False), ("exactly_once", "commit", True), ("queue", "commit", False)}


def list_faults() -> list[Any]:
    """Return the storage, the kind of service, the broken step, and whether it hangs, for each case."""
    faults: list[Any] = []
    for (kind, step), hangs in itertools.product(BREAKS, (False, True)):
        if (kind, step, hangs) == ("stream", "commit", False):  # the method itself repeats a commit that fails
            continue
        faults.append(("redis", kind, step, hangs))
        if (kind, step, hangs) in QUICK_WITH_KAFKA:
            faults.append(("kafka", kind, step, hangs))
        elif kind != "stream":
            faults += in_long(("kafka", kind, step, hangs))
    return faults


@pytest.mark.parametrize(("storage", "kind", "step", "hangs"), list_faults())
async def test_a_broken_step_is_reported_for_as_long_as_it_lasts(
    valkey: Server,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    storage: str,
    kind: str,
    step: str,
    hangs: bool,
) -> None:
    if storage == "kafka":
        redirect(monkeypatch, valkey, kafka=None)
    fault = Fault(monkeypatch, hangs=hangs)
    BREAKS[kind, step](fault)
    service = Service(valkey.url, kind)
    dice = random.Random(f"{storage} {kind} {step} {hangs}")
    async with service.app:
        await service.run_for(dice.uniform(2, 6))
        async with fault.on():
            await service.run_for(dice.uniform(1, NEVER_REPORTED_S))
        await service.run_for(12)
        assert not find_warnings(caplog)

        async with fault.on():
            await service.run_for(REPORTED_WITHIN_S + dice.uniform(0, 5))
            stalls = [stall for stall in service.health["stalls"] if stall["step"] == step]
            assert stalls and 10 <= stalls[0]["seconds"] <= REPORTED_WITHIN_S + 6
            if step == "read" and not hangs:
                assert [stall["partition"] for stall in stalls] == ["orders:1"]
            if storage == "redis" and not hangs:
                assert "The test has broken it" in stalls[0]["reason"]
            assert not service.app.health()["progressing"]
            assert service.app.health()["healthy"], "a restart does not help"
            assert service.scrape("stalled_seconds", step=step) == stalls[0]["seconds"]
            assert (service.scrape("lag_records") or 0) >= 1
            assert (service.scrape("lag_seconds") or 0) >= 10
            assert len(find_warnings(caplog, step)) == 1

        await until(lambda: service.has_done_all() and service.app.health()["progressing"], 60)
        assert service.scrape("stalled_seconds", step=step) == 0


@pytest.mark.parametrize("kind", ["handler", "exactly_once", "queue", "stream"])
@pytest.mark.parametrize("storage", ["redis", "kafka"])
async def test_slow_work_an_idle_topic_and_a_blocked_loop_are_no_stalls(
    valkey: Server, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, kind: str, storage: str
) -> None:
    if storage == "kafka" and kind != "stream":
        redirect(monkeypatch, valkey, kafka=None)
    service = Service(valkey.url, kind, work_s=15)
    async with service.app:
        await service.run_for(2)
        await until(service.has_done_all, 100)
        await asyncio.sleep(70)
        block_loop(20)
        await asyncio.sleep(15)
        assert service.app.health()["progressing"]
        assert service.scrape("lag_records") == 0
        assert not any(service.health["reruns"].values())
    assert not find_warnings(caplog)


async def test_a_handler_that_hangs_is_logged_every_minute(valkey: Server, caplog: pytest.LogCaptureFixture) -> None:
    service = Service(valkey.url, "handler", work_s=1_000, stuck_after_s=20, drain_s=0)
    async with service.app:
        await service.run_for(1)
        await asyncio.sleep(15)
        assert service.app.health()["progressing"]
        await asyncio.sleep(140)
        assert [stall["step"] for stall in service.health["stalls"]] == ["handle", "handle"]
    warnings = find_warnings(caplog, "handle")
    assert len(warnings) == 3 and all("(and 1 more)" in warning for warning in warnings)


@pytest.mark.parametrize(("stuck_after_s", "causes"), [(300, ["long_call"]), (600, [])])
async def test_a_long_call_is_listed_after_a_minute_unless_it_is_expected(
    valkey: Server, caplog: pytest.LogCaptureFixture, stuck_after_s: int, causes: list[str]
) -> None:
    service = Service(valkey.url, "handler", work_s=1_000, stuck_after_s=stuck_after_s, drain_s=0)
    async with service.app:
        troubles = instance_of(service.app).connection._troubles
        await service.run_for(1)
        await asyncio.sleep(50)
        assert not troubles.list_lasting()
        await asyncio.sleep(15)
        assert [trouble.cause for trouble in troubles.list_lasting()] == causes
        assert service.app.health()["progressing"]
    assert not find_warnings(caplog, "handle")


async def test_records_that_cannot_be_sent_are_a_stall(valkey: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    app = RedBroker(valkey.url)
    orders = app.topic("orders", value=int, partitions=1)
    async with app.sending():
        with monkeypatch.context() as patch:
            patch.setattr(Log, "submit_batch", reject_batches(ErrorCode.NOT_ENOUGH_REPLICAS, "The test has broken it."))
            sending = asyncio.create_task(orders.send(1))
            await asyncio.sleep(REPORTED_WITHIN_S)
            [stall] = app.health()["sending"]["stalls"]
            assert (stall["step"], stall["partition"]) == ("send", "orders:0") and "broken" in stall["reason"]
            assert app.health()["healthy"] and not app.health()["progressing"]
        await sending
        await until(lambda: app.health()["progressing"])


@pytest.mark.parametrize("storage", ["redis", "kafka"])
async def test_a_schedule_that_cannot_send_is_a_stall(
    valkey: Server, monkeypatch: pytest.MonkeyPatch, storage: str
) -> None:
    if storage == "kafka":
        redirect(monkeypatch, valkey, kafka=None)
    fault = Fault(monkeypatch, hangs=False)
    fault.break_method(Schedules, "fire_unless_busy")
    app = RedBroker(valkey.url)
    ticks = app.queue("ticks", value=int)
    ticks.every("2s", 1, unique="tick")

    @ticks.worker
    async def work(number: int) -> None:
        pass

    async with app:
        async with fault.on():
            await asyncio.sleep(REPORTED_WITHIN_S)
            [stall] = app.health()["queues"][0]["stalls"]
            assert (stall["step"], stall["partition"]) == ("send", "ticks:0") and "scheduled jobs" in stall["reason"]
            assert app.health()["healthy"] and not app.health()["progressing"]
        await until(lambda: app.health()["progressing"], 30)


@pytest.mark.parametrize("storage", ["redis", "kafka"])
async def test_a_queue_whose_topic_is_deleted_is_stalled_until_it_is_back(
    valkey: Server, monkeypatch: pytest.MonkeyPatch, storage: str
) -> None:
    if storage == "kafka":
        redirect(monkeypatch, valkey, kafka=None)
    service = Service(valkey.url, "queue")
    async with service.app, Admin(valkey.url) as admin:
        await service.run_for(2)
        await admin.delete_topic("orders")
        await asyncio.sleep(2 * REPORTED_WITHIN_S)
        assert ("read", "orders:0") in [(stall["step"], stall["partition"]) for stall in service.health["stalls"]]
        assert not service.app.health()["progressing"]
        await admin.create_topic("orders", 2)
        await until(lambda: service.app.health()["progressing"], 60)


@pytest.mark.parametrize("part", [Committer, RecordReader])
@pytest.mark.parametrize("drain_is_cancelled", [False, True])
async def test_a_subscription_whose_task_is_cancelled_has_failed_and_starts_again(
    valkey: Server, monkeypatch: pytest.MonkeyPatch, part: type, drain_is_cancelled: bool
) -> None:
    async def end_cancelled(_: object) -> None:
        raise asyncio.CancelledError

    async def drain_and_end_cancelled(runner: SubscriptionRunner) -> None:
        await drain(runner)
        raise asyncio.CancelledError

    drain = SubscriptionRunner._drain
    service = Service(valkey.url, "handler")
    with monkeypatch.context() as patch:
        patch.setattr(part, "run", end_cancelled)
        if drain_is_cancelled:
            patch.setattr(SubscriptionRunner, "_drain", drain_and_end_cancelled)
        async with service.app:
            await service.run_for(REPORTED_WITHIN_S)
            health = service.app.health()
            assert not health["healthy"] and "although the app does not stop" in health["failure"]
            assert [stall["step"] for stall in service.health["stalls"]] == ["run"]
            assert service.health["lag_records"] >= 1
            patch.undo()
            await until(lambda: service.has_done_all() and service.app.health()["progressing"], 60)
            assert service.scrape("reruns_total", cause="restart") == 5  # after 1, 2, 4, 8 and 16 s


async def test_a_failure_without_a_message_has_the_name_of_its_class(
    valkey: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    app = RedBroker(valkey.url)
    orders = app.topic("orders", value=int)
    orders.subscribe(group="billing")(print)
    break_runner(monkeypatch, mock.Mock(side_effect=ConnectionError))
    async with app:
        await orders.send(1)
        await until(lambda: not app.health()["healthy"])
        assert app.health()["failure"] == "ConnectionError"
        assert app.health()["subscriptions"][0]["lag_records"] >= 1


@pytest.mark.parametrize("kind", ["handler", "stream"])
async def test_lost_partitions_are_counted_each_time(valkey: Server, kind: str) -> None:
    service = Service(valkey.url, kind, work_s=5)
    async with service.app:
        for times in (1, 2):
            await service.run_for(2)
            await lose_session(valkey)
            await asyncio.sleep(30)
            assert service.scrape("reruns_total", cause="lost_partition") == 2 * times
        if kind == "handler":
            assert service.health["reruns"]["interrupted"] == 4


async def lose_session(valkey: Server) -> None:
    """Let the group reject the next heartbeat, as it does after it has removed the member."""

    async def reject(*_: Any) -> None:
        patch.undo()
        raise KafkaError(ErrorCode.UNKNOWN_MEMBER_ID, "The test has removed it.")

    patch = pytest.MonkeyPatch()
    patch.setattr(Groups, "consumer_heartbeat", reject)


async def test_failed_commits_are_counted_and_the_last_one_is_logged(
    valkey: Server, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    fault = Fault(monkeypatch, hangs=False)
    fault.break_method(Offsets, "commit")
    service = Service(valkey.url, "handler")
    async with fault.on(), service.app:
        await service.run_for(25)
        assert service.health["reruns"]["failed_commit"] == 2  # each has retries for 10.5 s
    assert any("the last commit has failed" in message for message in caplog.messages)


@pytest.mark.parametrize("storage", ["redis", "kafka"])
async def test_each_lost_lock_is_counted_and_logged(
    valkey: Server, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, storage: str
) -> None:
    if storage == "kafka":
        redirect(monkeypatch, valkey, kafka=None)
    blocked = RedBroker(valkey.url)
    mails = blocked.queue("mails", value=int, lock="2s", partitions=1)
    other = RedBroker(valkey.url)
    began = list[int]()
    repeated = list[int]()

    @mails.worker(concurrency=2)
    async def hang(number: int) -> None:
        began.append(number)
        await asyncio.Event().wait()

    @other.queue("mails", value=int, lock="2s", partitions=1).worker
    async def deliver(number: int) -> None:
        repeated.append(number)

    async with blocked:
        for count in (2, 4, 6):
            await mails.send(count - 2)
            await mails.send(count - 1)
            await until(lambda count=count: len(began) == count)
            async with other:
                await asyncio.sleep(1)
                renewals = Fault(monkeypatch, hangs=True)
                [locked_partition] = instance_of(blocked).jobs[0]._locks.partitions
                renewals.break_method(locked_partition, "renew")
                async with renewals.on():
                    await until(lambda count=count: len(repeated) == count)
                assert other.health()["queues"][0]["reruns"]["expired_lock"] == 2
            await asyncio.sleep(2)
            assert blocked.health()["queues"][0]["reruns"]["lost_lock"] == count
    warnings = [message for message in caplog.messages if "may run twice" in message]
    assert [message.endswith("(and 1 more like this)") for message in warnings] == [False, True, True]


@pytest.mark.parametrize("kind", ["handler", "stream"])
async def test_a_truncated_log_is_counted(valkey: Server, kind: str) -> None:
    service = Service(valkey.url, kind)
    partition = TopicPartition("orders", 0)
    async with service.app, open_engine(Settings(storage_url=valkey.url)) as engine:
        await service.run_for(2)
        await save_log(engine.storage, partition)
        for count in (1, 2):
            await service.run_for(2)
            await truncate_log(engine.storage, partition)
            await service.run_for(10)
            assert service.scrape("reruns_total", cause="truncation") == count


async def test_an_aborted_transaction_is_counted(valkey: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    end = Transactions.end

    async def time_out(transactions: Transactions, name: str, producer: Any, *, commit: bool) -> None:
        monkeypatch.setattr(Transactions, "end", end)
        await end(transactions, name, producer, commit=False)
        raise KafkaError(ErrorCode.INVALID_PRODUCER_EPOCH, "The test has aborted it.")

    monkeypatch.setattr(Transactions, "end", time_out)
    service = Service(valkey.url, "exactly_once")
    async with service.app:
        await service.run_for(3)
        assert service.has_done_all()
        assert service.scrape("reruns_total", cause="aborted_transaction") == 1
