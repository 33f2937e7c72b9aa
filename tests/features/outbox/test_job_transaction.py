"""A job with `inbox=`: its changes and its sends happen together, and once."""

import asyncio
import contextlib
import json
import random
import subprocess
import sys
from collections.abc import Callable
from typing import Any

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, MappedAsDataclass, mapped_column

from redbroker import Job, JobError, RedBroker, Retry, TryAgain
from tests.support.outbox_service import column, django_database

BILL = sa.text("INSERT INTO invoices (number) VALUES (:number)")
INVOICES = "SELECT number FROM invoices ORDER BY id"
MARKS = "SELECT id FROM redbroker_inbox"
DRIVERS = ["psycopg", "asyncpg", "pg8000", "pysqlite", "aiosqlite"]
sqlite = pytest.mark.parametrize("driver", ["pysqlite"])


@pytest.mark.slow
@pytest.mark.parametrize("driver", DRIVERS)
async def test_each_job_has_all_its_effects_once_or_none(database: Any, engine: sa.Engine) -> None:
    draw = random.Random(3)
    outcomes = ["raises", "tries again", "commits", "fails after its commit"]
    plans = {number: draw.choices(outcomes, weights=[3, 2, 1, 2], k=3) for number in range(14)}
    app = RedBroker()
    app.outbox(database)
    sent = app.topic("sent", value=int, partitions=1)
    failed: list[int] = []
    queue = app.queue("bills", retry=Retry(attempts=3), on_failure=lambda _, call, __: failed.append(call["number"]))

    @app.around_job
    async def fail_late(job: Job) -> Any:
        yield
        if plans[int(job.key or "")][job.attempt - 1] == "fails after its commit":
            raise ValueError

    def finish(job: Job, number: int) -> None:
        _ = sent.send(-number)
        match plans[number][job.attempt - 1]:
            case "raises":
                raise ValueError
            case "tries again":
                raise TryAgain("1s")

    def bill(job: Job, number: int) -> None:
        job.db.execute(BILL, {"number": number})
        job.db.commit()
        sent.blocking.send(number)
        finish(job, number)

    async def bill_async(job: Job, number: int) -> None:
        await job.db.execute(BILL, {"number": number})
        await job.db.commit()
        await sent.send(number)
        finish(job, number)

    declare = queue.function(inbox=app.inbox(database), key="{number}")
    function: Any = declare(bill) if database is engine else declare(bill_async)
    succeeding = [number for number, plan in plans.items() if any("commit" in outcome for outcome in plan)]
    assert any(plan[2] == outcomes[3] and set(plan[:2]) <= set(outcomes[:2]) for plan in plans.values())
    async with app.test() as t:
        for number in plans:
            await function.send(number)
            await t.advance(60)
        assert await t.sent(sent) == [value for number in succeeding for value in (number, -number)]
        assert len(await t.records("bills.dlq")) == len(failed) > 0
        assert t.failures
    assert column(engine, INVOICES) == succeeding
    assert failed == [number for number in plans if number not in succeeding]
    assert len(column(engine, MARKS)) == len(succeeding)
