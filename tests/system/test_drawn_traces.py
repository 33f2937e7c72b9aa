"""A trace says what the handlers really did: with drawn services, failures, stops, renames and repairs."""

import asyncio
import itertools
import random
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

import pytest

from redbroker import BatchContext, Context, Job, RedBroker, Retry
from redbroker.admin.dead_letters.dismissing import dismiss
from redbroker.admin.dead_letters.letters import resolve_span
from redbroker.admin.dead_letters.reruns import plan_rerun, rerun
from redbroker.admin.dead_letters.resending import Selection, resend
from redbroker.admin.dead_letters.senders import RedisSender
from redbroker.admin.over_redis import OverRedis
from redbroker.admin.renaming.moving import rename_group
from redbroker.admin.renaming.plan import plan_rename
from redbroker.admin.repeats import check_resend
from redbroker.admin.trace import evidence
from redbroker.admin.trace.lines import Line, Outcome
from redbroker.admin.trace.timeline import build_timeline
from redbroker.app.handlers.commit import finished_retries
from redbroker.app.wiring.admin_extensions import ADMIN_EXTENSIONS
from tests.admin.trace.ledger import UNFINISHED, Ledger, Work
from tests.admin.trace.tracing import search_all, trace
from tests.support.repetitions import seeds
from tests.support.servers import Server

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]

KEYS = ("order-1", "order-2")
QUEUE = "mails"
REST_S = 4.0
"""After this time, a running service has made all attempts, and has committed them."""
STEPS = 30
LAST_STEPS = 3
FAILURE_SHARE = 0.6
FAILURES_MAX = 2
TRACES_AT_ONCE = 4


@dataclass(frozen=True)
class Service:
    """A group or queue, with its own process. Without `attempts`, a record fails only in its first attempts."""

    group: str
    topic: str
    attempts: int | None
    dlq: str | None
    style: str = "plain"
    exactly_once: bool = False
    forwards: bool = False
    keep_order: bool | None = None

    @property
    def dead_letter_topic(self) -> str:
        return self.dlq or f"{self.group}.dlq"


def draw_services(draw: random.Random) -> list[Service]:
    def draw_service(group: str, topic: str, *, forwards: bool = False) -> Service:
        service = Service(
            group=group,
            topic=topic,
            attempts=draw.choice([None, None, 1, 2, 3]),
            dlq=None,
            style=draw.choice(["plain", "plain", "plain", "batch"]),
            exactly_once=draw.random() < 0.3,
            forwards=forwards,
        )
        if service.attempts is None:
            return service
        dlq = draw.choice([f"{topic}.dlq", f"{topic}.dlq", f"failed-in-{group}", None])
        return replace(service, dlq=dlq, keep_order=draw.choice([None, False]))

    others = draw.sample(["stock", "eu.shipping"], draw.randint(1, 2))
    return [
        draw_service("billing", "orders", forwards=True),
        *(draw_service(group, "orders") for group in others),
        draw_service("archive", "invoices"),
        Service(QUEUE, QUEUE, draw.randint(1, 2), draw.choice([f"{QUEUE}.dlq", f"{QUEUE}.dlq", "lost-mails", None])),
    ]


class SlowCluster(OverRedis):
    """Services get on with their work between any two reads of a time line."""

    draw = random.Random()

    async def _pause(self) -> None:
        await asyncio.sleep(self.draw.choice([0] * 30 + [0.01, 0.1, 0.6]))

    async def load_report(self, *args: Any, **options: Any) -> Any:
        await self._pause()
        return await super().load_report(*args, **options)

    async def load_bounds(self, *args: Any, **options: Any) -> Any:
        await self._pause()
        return await super().load_bounds(*args, **options)

    async def read(self, *args: Any, **options: Any) -> Any:
        await self._pause()
        return await super().read(*args, **options)


class Shop:
    """Runs the services, acts as their operator, and writes all that happens into a ledger."""

    def __init__(self, url: str, draw: random.Random) -> None:
        self.url = url
        self.draw = draw
        self.services = {service.group: service for service in draw_services(draw)}
        self.ledger = Ledger()
        self.running: dict[str, AsyncExitStack] = {}
        self.numbers = itertools.count()
        self.changed_keys = asyncio.Queue[str]()
        """Each is traced at once, because mistakes are most likely while its records move on."""
        self.sender = RedBroker(url)
        self.orders = self.sender.topic("orders", key=str, value=str, partitions=2)
        self.mails = self._declare_queue(self.sender)

    @property
    def cluster(self) -> OverRedis:
        return OverRedis(self.sender.connection.engine, ADMIN_EXTENSIONS)

    # --- services ---------------------------------------------------------------------------------------------------

    def _declare_queue(self, app: RedBroker) -> Any:
        service = self.services[QUEUE]
        retry = Retry(service.attempts, backoff_s=0.1)
        return app.queue(QUEUE, value=str, retry=retry, dlq=service.dlq or False, partitions=1)

    def _add_record(self, topic: str, key: str, **work_fields: Any) -> str:
        value = f"{topic}-{next(self.numbers)}"
        groups = [service.group for service in self.services.values() if service.topic == topic]
        self.ledger.add(key, value, {group: Work(**work_fields) for group in groups})
        return value

    def _handle(self, service: Service, value: str, attempt: int) -> str | None:
        may_fail = service.attempts is not None or attempt <= FAILURES_MAX
        if may_fail and self.draw.random() < FAILURE_SHARE:
            error = ValueError(f"failure {next(self.numbers)}")
            self.ledger.fail(value, service.group, error, attempt, is_last=attempt == service.attempts)
            raise error
        self.ledger.succeed(value, service.group)
        return self._add_record("invoices", self.ledger.keys[value]) if service.forwards else None

    def _build_app(self, service: Service) -> RedBroker:
        app = RedBroker(self.url)

        async def handle_job(value: str, job: Job) -> None:
            await asyncio.sleep(self.draw.choice([0, 0.05]))
            self._handle(service, value, job.attempt)

        async def handle_record(value: str, context: Context) -> str | None:
            await asyncio.sleep(self.draw.choice([0, 0.05]))
            return self._handle(service, value, context.attempt)

        async def handle_batch(values: list[str], context: BatchContext) -> None:
            waiting_keys = set()
            for value, record in zip(values, context.records, strict=True):
                if record.key in waiting_keys:
                    continue  # it comes again, after the failed one
                with record:
                    if invoice := self._handle(service, value, record.attempt):
                        await invoices.send(invoice, key=record.key)
                if record.error and service.keep_order is None and record.attempt != service.attempts:
                    waiting_keys.add(record.key)

        if service.group == QUEUE:
            self._declare_queue(app).worker()(handle_job)
            return app
        invoices = app.topic("invoices", key=str, value=str, partitions=2)
        topic = invoices if service.topic == "invoices" else app.topic("orders", key=str, value=str, partitions=2)
        subscribe = partial(
            topic.subscribe,
            group=service.group,
            formerly=False,  # all services have the same name and handlers
            retry=Retry(service.attempts, backoff_s=0.1, keep_order=service.keep_order),
            dlq=service.dlq,
            exactly_once=service.exactly_once,
        )
        if service.style == "batch":
            subscribe(batch=3)(handle_batch)
        else:
            subscribe(to=invoices if service.forwards else None)(handle_record)
        return app

    async def start(self, group: str) -> None:
        stack = self.running[group] = AsyncExitStack()
        await stack.enter_async_context(self._build_app(self.services[group]))

    async def stop_all(self) -> None:
        while self.running:
            _, stack = self.running.popitem()
            await stack.aclose()

    # --- steps ------------------------------------------------------------------------------------------------------

    async def send_order(self) -> None:
        key = self.draw.choice(KEYS)
        value = self._add_record("orders", key)
        await self.orders.send(value, key=key)
        self.changed_keys.put_nowait(key)

    async def send_job(self) -> None:
        key = self.draw.choice(KEYS)
        has_result = self.draw.random() < 0.5
        delay = self.draw.choice([None, None, "300ms", "1h"])
        leaves_trace = has_result or self.services[QUEUE].dlq is not None
        value = self._add_record(QUEUE, key, is_delayed=delay == "1h", leaves_trace=leaves_trace)
        unique = self.draw.choice([None, None, value])
        await self.mails.send(value, headers={"order": key}, delay=delay, unique=unique, result=has_result)
        self.changed_keys.put_nowait(key)

    async def stop_or_start(self) -> None:
        group = self.draw.choice(list(self.services))
        self.changed_keys.put_nowait(self.draw.choice(KEYS))
        if group in self.running:
            await self.draw.choice([self.send_order, self.send_job])()
            await asyncio.sleep(self.draw.choice([0, 0.08]))  # so that it often stops between two attempts
            await self.running.pop(group).aclose()
        else:
            await self.start(group)

    async def rename(self) -> None:
        """Give a group a new name. The traces of other tasks would show both names, so call this without them."""
        old = self.draw.choice([group for group in self.services if group != QUEUE])
        new = f"{old}-{next(self.numbers)}"
        if old not in self.running:
            await self.start(old)
        await asyncio.sleep(REST_S)  # a group without offsets cannot be renamed
        await self.running.pop(old).aclose()
        if not await self.cluster.engine.offsets.fetch(old):
            return
        await self.repair()  # so that repairs wait, and are moved
        plan = await plan_rename(self.cluster, old, new)
        await rename_group(self.cluster, plan, partial(RedisSender, self.sender.connection, ADMIN_EXTENSIONS))
        self.services[new] = replace(self.services.pop(old), group=new)
        for works in self.ledger.works.values():
            if old in works:
                works[new] = works.pop(old)
        await self.start(new)

    async def repair(self) -> None:
        """Check the traces at rest, and make some of the repairs that they lead to."""
        await asyncio.sleep(REST_S)
        lines = await self.check_at_rest()
        self.draw.shuffle(lines)
        jobs = [line for line in lines if line.queue and line.outcomes[0].state == "dead"]
        records = [line for line in lines if not line.queue]
        for line in jobs[:1] + records[:3]:
            self.changed_keys.put_nowait(self.ledger.keys[read_value(line)])
            await asyncio.sleep(self.draw.choice([0, 0.1]))
            dead = [outcome for outcome in line.outcomes if outcome.state == "dead" and outcome.dead_letter]
            passed = [outcome for outcome in line.outcomes if outcome.can_rerun]
            if dead and dead[0].can_rerun and self.draw.random() < 0.3:
                await self._dismiss(line, dead[0])
                await self._rerun(line, dead[0])
            elif dead and self.draw.random() < 0.85:
                repairs = [self._dismiss, partial(self._resend, to_all=True), partial(self._resend, to_all=False)]
                await self.draw.choice(repairs)(line, self.draw.choice(dead))
            elif passed:
                await self._rerun(line, self.draw.choice(passed))
            self.ledger.note_change()

    def _open_sender(self, outcome: Outcome) -> RedisSender:
        return RedisSender(
            self.sender.connection, ADMIN_EXTENSIONS, self.cluster.get_topics()[outcome.dead_letter.topic]
        )

    async def _dismiss(self, line: Line, outcome: Outcome) -> None:
        sender = self._open_sender(outcome)
        span = await resolve_span(self.cluster, sender.topic, [outcome.dead_letter[1:]])
        deaths = self.ledger.works[read_value(line)][outcome.group].open_deaths
        [death] = [death for death in deaths if death.error == outcome.error]
        death.state = "dismissed"
        self.ledger.note_change()
        assert (await dismiss(sender, span, lambda _: True)).dismissed == 1

    async def _resend(self, line: Line, outcome: Outcome, *, to_all: bool) -> None:
        works = self.ledger.works[read_value(line)]
        receivers = list(works) if to_all else [outcome.group]
        repaired_deaths = []
        for group in receivers:
            self.ledger.send_again(read_value(line), group)
            if self.services[group].dead_letter_topic == outcome.dead_letter.topic:
                repaired_deaths += works[group].open_deaths
        self.ledger.note_change()
        selection = Selection(frozenset([outcome.dead_letter[1:]]), only_failed_group=not to_all)
        result = await resend(self._open_sender(outcome), selection)
        assert (result.sent.total(), 1 + result.merged_count) == (1, len(repaired_deaths)), result
        for death in repaired_deaths:
            death.state = "resent"

    async def _rerun(self, line: Line, outcome: Outcome) -> None:
        topic_name, partition, offset = line.origin
        cluster = self.cluster
        plan = await plan_rerun(cluster, outcome.group, cluster.get_topics()[topic_name], partition, offset)
        self.ledger.send_again(read_value(line), outcome.group)
        await rerun(cluster, self.sender.connection, plan)

    # --- checks -----------------------------------------------------------------------------------------------------

    async def check_at_rest(self) -> list[Line]:
        """Each record has one line, and each group its true state, error and attempts. Return the lines."""
        all_lines = []
        for key in KEYS:
            timeline = await trace(self.cluster, key)
            assert timeline.notes == []
            values = [value for value, own_key in self.ledger.keys.items() if own_key == key]
            assert sorted(map(read_value, timeline.lines)) == sorted(values)
            assert timeline.lines == sorted(timeline.lines, key=lambda line: line.timestamp_ms)
            all_lines += timeline.lines
        for line in all_lines:
            works = self.ledger.works[read_value(line)]
            assert [outcome.group for outcome in line.outcomes] == sorted(works), line
            assert line.queue == (QUEUE if QUEUE in works else "")
            for outcome in line.outcomes:
                work = works[outcome.group]
                assert outcome.state in work.list_true_states(), (line, work)
                if outcome.state == "dead":
                    assert (outcome.error, outcome.attempts) in [(d.error, d.attempts) for d in work.open_deaths]
                if outcome.group in self.running:
                    assert work.owed == work.is_delayed, (line, work)
                if outcome.dead_letter and not line.queue and not work.owed and not work.open_deaths:
                    await self._check_further_resend(outcome, work)
        return all_lines

    async def _check_further_resend(self, outcome: Outcome, work: Work) -> None:
        """One more resend of the last dead letter is refused if its work is done, and is free if it is not."""
        cluster = self.cluster
        topic = cluster.get_topics()[outcome.dead_letter.topic]
        selection = Selection(frozenset([outcome.dead_letter[1:]]), again=True, only_failed_group=True)
        findings = await check_resend(cluster, topic, selection, may_read=cluster.is_readable)
        death = work.deaths[-1]
        if death.state == "resent" or death.is_repaired:
            assert findings.repeats, (outcome, work)
        elif not death.has_later_success:
            assert findings.repeats == [], (outcome, work)
            assert not any("may repeat" in note for note in findings.notes), (findings, work)

    async def check_while_running(self) -> None:
        """A trace may lag behind, but each end that it shows was true at some moment while it was made."""
        cluster = SlowCluster(self.sender.connection.engine, ADMIN_EXTENSIONS)
        cluster.draw = random.Random(self.draw.random())
        while True:
            key = await self.changed_keys.get()
            with self.ledger.watch() as true_states:
                search = await search_all(self.cluster, key)
                timeline = await build_timeline(cluster, search, may_read=cluster.is_readable)
            values = [read_value(line) for line in timeline.lines]
            assert len(values) == len(set(values)), timeline
            for value, line in zip(values, timeline.lines, strict=True):
                for outcome in line.outcomes:
                    allowed = true_states[value, outcome.group] | UNFINISHED
                    if any(death.state == "resent" for death in self.ledger.works[value][outcome.group].deaths):
                        allowed.add("resent")
                    assert outcome.state in allowed, f"{value} is not {outcome.state}: {outcome}"


def read_value(line: Line) -> str:
    return bytes(line.record.value).decode()


async def run_shop(url: str, seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    draw = random.Random(seed)
    monkeypatch.setattr(finished_retries, "PURGE_S", draw.choice([0.5, 30.0]))
    shop = Shop(url, draw)
    steps: list[Callable[[], Awaitable[None]]] = [shop.send_order, shop.send_job, shop.stop_or_start, shop.repair]
    async with shop.sender.sending(), AsyncExitStack() as stack:
        stack.push_async_callback(shop.stop_all)
        for group in shop.services:
            await shop.start(group)
        await asyncio.sleep(REST_S)
        async with asyncio.TaskGroup() as tasks:
            checkers = [tasks.create_task(shop.check_while_running()) for _ in range(TRACES_AT_ONCE)]
            for step in draw.choices(steps, weights=[4, 2, 2, 3], k=STEPS):
                await step()
                await asyncio.sleep(draw.choice([0, 0.05, 0.3]))
            for checker in checkers:
                checker.cancel()
        for step in draw.choices([shop.rename, shop.repair], k=LAST_STEPS):
            await step()
        for group in sorted(shop.services.keys() - shop.running.keys()):
            await shop.start(group)
        await asyncio.sleep(2 * REST_S)
        await shop.check_at_rest()
        await shop.stop_all()  # this deletes the finished retries
        await shop.check_at_rest()


@pytest.mark.parametrize("seed", seeds(quick=3, total=60))
async def test_a_trace_says_what_the_handlers_did(valkey: Server, seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    await run_shop(valkey.url, seed, monkeypatch)


async def test_the_referee_notices_commits_that_are_read_after_the_dead_letters(
    valkey: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    run_round = evidence._Round.run

    async def run_in_wrong_order(round: Any) -> None:
        await run_round(round)
        await asyncio.sleep(0.6)
        await round._load_progress()

    monkeypatch.setattr(evidence._Round, "run", run_in_wrong_order)
    with pytest.raises(ExceptionGroup) as failure:
        await run_shop(valkey.url, 1, monkeypatch)
    assert failure.group_contains(AssertionError, match="is not done")
