"""A failure holds only its task, until the work succeeds. The referee is `results/breakage.py`."""

import asyncio
import logging
import time
from typing import Any

import pytest
from rich.console import Console

from redbroker import KafkaError, RedBroker, tumbling
from redbroker.admin.giving_up import plan_give_up
from redbroker.admin.over_redis import OverRedis
from redbroker.admin.reports import catalog
from redbroker.app.hosting.feature_metrics import build_stream_metrics
from redbroker.app.wiring.admin_extensions import ADMIN_EXTENSIONS
from redbroker.cli.streams_view import load_snapshot, render
from redbroker.features.streams.admin.applications import load_application
from redbroker.features.streams.run.outputs import ahead
from redbroker.features.streams.run.tasks import sorted_input
from tests.admin.trace.tracing import trace
from tests.features.streams.results.reading import Reader
from tests.support.servers import Server
from tests.support.streams import send_together

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]


class Bug:
    """Makes a function fail for 0, until it is fixed."""

    def __init__(self) -> None:
        self.is_fixed = False

    def check(self, number: int) -> int:
        if number == 0 and not self.is_fixed:
            raise ValueError("zero is wrong")
        return number


def describe(app: RedBroker) -> dict[str, Any]:
    return app.health()["streams"]


async def test_a_record_is_retried_with_backoff_while_all_else_goes_on(
    app: RedBroker, caplog: pytest.LogCaptureFixture
) -> None:
    bug = Bug()
    handled = list[int]()
    app.topic("out", value=int, partitions=1)
    app.topic("mails", value=int).subscribe(group="mails")(lambda number: handled.append(number))
    app.stream("in", partitions=2).map(bug.check).to("out")
    async with app.test() as t:
        await send_together(t, "in", [("a", 1, 1), ("a", 0, 2), ("b", 2, 3)])
        await app.send("in", 3, partition=1)
        await t.send("mails", 4)
        assert (await t.sent("out"), handled) == ([1, 3], [4])
        attempt_counts = []
        for delay_s in 0.9, 0.1, 2, 4, 8 + 16 + 32 + 64 + 128 + 256, 299, 1:
            await t.advance(delay_s)
            attempt_counts.append(len(t.failures))
        assert attempt_counts == [1, 2, 3, 4, 10, 10, 11]
        record, error = t.failures[-1]
        assert (record.topic, record.offset, str(error)) == ("in", 1, "zero is wrong")

        assert app.health()["healthy"]
        gauges = {metric.name: metric.samples for metric in build_stream_metrics(describe(app))}
        assert [gauges[f"redbroker_streams_held_{name}"][0].value for name in ("tasks", "seconds")] == [1, 811]
        line, *reminders = caplog.records
        assert [(reminder.getMessage()[:18], reminder.exc_info) for reminder in reminders] == [
            ("After 11 attempts:", None)
        ]
        assert line.getMessage() == describe(app)["problem"]
        assert line.getMessage().startswith("in:0:1 cannot be processed: ValueError: zero is wrong")
        assert line.exc_info

        bug.is_fixed = True
        await t.advance(300)
        assert await t.sent("out") == [1, 3, 0, 2]
        assert (describe(app)["held_tasks"], describe(app)["problem"]) == (0, None)


@pytest.mark.parametrize("held_topic", ["in", "other"])
async def test_a_reader_with_little_room_does_not_pass_a_held_task(
    app: RedBroker, held_topic: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(ahead, "AHEAD_RECORDS", 8)
    monkeypatch.setattr(sorted_input, "WAITING_MAX", 12)
    bug = Bug()
    app.topic("out", value=int, partitions=1)
    one, other = (app.stream(topic, partitions=2).map(bug.check) for topic in ("in", "other"))
    gathered = [numbers.select_key(lambda number: "all").repartition() for numbers in (one, other)]
    gathered[0].merge(gathered[1]).process(lambda number, ctx: ctx.forward(number)).to("out")
    async with app.test() as t:
        await app.send(held_topic, 0, partition=0)
        for number in range(1, 20):
            await t.advance(0.01)
            await app.send("in", number, partition=1)
        await t.settle()
        assert len(caplog.records) == len(t.failures) == 1
        bug.is_fixed = True
        await t.advance(1)
        assert await t.sent("out") == list(range(20))


@pytest.mark.parametrize("is_behind_another", [False, True])
async def test_senders_stop_while_their_reader_is_held(
    is_behind_another: bool, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """The tasks in between stop, too. So do the other readers of those senders, and none counts as stalled."""
    monkeypatch.setattr(ahead, "AHEAD_RECORDS", 8)
    monkeypatch.setattr(sorted_input, "WAITING_MAX", 40)
    app = RedBroker(application_id="test")
    bug = Bug()
    app.topic("out", value=int, partitions=1)
    numbers = app.stream("in", partitions=2).select_key(lambda number: "all")
    numbers.repartition().process(lambda number, ctx: ctx.forward(number)).to("copies")
    if is_behind_another:
        numbers = numbers.select_key(lambda number: "between").repartition()
    gathered = numbers.select_key(lambda number: "last").repartition()
    gathered.process(lambda number, ctx: ctx.forward(bug.check(number))).to("out")
    async with app.test() as t:
        for number in range(40):
            await app.send("in", number, partition=number % 2)
            await t.advance(0.01)
        assert len(await t.records("copies")) <= 16
        await asyncio.sleep(30)
        assert len(caplog.records) == len(t.failures) == 1
        bug.is_fixed = True
        await t.advance(1)
        assert await t.sent("out") == list(range(40))
        assert len(await t.records("copies")) == 40


async def test_a_join_waits_quietly_for_a_held_global_table(caplog: pytest.LogCaptureFixture) -> None:
    app = RedBroker(application_id="test", timestamp_after_max_ms=1_000)
    app.topic("out", value=int, partitions=1)
    rates = app.global_table("rates", value=int)
    app.stream("in", partitions=1).join(rates, lambda number, rate: number * rate, on=lambda number: "k").to("out")
    async with app.test() as t:
        await t.send("rates", 3, key="k", timestamp_ms=t.clock.now_ms() + 31_000)  # too far ahead for 30 s
        await t.send("in", 2)
        await asyncio.sleep(30)
        assert t.failures
        assert await t.sent("out") == []
        await t.advance(31)
        assert await t.sent("out") == [6]
    assert len(caplog.records) == 1


async def test_a_dead_letter_that_is_too_large_holds_its_task(app: RedBroker) -> None:
    app.topic("dead", configs={"max.message.bytes": 2_000})
    app.stream("in", partitions=1, dlq="dead").map(lambda text: 1 / text)
    async with app.test() as t:
        await t.send("in", "x" * 5_000)
        assert t.failures
        assert describe(app)["problem"].endswith("Raise max.message.bytes of dead.")


async def test_a_result_that_is_too_large_comes_when_its_topic_accepts_it(app: RedBroker) -> None:
    app.topic("out", value=str, partitions=1, configs={"max.message.bytes": 2_000})
    app.stream("in", partitions=1).map(lambda size: "x" * size).to("out")
    async with app.test() as t:
        await send_together(t, "in", [("a", 1, 1), ("a", 3_000, 2), ("a", 2, 3)])
        assert (len(t.failures), await t.sent("out")) == (1, ["x"])
        await t.engine.topics.configure("out", {"max.message.bytes": 5_000})
        await t.advance(1)
        assert list(map(len, await t.sent("out"))) == [1, 3_000, 2]


def create_windows_app(url: str, bug: Bug, **policy: Any) -> RedBroker:
    """Return an app that counts the records of all partitions per second, behind an internal topic."""
    app = RedBroker(url, application_id="shop", service_name="shop", stuck_after_ms=20_000)
    numbers = app.stream("in", partitions=2, **policy).map(bug.check)
    numbers.group_by(lambda number: "all").windowed_by(tumbling("1s", grace="0s"), idle="5s").final().count().to(
        "counts"
    )
    return app


@pytest.mark.parametrize(("policy", "first_count"), [({}, 3), ({"dlq": "dead"}, 2)])
async def test_operators_see_a_held_task_and_a_deploy_ends_it_without_late_records(
    valkey: Server, policy: dict[str, Any], first_count: int, caplog: pytest.LogCaptureFixture
) -> None:
    start_ms = (int(time.time()) - 10) * 1000
    async with create_windows_app(valkey.url, Bug()) as app:
        for partition, number, time_ms in (0, 0, 0), (0, 1, 1), (1, 2, 2), (1, 3, 5_000):
            await app.send("in", number, partition=partition, timestamp_ms=start_ms + time_ms)
        await asyncio.sleep(70)
        assert app.health()["healthy"] and app.health()["progressing"]
        assert await Reader(app, start_ms).read_stream("counts") == []
        assert len([line for line in caplog.records if line.levelno >= logging.WARNING]) == 1

        cluster = OverRedis(app.connection.engine, ADMIN_EXTENSIONS)
        [problem] = (await cluster.load_report(catalog.ALL_SERVICES))["problems"]
        assert "shop" in problem["sentence"]
        assert "in:0:0 cannot be processed: ValueError: zero is wrong" in problem["effect"]
        assert "test_holds.py" in problem["effect"]
        assert "deploy with dlq=… or on_failure='skip' for the stream of in." in problem["remedy"]
        with pytest.raises(KafkaError, match=r"shop is a stream application.* dlq=… or on_failure='skip'"):
            await plan_give_up(cluster, "shop", "in", partition=0, offset=0)

    bug = Bug()
    bug.is_fixed = not policy
    async with create_windows_app(valkey.url, bug, **policy) as app:
        await asyncio.sleep(30)
        reader = Reader(app, start_ms)
        assert await reader.read_stream("counts") == [("all@0/1000", first_count), ("all@5000/6000", 1)]
        assert await reader.count_late() == 0


@pytest.mark.parametrize("number", [0, 1])
async def test_describe_and_trace_show_a_held_task(valkey: Server, number: int) -> None:
    async with create_windows_app(valkey.url, Bug()) as app:
        await app.send("in", number, key="ann", partition=0)
        await asyncio.sleep(40)
        cluster = OverRedis(app.connection.engine, ADMIN_EXTENSIONS)
        application = await load_application(cluster.engine, "shop")
        screen = Console(width=1000, record=True)
        screen.print(render(application, await load_snapshot(cluster.engine, application)))
        page = screen.export_text()
        [line] = (await trace(cluster, "ann")).lines
    is_held = number == 0
    assert ("1 held task in " in page) == is_held
    assert ("in:0:0 cannot be processed: ValueError: zero is wrong" in page) == is_held
    assert ("`redbroker streams describe shop` shows why" in str(line.outcomes)) == is_held
