"""A service, its queue and its streams. Each stops in the middle of its work, and a later version continues."""

import asyncio
import json
import os
import signal
import subprocess
import sys
from collections.abc import Awaitable, Callable
from datetime import UTC, datetime, timedelta
from typing import Any

from redbroker import Admin, Job, Producer, RedBroker, Retry, hopping, session, sliding, tumbling
from tests.system.stored.cluster import KEPT_MS, WAIT_S, YEAR_2020_MS

MINUTE = timedelta(minutes=1)
KEPT = timedelta(milliseconds=KEPT_MS)
"""Also for finished jobs: by default, a worker would delete them when a fixture is a day old."""
RETRY = Retry(attempts=2, backoff_s=2, on=(ValueError,), keep_order=False)
IN_2100 = datetime(2100, 1, 1, tzinfo=UTC)
TABLES = ("cards", "owners", "limits", "rates")
TOPICS = (
    "bills",
    "payments",
    "refunds",
    "counted",
    "hops",
    "sessions",
    "seen",
    "refunded",
    "named",
    "limited",
    "rated",
    "bills.dlq",
    "jobs.dlq",
    "copies",
)


async def until(is_true: Callable[[], Awaitable[bool]]) -> None:
    """Wait for a condition."""
    async with asyncio.timeout(WAIT_S):
        while not await is_true():  # noqa: ASYNC110
            await asyncio.sleep(0.01)


async def settled(app: Any) -> None:
    """Wait until the only queue, or the streams, have nothing to do."""
    [runner] = app._host.instance.runners
    await until(runner.is_settled)


async def run(module: str, *words: str) -> None:
    """Run a program, and wait until it ends."""
    await asyncio.to_thread(subprocess.run, [sys.executable, "-m", module, *words], check=False, capture_output=True)


# --- handlers -------------------------------------------------------------------------------------------------------


def service(storage: str, handled: list[int]) -> RedBroker:
    """A handler. Bill 0 becomes a dead letter at once, and bill 3 after the second attempt."""
    app = RedBroker(storage)
    bills = app.topic("bills", key=str, value=dict, partitions=2)

    @bills.subscribe(group="billing", retry=RETRY, dlq="bills.dlq")
    async def pay(bill: dict[str, Any]) -> None:
        handled.append(bill["id"])
        if bill["id"] in (0, 3):
            raise (ValueError if bill["id"] else LookupError)(bill["id"])

    return app


async def handle(storage: str, new: range, wanted: set[int]) -> list[int]:
    """Send bills, and run the service until it has handled the wanted ones."""
    handled: list[int] = []
    async with service(storage, handled) as app:
        for number in new:
            await app.send("bills", {"id": number}, key=str(number))

        async def is_done() -> bool:
            return wanted <= set(handled)

        await until(is_done)
        await asyncio.sleep(0.3)  # what it handles too often is wrong, and it commits
    return sorted(handled)


# --- jobs -----------------------------------------------------------------------------------------------------------


def jobs(storage: str) -> tuple[RedBroker, Any]:
    """A queue, and its app."""
    app = RedBroker(storage)
    return app, app.queue("jobs", value=str, lock="2s", retry=RETRY, priorities=True, keep=KEPT)


async def leave_jobs(storage: str) -> None:
    """Send jobs that no worker gets."""
    app, queue = jobs(storage)
    async with app:
        await queue.send("waiting", key="k", headers={"h": b"1"})
        await queue.send("urgent", priority="high")
        await queue.send("with a result", unique="result", result=True)
        await queue.send("delayed", delay="3s")
        await queue.send("unique", unique="unique", at=IN_2100)
        await queue.send("scheduled", every="1s", unique="schedule", skip_if_busy=False)


async def lock_jobs(storage: str) -> None:
    """Finish a job, let two fail, and die with another one."""
    app, queue = jobs(storage)
    begun = set()

    @queue.worker
    async def run(job: str) -> None:
        begun.add(job)
        if job == "fails":
            raise ValueError(job)
        if job == "rejected":
            raise LookupError(job)
        if job == "locked":
            await asyncio.sleep(WAIT_S)

    async def is_begun() -> bool:
        return len(begun) == 4

    async with app:
        for job in ("finished", "fails", "rejected", "locked"):
            await queue.send(job)
        await until(is_begun)
        await asyncio.sleep(0.3)  # until the others are stored
        os.kill(os.getpid(), signal.SIGKILL)


async def finish_jobs(storage: str) -> dict[str, Any]:
    """Continue with the queue."""
    sender, sent = jobs(storage)
    app, queue = jobs(storage)
    ran: list[str] = []

    @queue.worker
    async def run(name: str, job: Job) -> str:
        ran.append(f"{name} {job.attempt} {job.key} {[*job.headers]}")
        return name.upper()

    async def is_done() -> bool:
        return len(set(ran)) == 7

    async with sender:
        again = await sent.send("again", unique="result", result=True)
        unique = await sent.send("again", unique="unique", at=IN_2100)
        async with app:
            result = await again.result(WAIT_S)
            await until(is_done)
            cancelled = [await sent.cancel(each) for each in ("unique", "unique", "schedule", "schedule")]
        return {
            "ran": sorted(each for each in ran if "scheduled" not in each),  # that runs again and again
            "result": result,
            "are new": [again.is_new, unique.is_new],
            "cancelled": cancelled,
        }


def calls(storage: str) -> tuple[RedBroker, Any]:
    """A queue with a function."""
    app = RedBroker(storage)

    @app.queue("calls").function(result=True)
    async def later(day: datetime, days: int = 1) -> datetime:
        return day + timedelta(days)

    return app, later


async def leave_calls(storage: str) -> None:
    """Send jobs that no worker gets. The state of a job expires, so only that of the delayed one is compared."""
    app, later = calls(storage)
    async with app.sending():
        await later.options(unique="waiting").send(IN_2100, days=2)
        await later.options(unique="delayed", at=IN_2100).send(IN_2100)


async def finish_calls(storage: str) -> list[Any] | None:
    """Run one, and cancel the other by its id. None if the version had no functions."""
    async with Admin(storage) as admin:
        if "calls" not in await admin.list_topics():
            return None
    app, later = calls(storage)
    async with app.sending():
        waiting, delayed = [await later.options(unique=each).send(IN_2100) for each in ("waiting", "delayed")]
    async with app:
        status: Any = await app.job(delayed.id).status()
        await settled(app)
        result = await waiting.result(WAIT_S)  # by its id, it has no type once the state has expired
        return [str(result), status.state, status.queue, status.function, await app.job(delayed.id).cancel()]


# --- streams --------------------------------------------------------------------------------------------------------


def shop(storage: str) -> RedBroker:
    """Streams with state of every kind."""

    def stamp(value: dict[str, Any]) -> int:
        return YEAR_2020_MS + value["s"] * 1000

    def visit(payment: dict[str, Any], ctx: Any) -> None:
        ctx.state = [*(ctx.state or []), payment["s"]]
        ctx.set_timer(ctx.timestamp_ms + 90_000)

    def forget(card: str, ctx: Any) -> None:
        ctx.forward(ctx.state)
        ctx.state = None

    def both(one: Any, other: Any) -> list[Any]:
        return [one, other]

    app = RedBroker(storage, application_id="shop")
    payments, refunds = (app.stream(each, timestamp=stamp) for each in ("payments", "refunds"))
    cards, owners = (app.table(each, timestamp=stamp) for each in ("cards", "owners"))
    limits = app.table("limits", timestamp=stamp, history=10 * MINUTE)
    rates = app.global_table("rates")
    by_card = payments.group_by(lambda payment: payment["card"], name="by-card")
    by_card.count(store="counts").to("counted")
    by_card.reduce(lambda one, other: {**one, **other}, store="latest", ttl=10 * MINUTE)
    by_card.windowed_by(tumbling(MINUTE, grace="0s"), retention=60 * MINUTE).count(store="minutes")
    by_card.windowed_by(hopping(MINUTE, MINUTE / 2, grace="0s")).final().count(store="open-hops").to("hops")
    by_card.windowed_by(sliding(MINUTE, grace="0s")).count(store="near")
    by_card.windowed_by(session(MINUTE / 2, grace="0s")).final().count(store="open-sessions").to("sessions")
    by_card.process(visit, on_timer=forget, store="visits").to("seen")
    payments.join(refunds, both, how="outer", within=MINUTE, grace="0s", name="refunds").to("refunded")
    payments.join(cards, both, name="named").to("named")
    payments.join(limits, both, grace=MINUTE / 2, how="left", name="limited").to("limited")
    payments.join(rates, both, on=lambda payment: str(payment["s"] % 3), how="left", name="rated").to("rated")
    owned = cards.join(owners, lambda card, owner: {**card, **owner}, on=lambda card: card["owner"], name="owned")
    owned.group_by(lambda card: card["city"], name="by-city").count(store="cities")
    return app


async def process(storage: str, first_s: int) -> dict[str, Any]:
    """Send what happens in two minutes, process it, and return all state."""
    async with Producer(storage) as producer:

        async def send(topic: str, key: str, second: int, **more: Any) -> None:
            await producer.send(topic, json.dumps({"s": second, **more}), key=key)

        for card in ("1", "2") if first_s else ("1", "2", "3"):
            await send("cards", card, first_s, owner=f"owner {card}")
            await send("limits", card, first_s + 20, limit=first_s)
            await send("rates", card, first_s)
        for owner in ("owner 1", "owner 2", "owner 3"):
            await send("owners", owner, first_s, city=f"city at {first_s} s")
        for second in range(first_s, first_s + 120, 13):
            card = str(second % (3 if first_s else 4))  # card 3 is no longer used, so its timer ends
            await send("payments", card, second, card=card)
            if second % 2:
                await send("refunds", card, second + 20)
    app = shop(storage)
    async with app:
        await settled(app)
        plain = ("counts", "latest", "visits", "cards", "owners", "rates", "cities")
        windows = ("minutes", "near")
        state = {name: {key: value async for key, value in app.query(name).items()} for name in plain}
        return state | {
            name: {
                f"{card} {each.start_ms} {each.end_ms}": value
                for card in "0123"
                for each, value in (await app.query(name).windows(card)).items()
            }
            for name in windows
        }


def copying(storage: str) -> RedBroker:
    """A stream without state. At first, its output topic accepts only records of a mirror."""
    app = RedBroker(storage, application_id="copying")
    app.stream("originals", partitions=1).to("copies")
    return app


async def leave_outputs(storage: str) -> None:
    """Process three records, and stop before their outputs are in the topic."""
    async with copying(storage) as app:
        for number in range(3):
            await app.send("originals", number, key=str(number))
        await asyncio.sleep(1)


async def finish_outputs(storage: str) -> None:
    """Deliver them."""
    async with Admin(storage) as admin:
        await admin.alter_configs("copies", {"mirror.source": None})
    async with copying(storage) as app:
        await settled(app)


# --- both halves ----------------------------------------------------------------------------------------------------


def topics(*, has_all: bool) -> tuple[str, ...]:
    """Those whose records are compared."""
    return TOPICS if has_all else ("bills", "bills.dlq")


async def begin(storage: str) -> None:
    """The first half: work that is not finished."""
    async with Admin(storage) as admin:
        for name in (*TOPICS, *TABLES):
            configs = {"cleanup.policy": "compact"} if name in TABLES else {"retention.ms": "-1"}
            if name == "copies":
                configs["mirror.source"] = "127.0.0.1:1"
            await admin.create_topic(name, partitions=2, configs=configs)
    await process(storage, 0)
    await leave_outputs(storage)
    await run("tests.system.stored.apps", storage)  # it kills itself
    await leave_jobs(storage)
    await leave_calls(storage)
    await handle(storage, range(6), set(range(6)))


async def finish(storage: str, *, has_all: bool) -> dict[str, Any]:
    """The second half: finish everything, and return what it was."""

    async def finish_bills() -> list[int]:
        if has_all:
            await run("redbroker", "dlq", "resend", "bills.dlq", "--all", "--yes", "--storage", storage)
        return await handle(storage, range(6, 9), {0, 3, 6, 7, 8} if has_all else {3, 6, 7, 8})

    others = [finish_jobs(storage), process(storage, 120), finish_outputs(storage)] if has_all else []
    finished = await asyncio.gather(finish_bills(), finish_calls(storage), *others)
    return dict(zip(("handled", "calls", "jobs", "state"), finished, strict=False))


if __name__ == "__main__":
    asyncio.run(lock_jobs(sys.argv[1]))
