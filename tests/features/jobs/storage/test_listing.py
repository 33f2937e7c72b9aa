"""The pages of a queue's jobs, compared with what was sent."""

import asyncio
import os
from datetime import UTC, datetime
from typing import Any

import pytest

from redbroker import Admin, RedBroker, Retry
from redbroker.base.errors import UsageError
from redbroker.engine import Engine
from redbroker.engine.shares.shares import Acknowledgement, ShareLimits
from redbroker.features.jobs.storage import listing
from redbroker.features.jobs.storage.changes import QueueChanges
from redbroker.features.jobs.storage.listing import STATES, describe_call, list_jobs
from tests.support.servers import Server
from tests.support.transactions import TransactionalProducer

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]


async def all_jobs(engine: Engine, state: str, limit: int = 7) -> list[dict[str, Any]]:
    jobs = []
    after = ""
    while after is not None:
        page = await list_jobs(engine, "mails", state, after=after, limit=limit)
        assert len(page["jobs"]) <= limit
        jobs = jobs + page["jobs"]
        after = page["next"]
    return jobs


def numbers(jobs: list[dict[str, Any]]) -> list[int]:
    return [int(each["arguments"]) for each in jobs]


@pytest.mark.parametrize("limit", [1, 7, 100])
async def test_the_pages_have_each_job_once(valkey: Server, limit: int) -> None:
    app = RedBroker(valkey.url)
    mails = app.queue("mails", value=int, priorities=True, partitions=2)
    async with app.sending():
        engine = app.connection.engine
        noon = datetime(2100, 1, 1, 12, tzinfo=UTC)
        priorities = ("low", "normal", "high")
        sent = await asyncio.gather(*(mails.send(each, priority=priorities[each % 3]) for each in range(12)))
        sent += [await mails.send(each, unique=f"u{each}") for each in range(12, 15)]
        later = [await mails.send(each, at=noon, priority=priorities[each % 3]) for each in range(100, 120)]
        later += [await mails.send(each, delay=3600 - each) for each in range(120, 123)]
        assert await QueueChanges(engine, "mails").cancel(sent.pop(4).id) == "done"

        waiting = await all_jobs(engine, "waiting", limit)
        delayed = await all_jobs(engine, "delayed", limit)
        assert sorted(each["id"] for each in waiting) == sorted(each.id for each in sent)
        assert [each["priority"] for each in waiting[:11]] == ["high"] * 4 + ["normal"] * 3 + ["low"] * 4
        assert {each["unique"] for each in waiting[11:]} == {"u12", "u13", "u14"}
        assert sorted(each["id"] for each in delayed) == sorted(each.id for each in later)
        assert numbers(delayed[:3]) == [122, 121, 120]
        assert {each["due_ms"] for each in delayed[3:]} == {noon.timestamp() * 1000}
        assert await all_jobs(engine, "running") == await all_jobs(engine, "retrying") == []


async def test_jobs_that_run_or_have_failed_have_their_process_and_error(valkey: Server) -> None:
    app = RedBroker(valkey.url)
    go = asyncio.Event()

    @app.queue("mails").function(retry=Retry(attempts=3, backoff_s=100))
    async def deliver(to: str) -> None:
        if to == "bob" and not go.is_set():
            raise ConnectionError("no route to <bob>")
        await go.wait()

    async with app:
        engine = app.connection.engine
        for to in ("ann", "bob", "eve"):
            await deliver.send(to)
        await asyncio.sleep(30)
        running = await all_jobs(engine, "running", 1)
        [failed] = await all_jobs(engine, "retrying")
        assert [each["arguments"] for each in running] == ['{"to":"ann"}', '{"to":"eve"}']
        for each in running:
            assert (each["function"], each["attempt"], round(each["running_s"])) == ("deliver", 1, 30)
            assert each["process"].endswith(f":{os.getpid()}")
        assert failed["error"].startswith("ConnectionError: no route to <bob> (test_listing.py:")
        assert (failed["name"], failed["attempt"], failed["process"]) == ("mails:0:1", 1, None)
        assert 50_000 <= failed["due_ms"] - failed["sent_ms"] <= 150_000
        go.set()
        await asyncio.sleep(130)
        assert [await all_jobs(engine, each) for each in STATES] == [[]] * 4
        assert await engine.activity.read("mails", "errors") == await engine.activity.read("mails", "running") == {}


async def test_jobs_of_kafkas_clients(valkey: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each second one is released, so a page that finds none ends early."""
    monkeypatch.setattr(listing, "RANGES_AT_ONCE", 2)
    monkeypatch.setattr(listing, "SEARCHES_MAX", 2)
    app = RedBroker(valkey.url)
    mails = app.queue("mails", value=int)
    async with app.sending():
        engine = app.connection.engine
        await asyncio.gather(*map(mails.send, range(40)))
        share = engine.shares.of(engine.topics.all()["mails"], 0, "mails")
        await share.acquire("java", ShareLimits(), end=30, max_records=30, begin=0)
        ends = [Acknowledgement("release" if each % 2 else "accept", each, each, 9_000) for each in range(20)]
        await share.acknowledge("java", ShareLimits(), [*ends, Acknowledgement("return", 20, 22)])
        assert (await list_jobs(engine, "mails", "running"))["jobs"] == []
        assert numbers(running := await all_jobs(engine, "running", 3)) == [*range(23, 30)]
        assert {each["process"] for each in running} == {"java"}
        assert numbers(await all_jobs(engine, "retrying", 3)) == [*range(1, 20, 2)]
        assert numbers(await all_jobs(engine, "waiting", 2)) == [20, 21, 22, *range(30, 40)]
        await asyncio.sleep(31)  # the locks end
        assert numbers(await all_jobs(engine, "retrying")) == [*range(1, 20, 2), *range(23, 30)]
        await engine.log.trim([(share.partition.topic, 0, 35)])
        assert [numbers(await all_jobs(engine, each)) for each in STATES] == [[*range(35, 40)], [], [], []]


async def test_jobs_of_aborted_transactions_are_not_listed(valkey: Server) -> None:
    app = RedBroker(valkey.url)
    app.queue("mails", value=int)
    async with app.sending():
        producer = TransactionalProducer(app.connection.engine)
        for number in range(4):
            await producer.begin()
            await producer.write(app.connection.engine.topics.all()["mails"], 0, b"%d" % number)
            await producer.end(commit=bool(number % 2))
        assert numbers(await all_jobs(app.connection.engine, "waiting", 1)) == [1, 3]


async def test_a_page_costs_the_same_with_many_jobs(valkey: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    app = RedBroker(valkey.url)
    costs = []
    mails = app.queue("mails", value=str)
    async with app.sending():
        engine = app.connection.engine
        noon = datetime(2100, 1, 1, 12, tzinfo=UTC)
        calls = []
        for name in ("call", "run"):
            real = getattr(engine.storage, name)
            monkeypatch.setattr(engine.storage, name, lambda *a, real=real, **k: calls.append(a) or real(*a, **k))
        for count in (20, 200):
            await asyncio.gather(*(mails.send("x" * 5_000, at=at) for at in (None, noon) for _ in range(count)))
            calls.clear()
            for state in ("waiting", "delayed"):
                first = await list_jobs(engine, "mails", state, limit=5)
                assert len((await list_jobs(engine, "mails", state, after=first["next"], limit=5))["jobs"]) == 5
            costs.append(len(calls))
    assert 0 < costs[1] <= costs[0]


@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        ({"state": "dead"}, "there is no state dead"),
        ({"state": "waiting", "limit": 0}, "1 to 1,000"),
        ({"state": "waiting", "after": "other:0:1"}, "begin at the first page"),
        ({"state": "delayed", "after": "9" * 30 + "-"}, "begin at the first page"),
    ],
)
async def test_wrong_arguments(valkey: Server, arguments: dict[str, Any], text: str) -> None:
    app = RedBroker(valkey.url)
    app.queue("mails")
    async with app.sending():
        with pytest.raises(UsageError, match=text):
            await list_jobs(app.connection.engine, "mails", **arguments)


@pytest.mark.parametrize(
    ("value", "shown"),
    [
        (b'{"function":"add","arguments":{"a":1}}', ("add", '{"a":1}')),
        (b'{"function":"add","arguments":{"a":123456789012345678901234}}', ("add", '{"a":123456789012345678901234}')),
        (b'{"function":"add","arguments":{"a":NaN}}', ("add", '{"a":NaN}')),
        (b'{"function":"manager","name":"ann"}', (None, '{"function":"manager","name":"ann"}')),
        (b'{"function":7,"arguments":{}}', (None, '{"function":7,"arguments":{}}')),
        (b"\xff{", (None, "\\xff{")),
        (None, (None, None)),
        ("ä".encode() * 5_000, (None, "ä" * 999 + "…")),
    ],
    ids=range(8),
)
def test_what_a_row_shows_of_a_value(value: bytes | None, shown: tuple[str | None, str | None]) -> None:
    assert describe_call(value) == shown


async def test_a_cancelled_job_is_not_listed_after_the_group_has_moved_back(valkey: Server) -> None:
    app = RedBroker(valkey.url)
    mails = app.queue("mails", value=int)
    async with app.sending(), Admin(app.connection) as admin:
        engine = app.connection.engine
        sent = [await mails.send(number) for number in range(3)]
        assert await QueueChanges(engine, "mails").cancel(sent[1].id) == "done"
        await admin.seek("mails", {("mails", 0): 3}, force=True)
        await admin.seek("mails", {("mails", 0): 0}, force=True)
        assert numbers(await all_jobs(engine, "waiting")) == [0, 2]
