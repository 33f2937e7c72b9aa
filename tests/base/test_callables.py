"""Annotations that only type checkers know change nothing for the others. They need no quotes."""

import sys
from types import ModuleType

import pytest

pytestmark = pytest.mark.slow


PROGRAM = """
import functools, os, queue
from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple, Optional
import pytest
from redbroker import RedBroker
from redbroker.client.config import warn_once
if TYPE_CHECKING:
    from decimal import Decimal
    from redbroker import BatchContext, Context, Job

@dataclass
class Report:
    pages: int

class Total(NamedTuple):
    pages: int

app, seen = RedBroker(application_id="a"), []
reports, work = app.topic("reports", value=Report, partitions=1), app.queue("work")

@app.around_process
def process() -> Decimal: yield

@app.around_job
@app.around_handler
async def hook(context: Job | Context) -> os.Missing[int]: yield

@reports.subscribe(group="one")
async def one(ctx: Context | None, report: Report) -> Decimal: seen.append(("one", report, ctx.attempt))

@reports.subscribe(group="batch", batch=2)
def batch(some: list[Report], ctx: BatchContext) -> len[int]: seen.append(("batch", *some, len(ctx.records)))

class Worker:
    def __call__(self, report: Report, job: Job) -> Decimal: seen.append(("worker", report, job.attempt))

app.queue("typed", value=Report).worker(Worker())

@work.function(result=True)
@functools.singledispatch
def write(job: Optional[Job], draft: Report, later: Later, price: list[Decimal] = ()) -> Report:
    return Report(draft.pages + later.pages + job.attempt)

@dataclass
class Later:
    pages: int

@dataclass
class Priced:
    price: Decimal

def priced(item: Priced): ...

with pytest.raises(TypeError, match="TYPE_CHECKING"):
    work.function(priced)

def first() -> Decimal | Total: return globals()["Total"](0)
def add(report: Report, total: Total, x: Decimal = None) -> Total: return total._replace(pages=total.pages + 1)
def show(key: Decimal, total: Total) -> Decimal: return total.pages

counted = app.stream("counted", value=Report, partitions=1)
counted.group_by_key().aggregate(first, add).to_stream().map(show).to("totals")

async def check(caplog):
    async with app.test() as t:
        assert await (await write.send(Report(1), Later(2))).result(5) == Report(4)
        await t.send("typed", Report(1))
        await t.send("reports", Report(1))
        assert sorted(seen) == [(name, Report(1), 1) for name in ("batch", "one", "worker")]
        for _ in range(2):
            await t.send("counted", Report(1), key="k")
        assert (await t.records("totals"))[-1].value == b"2"
    for declare in (
        lambda app: app.topic("t", value=list[Priced]).subscribe(group="g", undecodable="skip"),
        lambda app: app.queue("q", value=Priced, dlq=None).worker,
    ):
        declare(other := RedBroker())(lambda value: None)
        with pytest.raises(TypeError, match="needs Decimal. Fix: import it"):
            async with other.test(): ...
    warn_once.cache_clear()
    other = RedBroker()
    other.topic("t", value=list[Priced]).subscribe(group="g", dlq="d")(lambda value: None)
    other.queue("q", value=Priced).worker(lambda value: None)
    other.topic("good", value=int).subscribe(group="good")(lambda value: seen.append(value))
    async with other.test() as t:
        await t.send("good", 7)
    assert seen[-1] == 7
    assert caplog.text.count("needs Decimal. Fix: import it") == 2
"""


@pytest.mark.parametrize("start", ["from __future__ import annotations", ""])
async def test_all_kinds_of_functions_work_with_unknown_names(
    start: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setitem(sys.modules, "program", module := ModuleType("program"))
    exec(compile(start + PROGRAM, "program", "exec", dont_inherit=True), vars(module))
    await module.check(caplog)
