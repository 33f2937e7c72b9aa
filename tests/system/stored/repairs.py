"""Dismissed dead letters, repairs for one group, and a renamed group."""

import asyncio
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any

import sqlalchemy

from redbroker import Admin, Context, Producer, RedBroker, outbox_tables
from tests.support.command import Result, command
from tests.system.stored.apps import KEPT, until
from tests.system.stored.cluster import KEPT_MS

DATABASE = "repairs.db"
INVOICES = ("fine", "dismissed", "open", "for one group", "for all groups")
"""The values of the topic `invoices`. The group `booking` fails on all but the first, and `mailer` on "open"."""
FINISHED_PARTITION = "invoices.booking.retry-0 0"
"""It has a finished repair, before two that wait."""
RESULTS: dict[str, Any] = {
    "dead letters": {"0": "dismissed", "1": "open", "2": "resent", "3": "resent"},
    "knows the finished repair": True,
    "handled": [
        "audit: for all groups, attempt 1, known",  # under the name of its replay
        "booking: fine, attempt 1, known",
        "booking: for all groups, attempt 1, new",
        "booking: for one group, attempt 1, new",
        "booking: open, attempt 1, new",
        "notifier: for all groups, attempt 1, known",  # `mailer` has handled the original
        "notifier: open, attempt 1, new",  # the dead letter is that of `mailer`
    ],
}
"""What `finish` must return."""


def run_command(storage: str, line: str, *, may_fail: bool = False) -> Result:
    """Run a command line, whose words have no spaces."""
    result = command(*line.split(), "--storage", storage)
    assert may_fail or result.code == 0, result
    return result


async def create_topics(storage: str, *names: str) -> None:
    """Create topics that keep their records."""
    async with Admin(storage) as admin:
        for name in names:
            await admin.create_topic(name, partitions=1, configs={"retention.ms": "-1"})


async def create_uncompared_topics(storage: str, *names: str) -> None:
    """Create topics that keep their records, but that `cluster.read` does not list: they are many, or come later."""
    async with Admin(storage) as admin:
        for name in names:
            await admin.create_topic(name, partitions=1, configs={"retention.ms": str(KEPT_MS)})


async def has_topic(storage: str, name: str) -> bool:
    async with Admin(storage) as admin:
        return name in await admin.list_topics()


async def send_invoices(storage: str) -> None:
    """Send `INVOICES`."""
    async with Producer(storage) as producer:
        for invoice in INVOICES:
            await producer.send("invoices", invoice, key="k")


async def serve(storage: str, folder: Path, failing_by_group: Mapping[str, Collection[str]], calls: int) -> list[str]:
    """Run a handler in each group until there were so many `calls`. Return them, and what the inbox has said."""
    app = RedBroker(storage)
    database = sqlalchemy.create_engine(f"sqlite:///{folder}/{DATABASE}", poolclass=sqlalchemy.NullPool)
    tables = sqlalchemy.MetaData()
    outbox_tables(tables)
    tables.create_all(database)
    invoices = app.topic("invoices", key=str, value=str)
    handled = []

    def subscribe(group: str) -> None:
        inbox = app.inbox(database, keep=KEPT, replay="second-look" if group == "audit" else None)
        dlq = "bookings.dlq" if group == "booking" else "notices.dlq"

        @invoices.subscribe(group=group, auto_offset_reset="earliest", dlq=dlq)
        async def handle(invoice: str, ctx: Context) -> None:
            with database.begin() as db:
                verdict = "new" if inbox.is_new(db, ctx) else "known"
                handled.append(f"{group}: {invoice}, attempt {ctx.attempt}, {verdict}")
                if invoice in failing_by_group[group]:
                    raise LookupError(invoice)

    async def is_done() -> bool:
        return len(handled) >= calls

    for group in failing_by_group:
        subscribe(group)
    async with app:
        await until(is_done)
        await asyncio.sleep(0.3)  # what it handles too often is wrong
    return sorted(handled)


def begin(storage: str, folder: Path) -> None:
    """Leave dead letters in each state, finished and waiting repairs, and a rename whose old group is deleted."""
    asyncio.run(create_topics(storage, "invoices", "bookings.dlq", "notices.dlq"))
    asyncio.run(send_invoices(storage))
    failing_by_group = {"booking": INVOICES[1:], "mailer": ["open"], "audit": []}
    asyncio.run(serve(storage, folder, failing_by_group, calls=3 * len(INVOICES)))
    run_command(storage, "dlq dismiss bookings.dlq 0:0 --yes")
    run_command(storage, "group rerun booking invoices:0:1 --yes")
    asyncio.run(serve(storage, folder, {"booking": []}, calls=1))
    run_command(storage, "dlq retry bookings.dlq 0:2 --yes")
    run_command(storage, "group rerun booking invoices:0:0 --yes")
    run_command(storage, "dlq resend bookings.dlq 0:3 --yes")
    run_command(storage, "group rename mailer notifier --yes")
    run_command(storage, "group delete mailer --yes")


def describe_state(dead_letter: dict[str, Any]) -> str:
    """Return the state of a row of `dlq list`."""
    if dead_letter["dismissed"]:
        return "dismissed"
    return "resent" if dead_letter["resent"] else "open"


def finish(storage: str, folder: Path) -> dict[str, Any]:
    """Resend the open dead letters, try to repeat the finished repair, and handle all that waits."""
    dead_letters = run_command(storage, "dlq list bookings.dlq --format json").json
    repetition = run_command(storage, "dlq retry bookings.dlq 0:0 --yes", may_fail=True)
    for topic in ("bookings.dlq", "notices.dlq"):
        run_command(storage, f"dlq retry {topic} --all --yes")
    failing_by_group = dict.fromkeys(("booking", "notifier", "audit"), ())
    return {
        "dead letters": {str(row["offset"]): describe_state(row) for row in dead_letters},
        "knows the finished repair": repetition.code != 0 and "--force" in repetition.err,
        "handled": asyncio.run(serve(storage, folder, failing_by_group, calls=len(RESULTS["handled"]))),
    }
