"""What the list of problems remembers of services that have ended."""

import asyncio
import os
import signal
import sys
import time
from collections.abc import Iterable
from typing import Any

from redbroker import Admin, Producer, RedBroker, tumbling
from redbroker.admin.reports import ReportRequest
from redbroker.admin.reports.service_facts import load_service_facts
from redbroker.admin.reports.services import load_service_map
from redbroker.app.wiring.admin_extensions import ADMIN_EXTENSIONS
from redbroker.engine import Engine
from redbroker.settings.config import Settings
from tests.support.any_release import open_engine
from tests.system.stored.apps import run, settled, until
from tests.system.stored.cluster import WAIT_S, YEAR_2020_MS
from tests.system.stored.repairs import create_topics, has_topic, run_command
from tests.system.stored.routes import send

SHOWN_AFTER_S = 60
"""A new fixture shows its crash and its left topic only after this time."""
EXPIRING_KEYS = tuple(
    f"rb:{{meta}}:activity_{part}{suffix}".encode() for part in ("unread", "dismissed") for suffix in ("", "_times")
)
"""They would expire while a fixture lies in the repository, so it is loaded without their expiry."""
STORED_NAMES = (*EXPIRING_KEYS, b"\r\nabandoned\r\n", b'"readers"', b"\r\nledger\r\n")
"""Parts of the keys and fields that `begin` must leave in Redis."""
ARCHIVED = ("letters", "faxes")
"""The topics that the archive still reads."""
DESKS = ("desk-once", "desk-again", "desk-always")
"""Each has a dead letter that is dismissed as a problem. The last two get another one."""
RESULTS = {
    "crashed:porter": ["shown", 1],
    "dead_letters:desk-again.dlq": ["shown", 2],
    "dead_letters:desk-always.dlq": ["dismissed", 2],
    "dead_letters:desk-once.dlq": ["dismissed", 1],
    "deleted_unread:archive:faxes": ["shown", 3],
    "late_records:clocks": ["shown", 1],
    "left_topic:archive:telexes": ["shown", 1],
    "skipped_records:careless": ["shown", 1],
}
"""What `finish` must return: the state and the count of each problem."""


async def send_letter(storage: str, *topics: str) -> None:
    async with Producer(storage) as producer:
        for topic in topics:
            await producer.send(topic, "letter", timestamp_ms=YEAR_2020_MS)


def build_reader(storage: str, name: str, topics: Iterable[str], handled: list[str]) -> RedBroker:
    """Return a service that reads these topics in a group of its name."""
    app = RedBroker(storage, service_name=name)

    async def handle(letter: str) -> None:
        handled.append(letter)

    for topic in topics:
        app.topic(topic, value=str).subscribe(group=name, auto_offset_reset="earliest")(handle)
    return app


async def read_letters(storage: str, name: str, *topics: str) -> None:
    """Let a service handle a new letter in each topic."""
    handled: list[str] = []

    async def is_done() -> bool:
        return len(handled) == len(topics)

    await send_letter(storage, *topics)
    async with build_reader(storage, name, topics, handled):
        await until(is_done)


async def run_first_archive(storage: str) -> None:
    await read_letters(storage, "archive", "telexes", *ARCHIVED)


async def run_porter(storage: str) -> None:
    """Die with the second letter. Without a commit, nothing would wait for the group."""
    app = RedBroker(storage, service_name="porter", session_timeout_ms=6_000)

    @app.topic("luggage", value=str).subscribe(group="porter", auto_offset_reset="earliest")
    async def handle(letter: str) -> None:
        os.kill(os.getpid(), signal.SIGKILL)

    await read_letters(storage, "porter", "luggage")
    await send_letter(storage, "luggage")
    async with app:
        await asyncio.sleep(WAIT_S)


async def fail(storage: str, *groups: str) -> None:
    """Let each group fail on a new letter in the topic of its name."""
    app = RedBroker(storage)
    failed = []

    async def handle(letter: str) -> None:
        failed.append(letter)
        raise LookupError(letter)

    async def is_done() -> bool:
        return len(failed) == len(groups)

    for group in groups:
        app.topic(group, value=str).subscribe(group=group, auto_offset_reset="earliest", dlq=f"{group}.dlq")(handle)
    await send_letter(storage, *groups)
    async with app:
        await until(is_done)


async def skip_letter(storage: str) -> None:
    """Skip a letter that is no JSON, and handle the record after it."""
    app = RedBroker(storage)
    is_handled = asyncio.Event()

    @app.topic("forms", value=dict).subscribe(group="careless", auto_offset_reset="earliest", undecodable="skip")
    async def handle(form: dict[str, Any]) -> None:
        is_handled.set()

    await send_letter(storage, "forms")
    await send(storage, "forms", "form", 0)
    async with app:
        await asyncio.wait_for(is_handled.wait(), WAIT_S)


async def count_ticks(storage: str) -> None:
    """Process a tick that is too late for its window."""
    for second in 100, 0:
        await send(storage, "ticks", "clock", second)
    app = RedBroker(storage, application_id="clocks")
    ticks = app.stream("ticks", timestamp=lambda tick: YEAR_2020_MS + tick["s"] * 1000)
    ticks.group_by_key().windowed_by(tumbling("1m", grace="0s")).count(store="tick-counts")
    async with app:
        await settled(app)


async def load_problems(engine: Engine) -> dict[str, list[Any]]:
    """Return the problems of `RESULTS`. Counts end after a week, so they are also read with an earlier clock."""
    facts = await load_service_facts(engine, ADMIN_EXTENSIONS)
    deleted_unread = await engine.reading.deleted_unread.load(YEAR_2020_MS)
    problems = {}
    for now_ms in facts.now_ms, YEAR_2020_MS:
        facts = facts._replace(now_ms=now_ms, deleted_unread=deleted_unread)
        for problem in (await load_service_map(engine, ADMIN_EXTENSIONS, ReportRequest(), facts))["problems"]:
            state = "dismissed" if problem["severity"] == "dismissed" else "shown"
            problems.setdefault(problem["id"], [state, problem["count"]])
    return {name: problems[name] for name in RESULTS if name in problems}


async def begin_services(storage: str) -> None:
    """Let one service crash, others drop records, and the archive leave one topic and miss records in another."""
    dead_letter_topics = [f"{desk}.dlq" for desk in DESKS]
    await create_topics(storage, *ARCHIVED, "telexes", "luggage", "ticks", "forms")
    await create_topics(storage, *DESKS, *dead_letter_topics)
    await run("tests.system.stored.problems", "porter", storage)
    await run("tests.system.stored.problems", "archive", storage)  # only another process can replace it
    await read_letters(storage, "archive", *ARCHIVED)
    await fail(storage, *DESKS)
    await skip_letter(storage)
    await count_ticks(storage)
    await send_letter(storage, "telexes", "faxes", "faxes", "faxes")

    async def is_stored() -> bool:
        porter = await engine.groups.get("porter")
        return bool(porter and not porter.members) and "deleted_unread:archive:faxes" in await load_problems(engine)

    async with Admin(storage) as admin, open_engine(Settings(storage_url=storage)) as engine:
        await admin.alter_configs("faxes", {"retention.ms": "1"})
        await until(is_stored)


def begin(storage: str) -> None:
    """Cause the problems, and dismiss those of the dead letters."""
    asyncio.run(begin_services(storage))
    for desk in DESKS:
        always = "--always" if desk == "desk-always" else ""
        run_command(storage, f"doctor --dismiss dead_letters:{desk}.dlq {always}")


async def finish(storage: str) -> dict[str, list[Any]]:
    """Add two dead letters, and return the problems while the archive runs. Return none if the release had no list."""
    if not await has_topic(storage, "telexes"):
        return {}
    await fail(storage, *DESKS[1:])

    deadline_s = time.monotonic() + SHOWN_AFTER_S
    async with build_reader(storage, "archive", ARCHIVED, []), open_engine(Settings(storage_url=storage)) as engine:
        while True:
            is_last = time.monotonic() > deadline_s
            problems = await load_problems(engine)
            if is_last or problems.keys() == RESULTS.keys():
                return problems
            await asyncio.sleep(1)


if __name__ == "__main__":
    asyncio.run({"archive": run_first_archive, "porter": run_porter}[sys.argv[1]](sys.argv[2]))
