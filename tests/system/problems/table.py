"""The table of problems. Each scene causes one, or with `is_twin`, a situation that looks like it and is harmless."""

import asyncio
import time
from collections.abc import Awaitable, Callable, Mapping
from typing import Any, Literal, NamedTuple

from redbroker import Producer, RedBroker, Retry
from redbroker.engine.groups.offsets import Commit
from redbroker.engine.reports.service_reports import Flow, OutboxState, Run, ServiceReport, store_report
from tests.admin.reports.problems import test_left_behind as shop
from tests.admin.reports.test_dead_letters import bury, dismiss
from tests.engine.groups import test_due as search
from tests.support.crashes import age_reports, plant_crashes
from tests.support.doctor_slots import create_on, slot_of
from tests.support.unread import commit, fall_behind, put
from tests.support.waiting import until
from tests.support.worker_process import WorkerProcess
from tests.system.problems.stage import Layout, Stage

Scene = Callable[[Stage, bool], Awaitable[None]]
BILLING = Flow("orders", "billing")


class Row(NamedTuple):
    """What a person must see of a scene."""

    scene: Scene
    problems: str
    """The severity and the kind of each, the worst first."""
    alerts: str
    """All that fire within `alert_within_s`, before Alertmanager silences symptoms."""
    alert_within_s: int = 660
    symptoms: str = ""
    """Warnings that fire, too, beside a critical alert."""
    services: Mapping[str, str] = {}
    """The severity of each service that has a colour."""
    count: int | None = None
    ends_by: Literal["command", "dismissal"] | None = None
    twin_problems: str = ""
    layout: Layout = "single"


ROWS: list[Row] = []


def row(problems: str, alerts: str, **more: Any) -> Callable[[Scene], Scene]:
    def add(scene: Scene) -> Scene:
        ROWS.append(Row(scene, problems, alerts, **more))
        return scene

    return add


async def report(stage: Stage, service: str, rates: dict[Flow, float], pid: int = 1, **fields: Any) -> None:
    """Store the report of a new process."""
    process = ServiceReport(service, "sdk", f"host:{pid}", rates, run=Run(0.0), **fields)
    await store_report(stage.engine.activity, str(time.monotonic_ns()), process)


# --- the storage ---------------------------------------------------------------------------------------------------


@row("critical redis_down, unknown unknown", "RedisDown", alert_within_s=45)
async def redis_is_down_or_has_restarted(stage: Stage, is_twin: bool) -> None:
    [server] = stage.servers
    await stage.engine.topics.create("orders", 1)
    server.command("SAVE")
    server.kill()
    if is_twin:
        server.restart()
    else:
        stage.stack.callback(server.restart)


@row("critical redis_rejects_writes, unknown unknown", "RedisRejectsWrites", alert_within_s=45)
async def redis_is_full_or_has_room(stage: Stage, is_twin: bool) -> None:
    [server] = stage.servers
    server.command("CONFIG", "SET", "maxmemory", "64mb" if is_twin else 1_000)
    stage.stack.callback(server.command, "CONFIG", "SET", "maxmemory", 0)


@row(
    "critical replica_missing",
    "WritesStopped",
    alert_within_s=45,
    twin_problems="warning replica_missing",
    layout="replica",
)
async def a_lost_replica_is_needed_or_spare(stage: Stage, is_twin: bool) -> None:
    await stage.engine.topics.create("orders", 1)
    if is_twin:
        assert (await stage.run("redbroker cluster config --set min.insync.replicas=1")).code == 0
    stage.servers[1].kill()


@row("critical open_slot", "WritesStopped", alert_within_s=45, twin_problems="info open_slot", layout="cluster")
async def an_open_slot_is_used_or_empty(stage: Stage, is_twin: bool) -> None:
    source, target = stage.servers
    topic = await create_on(stage.engine, source, batches=1)
    steps = stage.cluster.migrate_key_by_key(1 if is_twin else slot_of(topic.name), target)
    next(steps)
    stage.stack.callback(list, steps)


@row("critical records_lost", "RecordsLost", alert_within_s=45, count=10, ends_by="command")
async def a_snapshot_is_old_or_current(stage: Stage, is_twin: bool) -> None:
    [server] = stage.servers
    await stage.engine.topics.create("orders", 1)
    async with Producer(stage.connection) as producer:
        for number in range(11):
            await producer.send("orders", b"order")
            await producer.flush()
            if number == (10 if is_twin else 0):
                server.command("SAVE")
        server.restart()
        await producer.send("orders", b"afterwards")


@row("warning worker_ended", "WorkersMissing", alert_within_s=120, ends_by="command")
async def a_worker_is_killed_or_stopped(stage: Stage, is_twin: bool) -> None:
    with WorkerProcess(stage.url) as worker:
        await asyncio.to_thread(worker.wait_ready)
        await until(lambda: len(stage.worker.engine.workers.live()) == 2)
        if not is_twin:
            worker.process.kill()
    await until(lambda: len(stage.worker.engine.workers.live()) == 1, timeout_s=60)


# --- services that have ended --------------------------------------------------------------------------------------


@row(
    "critical crash_loop",
    "ServiceKeepsCrashing",
    alert_within_s=45,
    services={"billing": "critical"},
    count=26,
    ends_by="dismissal",
)
async def many_processes_crash_or_are_replaced(stage: Stage, is_twin: bool) -> None:
    await fall_behind(stage.engine, age_s=-600, configs={})
    for _ in range(26):
        await age_reports(stage.engine, 14)
        if is_twin:
            await report(stage, "billing", {BILLING: 1.0}, has_stopped=True)
        else:
            await plant_crashes(stage.engine, "billing", BILLING)


@row(
    "critical crashed, warning stopped",
    "ServiceCrashed",
    alert_within_s=120,
    services={"billing": "critical", "ann-debug": "warning"},
    count=90,
)
async def work_waits_after_a_crash_and_a_look_or_none_does(stage: Stage, is_twin: bool) -> None:
    await fall_behind(stage.engine, configs={})
    await plant_crashes(stage.engine, "billing", BILLING)
    for group in ("billing", "ann-debug"):
        await commit(stage.engine, 100 if is_twin else 10, group)


@row("warning stopped", "GroupLagsBehind GroupStandsStill", services={"billing": "warning"}, ends_by="command")
async def a_service_is_retired_or_restarts(stage: Stage, is_twin: bool) -> None:
    await fall_behind(stage.engine, age_s=0 if is_twin else 7_200, configs={})
    await report(stage, "billing", {BILLING: 1.0}, has_stopped=True)


@row("warning stopped", "QueueFallsBehind", services={"mailer": "warning"}, count=3, ends_by="dismissal")
async def a_queue_is_deserted_or_paused(stage: Stage, is_twin: bool) -> None:
    app = RedBroker(stage.url, service_name="mailer")
    sent = asyncio.Event()

    @app.queue("mails").function
    async def send_mail() -> None:
        sent.set()

    async with app:
        await send_mail.send()
        await sent.wait()
    await stage.engine.topics.reload()
    await put(stage.engine, stage.engine.topics.all()["mails"], 3)
    if is_twin:
        assert (await stage.run("redbroker queue pause mails")).code == 0
        links = (await stage.run("redbroker services --format json")).json["links"]
        assert [(link["lag_s"] >= 7_200, link["due_s"]) for link in links if link["group"]] == [(True, 0)]


# --- what a lag is -------------------------------------------------------------------------------------------------


@row(
    "warning stopped",
    "GroupLagsBehind GroupStandsStill",
    services={"mailer": "warning"},
    twin_problems="info left_topic",
    ends_by="command",
)
async def the_reader_of_a_topic_has_stopped_or_left_it(stage: Stage, is_twin: bool) -> None:
    await search.fill(stage.engine)
    await report(stage, "shop", {Flow("payments", "search"): 1.0}, pid=2)
    if is_twin:
        await search.leave_orders(stage.engine)
    else:
        await report(stage, "mailer", {Flow("orders", "search"): 1.0}, has_stopped=True)
        await search.start(stage.engine, 1, "orders", service="mailer")
        await search.start(stage.engine, 2, "payments")
        await search.stop(stage.engine, 1, "orders")


@row("warning behind", "GroupLagsBehind GroupStandsStill", services={"shop": "warning"}, count=1)
async def a_retry_is_overdue_or_planned(stage: Stage, is_twin: bool) -> None:
    await search.fill(stage.engine)
    await stage.engine.offsets.commit("search", [Commit("orders", 0, 3)])
    await search.start(stage.engine, 1, "orders", search.RETRIES)
    await report(stage, "shop", {Flow("orders", "search"): 1.0})
    due_ms = shop.days_ago(-0.5 if is_twin else 0.5)
    async with Producer(stage.connection) as producer:
        headers = [("redbroker-group", b"search"), ("redbroker-due-ms", b"%d" % due_ms)]
        await producer.send(search.RETRIES, b"order", headers=headers, timestamp_ms=shop.days_ago(1))


@row("warning behind", "GroupLagsBehind", services={"dashboard": "warning"}, count=3)
async def a_kafka_consumer_begins_at_the_start_or_the_end(stage: Stage, is_twin: bool) -> None:
    from confluent_kafka import Consumer

    await put(stage.engine, await stage.engine.topics.create("orders", 1), 3)
    [worker] = stage.worker.engine.workers.live()
    config = {"bootstrap.servers": str(worker), "group.id": "dashboard", "group.protocol": "consumer"}
    consumer = Consumer(config | {"enable.auto.commit": False, "auto.offset.reset": "end" if is_twin else "beginning"})
    stage.stack.push_async_callback(asyncio.to_thread, consumer.close)
    consumer.subscribe(["orders"])
    async with asyncio.timeout(60):
        while not consumer.assignment():
            await asyncio.to_thread(consumer.poll, 0.1)


@row("warning stopped", "GroupStandsStill", services={"etl": "warning"})
async def a_consumer_that_never_joins_has_ended_or_commits(stage: Stage, is_twin: bool) -> None:
    await put(stage.engine, await stage.engine.topics.create("orders", 1), 100, age_s=90)
    await commit(stage.engine, 10, "etl")
    client = ServiceReport("etl", "kafka", "", {Flow("orders", "etl"): 2.0}, has_stopped=not is_twin)
    await store_report(stage.engine.activity, "worker etl", client)


@row("warning stuck", "GroupLagsBehind GroupStandsStill", services={"shop": "warning"}, count=3)
async def a_member_hangs_or_has_nothing_to_do(stage: Stage, is_twin: bool) -> None:
    await search.fill(stage.engine)
    await commit(stage.engine, 3 if is_twin else 0, "search")
    await search.start(stage.engine, 1, "orders", "payments")
    await report(stage, "shop", {Flow("orders", "search"): 0.0})


@row("warning deleted_unread", "RecordsDeletedUnread", services={"billing": "warning"}, count=90, ends_by="dismissal")
async def deleted_records_were_unread_or_read(stage: Stage, is_twin: bool) -> None:
    await fall_behind(stage.engine)
    await commit(stage.engine, 100 if is_twin else 10)
    await stage.worker.engine.topics.reload()
    await stage.worker.engine.janitor.trim()
    await commit(stage.engine, 100)  # a reader goes on from the new start, which must not end the problem


@row(
    "warning deleted_soon, warning stopped",
    "RecordsDeletedSoon",
    alert_within_s=120,
    services={"billing": "warning"},
)
async def old_records_are_unread_or_read(stage: Stage, is_twin: bool) -> None:
    await fall_behind(stage.engine, age_s=3_000)
    await commit(stage.engine, 100 if is_twin else 10)


# --- work that fails -----------------------------------------------------------------------------------------------


async def run_failing_handler(stage: Stage, retry: Retry, error: Exception, *, recovers: bool) -> None:
    await put(stage.engine, await stage.engine.topics.create("orders", 1), 1)
    app = RedBroker(stage.url, service_name="billing")
    calls = []

    @app.topic("orders").subscribe(group="billing", retry=retry)
    async def bill(order: bytes) -> None:
        calls.append(order)
        if len(calls) == 1 or not recovers:
            raise error

    await stage.stack.enter_async_context(app)
    await until(lambda: len(calls) > 1)


@row(
    "critical outage", "ServiceHasOutage", symptoms="GroupLagsBehind GroupStandsStill", services={"billing": "critical"}
)
async def a_database_is_down_or_back(stage: Stage, is_twin: bool) -> None:
    await run_failing_handler(stage, Retry(outage_on=(ConnectionError,)), ConnectionRefusedError(), recovers=is_twin)


@row("warning waiting_keys", "AppKeyWaits GroupLagsBehind GroupStandsStill", services={"billing": "warning"}, count=1)
async def a_key_fails_always_or_once(stage: Stage, is_twin: bool) -> None:
    await run_failing_handler(stage, Retry(attempts=None, keep_order=True), KeyError("bug"), recovers=is_twin)


@row("critical outbox", "ServiceOutboxBehind", services={"web": "critical"}, count=40)
async def events_stay_in_an_outbox_or_pass_through(stage: Stage, is_twin: bool) -> None:
    await stage.engine.topics.create("orders", 1)
    await report(stage, "web", {Flow("orders"): 400.0}, outbox=OutboxState(40, 0, 0.1 if is_twin else 600.0))


@row("warning dead_letters", "AppBuriesRecords", services={"billing": "warning"}, count=2, ends_by="dismissal")
async def dead_letters_are_open_or_closed(stage: Stage, is_twin: bool) -> None:
    await stage.engine.topics.create("orders", 1)
    for group in ("billing", "shipping"):
        await commit(stage.engine, 0, group)
    await bury(stage.connection, "orders.dlq", "billing", "billing")
    if is_twin:
        await dismiss(stage.connection, "orders.dlq", 0, 1)


@row("warning unexpected_events", "UnexpectedEvents", services={"shop": "warning"}, count=1, ends_by="dismissal")
async def a_skipped_type_is_unknown_or_declared(stage: Stage, is_twin: bool) -> None:
    await stage.engine.topics.create("orders", 1)
    await shop.send(stage.connection, b'{"type": "returned"}')
    declared = shop.Paid | shop.Returned if is_twin else shop.Paid
    await shop.run(shop.build_shop(stage.url, declared, shop.Paid), stage.connection, 1)


@row("warning late_records", "LateRecords", services={"shop": "warning"}, count=1, ends_by="dismissal")
async def a_record_comes_after_or_within_grace(stage: Stage, is_twin: bool) -> None:
    await stage.engine.topics.create("orders", 1)
    await shop.send(stage.connection, b"1")
    await shop.send(stage.connection, b"1", shop.days_ago(1))
    await shop.run(shop.build_stream(stage.url, grace="2d" if is_twin else "0s"), stage.connection, 2)


@row("warning skipped_records", "AppSkipsRecords", services={"shop": "warning"}, count=1, ends_by="dismissal")
async def a_skipped_record_is_broken_or_has_no_key(stage: Stage, is_twin: bool) -> None:
    await stage.engine.topics.create("orders", 1)
    await shop.send(stage.connection, b"1" if is_twin else b"no number", key=None)
    await shop.run(shop.build_stream(stage.url), stage.connection, 1)
