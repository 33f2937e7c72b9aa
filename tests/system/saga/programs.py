"""The processes of a run: `python -m tests.system.saga.programs ROLE [FLAW …]`, in the folder of the run.

The role is `service` or `customers`. A flaw changes the example:

    bad-deploy       the handler fails for each payment
    deadline-as-job  the deadline is a delayed job, which the checker must reject
"""

import asyncio
import itertools
import json
import logging
import os
import random
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path

from sqlalchemy import event, text

from examples.services import saga
from redbroker import Context, KafkaError, Producer
from tests.system.faults.history import History
from tests.system.saga.stage import BAD_DEPLOY, CLOSED_FILE, DEADLINE_AS_JOB, HISTORY_FILE, PAY_WITHIN_S, WAIT_S

ORDERS_PER_S = 8
CLOSE_CALL_S = 0.2


def break_payments(history: History) -> None:
    @saga.app.around_handler
    def fail_for_payments(ctx: Context) -> Iterator[None]:
        if isinstance(ctx.record.value, saga.Paid):
            history.add("handle", "fail", order=ctx.record.value.order)
            raise AttributeError("a bug, on purpose")
        yield


def declare_deadline_job() -> Callable[[int, str], None]:
    """Declare a job that cancels an open order, and return what replaces `saga.place`."""

    @saga.app.queue("deadlines").function(key="order-{order}")
    def cancel_if_open(order: int) -> None:
        with saga.engine.begin() as db:
            cancel = text("UPDATE checkouts SET state = 'cancelled' WHERE id = :order AND state = 'open'")
            db.execute(cancel, {"order": order})

    def place(order: int, pay_within: str) -> None:
        with saga.engine.begin() as db:
            db.execute(text("INSERT INTO checkouts VALUES (:order, 'open')"), {"order": order})
            saga.outbox.add(db, cancel_if_open.options(delay=pay_within), order)

    return place


def wait_long_for_locks() -> None:
    """SQLite serves its writers in no order. On a busy machine, one of them can be passed over for more than 5 s."""
    saga.engine.dispose()
    event.listen(saga.engine, "connect", lambda db, _: db.execute(f"PRAGMA busy_timeout = {WAIT_S * 1_000:.0f}"))


def draw_hesitation(order: int) -> float | None:
    """Return after how many seconds a customer pays: at once, just about in time, too late, or never."""
    close_call_s = PAY_WITHIN_S + random.uniform(-CLOSE_CALL_S, CLOSE_CALL_S)
    hesitations_s = (0.0, close_call_s, 0.0, 2 * PAY_WITHIN_S, None)
    return hesitations_s[order % len(hesitations_s)]


async def place_order(order: int, place: Callable[[int, str], None], history: History) -> None:
    """Place an order. The times in the history enclose that."""
    history.add("place", "invoke", order=order, earliest_timestamp_ms=int((time.time() + PAY_WITHIN_S) * 1_000))
    await asyncio.to_thread(place, order, f"{PAY_WITHIN_S}s")
    history.add("place", "ok", order=order)


async def pay(order: int, bank: Producer, history: History) -> None:
    """Pay for an order, unless its customer never does."""
    hesitation_s = draw_hesitation(order)
    if hesitation_s is None:
        return
    await asyncio.sleep(hesitation_s)
    payment = json.dumps(vars(saga.Paid(order))).encode()
    try:
        await bank.send(saga.checkout.name, payment, key=f"order-{order}".encode())
    except KafkaError as error:
        history.add("pay", "info", order=order, error=str(error))
    else:
        history.add("pay", "ok", order=order)


async def run_customers(place: Callable[[int, str], None], history: History) -> None:
    """Buy until the shop closes. Without a running app, this process appends no deadline itself."""
    wait_long_for_locks()
    async with Producer(os.environ["REDBROKER_STORAGE_URL"]) as bank, asyncio.TaskGroup() as payments:
        for order in itertools.count():
            if os.access(CLOSED_FILE, os.F_OK):
                return
            await place_order(order, place, history)  # one at a time, so that a slow machine gets fewer orders
            payments.create_task(pay(order, bank, history))
            await asyncio.sleep(1 / ORDERS_PER_S)


async def serve(history: History) -> None:
    async with saga.app:
        history.add("start", "ok", pid=os.getpid())
        await asyncio.to_thread(sys.stdin.read)


def main(role: str, *flaws: str) -> None:
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(message)s")
    history = History(Path(HISTORY_FILE), role)
    place = declare_deadline_job() if DEADLINE_AS_JOB in flaws else saga.place
    if BAD_DEPLOY in flaws:
        break_payments(history)
    asyncio.run(serve(history) if role == "service" else run_customers(place, history))


if __name__ == "__main__":
    main(*sys.argv[1:])
