"""Drawn groups, failures and repairs: each group handles each record as often as a small model says."""

import asyncio
import random
from collections import Counter
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import pytest

from redbroker import BatchContext, Context, RedBroker, Retry
from redbroker.admin.dead_letters.letters import DeadLetter, load_closed_offsets, read_dead_letters, resolve_span
from redbroker.admin.dead_letters.reruns import plan_rerun, rerun
from redbroker.admin.dead_letters.resend_plan import plan_resend
from redbroker.admin.dead_letters.resending import Selection, resend
from redbroker.admin.dead_letters.senders import RedisSender
from redbroker.admin.over_redis import OverRedis
from redbroker.app.wiring.admin_extensions import ADMIN_EXTENSIONS
from redbroker.engine.interface import require_redis
from tests.support.repetitions import seeds
from tests.support.servers import Server

pytestmark = pytest.mark.slow


STEPS = 14
KINDS: list[dict[str, Any]] = [
    {},
    {"retry": Retry(attempts=3, backoff_s=1)},
    {"retry": Retry(attempts=2, backoff_s=1, keep_order=False)},
    {"retry": Retry(attempts=2, backoff_s=1), "exactly_once": True},
    {"retry": Retry(attempts=2, backoff_s=1), "batch": 5},
    {"parallel_by_key": 4},
]


class Call(NamedTuple):
    """A call of a handler. `offset` is that of the record's origin."""

    group: str
    order: int
    offset: int
    attempt: int


class Failure(NamedTuple):
    """An open dead letter."""

    group: str
    order: int
    offset: int


@dataclass
class Model:
    """Who is called how often, and which dead letters are open. The topic has one partition."""

    options: dict[str, dict[str, Any]]
    broken: set[str] = field(default_factory=set)
    log: list[int] = field(default_factory=list)
    calls: Counter[Call] = field(default_factory=Counter)
    open: list[Failure] = field(default_factory=list)

    def deliver(self, group: str, offset: int) -> None:
        order = self.log[offset]
        attempts = 1
        if group in self.broken:
            attempts = self.options[group].get("retry", Retry(attempts=1)).attempts
            self.open.append(Failure(group, order, offset))
        self.calls.update(Call(group, order, offset, attempt) for attempt in range(1, attempts + 1))

    def append(self, order: int) -> None:
        self.log.append(order)
        for group in self.options:
            self.deliver(group, len(self.log) - 1)

    def close(self, dlq: str, order: int, group: str | None) -> None:
        """Close the dead letters of an order in one topic: those of a group, or of all groups."""
        for failure in list(self.open):
            if self.options[failure.group]["dlq"] == dlq and failure.order == order and group in (None, failure.group):
                self.open.remove(failure)

    def resend(self, dlq: str, failures: list[Failure], *, only_failed_group: bool) -> int:
        """Resend these dead letters, and return the number of records that this writes."""
        offsets: dict[tuple[int, str | None], int] = {}
        for failure in failures:
            offsets.setdefault((failure.order, failure.group if only_failed_group else None), failure.offset)
        for order, group in offsets:
            self.close(dlq, order, group)
        for (order, group), offset in offsets.items():
            if group is None:
                self.append(order)
            else:
                self.deliver(group, offset)
        return len(offsets)


def build_app(url: str, model: Model, calls: Counter[Call]) -> RedBroker:
    app = RedBroker(url)
    orders = app.topic("orders", key=str, value=int, partitions=1)

    async def handle(order: int, ctx: Context) -> None:
        calls[Call(ctx.group, order, ctx.origin.offset, ctx.attempt)] += 1
        assert ctx.origin.topic == "orders"
        if ctx.group in model.broken:
            raise KeyError("country")

    async def handle_batch(orders: list[int], ctx: BatchContext) -> None:
        failed_keys = set()
        for order, record in zip(orders, ctx.records, strict=True):
            if record.key in failed_keys:  # it runs again behind the failed record
                continue
            with record:
                calls[Call(ctx.group, order, record.origin.offset, record.attempt)] += 1
                if ctx.group in model.broken:
                    failed_keys.add(record.key)
                    raise KeyError("country")

    for group, options in model.options.items():
        orders.subscribe(group=group, **options)(handle_batch if "batch" in options else handle)
    return app


async def read_open(cluster: OverRedis, dlq: str) -> list[DeadLetter]:
    topic = cluster.get_topics()[dlq]
    closed = await load_closed_offsets(cluster, topic)
    span = await resolve_span(cluster, topic, positions=())
    dead_letters = [dead_letter async for dead_letter in read_dead_letters(cluster, topic, span)]
    return [letter for letter in dead_letters if letter.record.offset not in closed[letter.partition]]


def to_failure(dead_letter: DeadLetter) -> Failure:
    assert dead_letter.history.topic == "orders"
    return Failure(dead_letter.history.group, int(dead_letter.record.value or b""), dead_letter.history.offset)


async def resend_some(app: RedBroker, cluster: OverRedis, model: Model, dlq: str, draw: random.Random) -> None:
    """Resend all dead letters of a topic or some of them, to all groups or to those that failed."""
    chosen = await read_open(cluster, dlq)
    positions: frozenset[tuple[int, int]] = frozenset()
    if chosen and draw.random() < 0.5:
        chosen = [letter for letter in chosen if draw.random() < 0.5] or chosen[:1]
        positions = frozenset((letter.partition, letter.record.offset) for letter in chosen)
    only_failed_group = draw.random() < 0.6
    selection = Selection(positions, again=bool(positions), only_failed_group=only_failed_group)
    topic = cluster.get_topics()[dlq]
    preview = await plan_resend(cluster, topic, selection)
    expected_count = model.resend(dlq, list(map(to_failure, chosen)), only_failed_group=only_failed_group)
    outcome = await resend(RedisSender(app.connection, ADMIN_EXTENSIONS, topic), selection)
    assert (outcome.sent.total(), outcome.skipped, outcome.missing) == (expected_count, {}, set())
    assert (preview.targets, preview.merged_count) == (outcome.sent, outcome.merged_count)


@pytest.mark.virtual_time
@pytest.mark.parametrize("seed", seeds(quick=6, total=100))
async def test_each_group_handles_each_record_as_often_as_the_model(valkey: Server, seed: int) -> None:
    draw = random.Random(seed)
    groups = draw.sample(["billing", "mailer", "stock.eu", "ship ping"], k=draw.randint(2, 4))
    model = Model({group: {**draw.choice(KINDS), "dlq": draw.choice(["dead", "dead", "other"])} for group in groups})
    dlqs = sorted({options["dlq"] for options in model.options.values()})
    calls = Counter[Call]()
    app = build_app(valkey.url, model, calls)
    async with app:
        cluster = OverRedis(require_redis(app.connection.engine), ADMIN_EXTENSIONS)
        for step in range(STEPS):
            model.broken = {group for group in groups if draw.random() < 0.6}
            action = draw.choice(["send", "resend", "resend", "rerun"]) if step > 1 else "send"
            if action == "send":
                model.append(step)
                await app.send("orders", step, key=draw.choice(["ann", "bob"]))
            elif action == "resend":
                await resend_some(app, cluster, model, draw.choice(dlqs), draw)
            else:
                group = draw.choice(groups)
                offset = draw.randrange(len(model.log))
                model.deliver(group, offset)
                plan = await plan_rerun(cluster, group, cluster.get_topics()["orders"], 0, offset)
                await rerun(cluster, app.connection, plan)
            await asyncio.sleep(30)
            assert calls == model.calls, f"after step {step}: {action}"
            failures = [to_failure(dead_letter) for dlq in dlqs for dead_letter in await read_open(cluster, dlq)]
            assert sorted(failures) == sorted(model.open), f"after step {step}: {action}"
