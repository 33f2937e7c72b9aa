"""Crashes and crash loops, each beside what looks the same and is harmless."""

import asyncio
import contextlib
import sys
from collections.abc import AsyncIterator, Iterable

import confluent_kafka
import pytest

from redbroker import Producer, RedBroker
from redbroker.admin.reports import ReportRequest
from redbroker.admin.reports.dismissals import store_dismissal
from redbroker.admin.reports.problem_rows import Problem
from redbroker.admin.reports.problems.crashes import has_crashed
from redbroker.admin.reports.service_facts import ServiceFacts, load_service_facts
from redbroker.admin.reports.services import build_service_map
from redbroker.app.wiring.admin_extensions import ADMIN_EXTENSIONS
from redbroker.engine import Engine
from redbroker.engine.groups.offsets import Commit
from redbroker.engine.keys import GroupKeys
from redbroker.engine.reports.service_reports import Flow, Run, SeenReport, ServiceReport
from redbroker.engine.rules.consumer_group import ConsumerHeartbeat
from redbroker.engine.rules.group import Expire
from tests.support.crashes import age_reports, plant_crashes
from tests.support.engines import engine_on
from tests.support.servers import Server
from tests.support.worker_process import addresses_of, running_workers

ORDERS = Flow("orders", "billing")
EVERYONE = ReportRequest()
SERVICE = """
import asyncio, os, signal, sys
from unittest import mock
from redbroker import RedBroker

url, end = sys.argv[1:]
app = RedBroker(url, service_name="billing")
orders = app.topic("orders", value=int)

@app.around_process
def open_database():
    if end == "hook":
        raise KeyError("secret")
    if end == "exit":
        os._exit(1)
    yield

@orders.subscribe(group="billing")
async def bill(cents: int) -> None:
    os.kill(os.getpid(), signal.Signals[end])

if end == "poll":
    mock.patch("redbroker.client.consumer.consumer.Consumer.getmany", side_effect=KeyError("secret")).start()
if end == "script":
    app.blocking.send("orders", 1)
    os._exit(0)
app.run()
"""


def ran(start_s: int, seen_s: int, end: str = "killed", process: str = "") -> SeenReport:
    """Return the last report of a process. `end` is `killed`, `failed` or `stopped`."""
    run = Run(seen_s - start_s, end == "failed", "KeyError" if end == "failed" else "")
    rates = {ORDERS: 0.0, Flow("invoices"): 0.0}
    report = ServiceReport("billing", "sdk", process or f"pod:{start_s}", rates, has_stopped=end != "killed", run=run)
    return SeenReport(seen_s * 1000, report)


def build_facts(reports: Iterable[SeenReport], now_s: int) -> ServiceFacts:
    runs = sorted((seen for seen in reports if seen.time_ms <= now_s * 1000), key=lambda seen: -seen.time_ms)
    return ServiceFacts(now_ms=now_s * 1000, topics=frozenset({"orders", "invoices"}), groups={}, runs=runs)


def list_problems(facts: ServiceFacts, request: ReportRequest = EVERYONE) -> list[Problem]:
    return build_service_map(facts, [], request).get("problems", [])


@pytest.mark.parametrize("end", ["failed", "killed"])
def test_a_loop_stands_through_the_backoff_of_kubernetes_and_then_ends(end: str) -> None:
    starts_s = [0, 10, 30, 70, 150, 310, *range(630, 7_200, 320)]
    reports = [ran(start_s, start_s + 1, end, "pod:1") for start_s in starts_s]
    listed_s = [now_s for now_s in range(0, 9_000, 10) if list_problems(build_facts(reports, now_s))]
    assert listed_s == list(range(40 if end == "failed" else 80, starts_s[-1] + 601, 10))


def test_a_supervisor_that_restarts_at_once_causes_a_loop() -> None:
    reports = [ran(start_s, start_s + 15) for start_s in (0, 21, 42)]
    assert [problem["count"] for problem in list_problems(build_facts(reports, 110))] == [3]


HARMLESS = {
    "a rolling deploy": [ran(pod * 10, pod * 10 + 5, "stopped") for pod in range(30)],
    "a rolling deploy that kills": [ran(pod * 10, 300 + pod * 10) for pod in range(30)],
    "a node or Redis fails": [ran(pod * 60, 400 + pod) for pod in range(5)],
    "a node fails during a deploy": [ran(0, 6), ran(2, 8), ran(4, 5), ran(6, 7), ran(8, 9)],
    "two crashes": [ran(0, 1, "failed"), ran(5, 6, "failed")],
    "a crash each hour": [ran(hour * 3_600, hour * 3_600 + 3_590, "failed") for hour in range(3)],
}


@pytest.mark.slow
@pytest.mark.parametrize("name", HARMLESS)
def test_what_is_no_loop(name: str) -> None:
    assert not any(list_problems(build_facts(HARMLESS[name], now_s)) for now_s in range(0, 11_000, 20))


def test_only_readers_of_its_groups_see_the_error_and_other_teams_see_nothing() -> None:
    facts = build_facts([ran(start_s, start_s + 1, "failed") for start_s in (0, 5, 10)], now_s=20)
    [problem] = list_problems(facts)
    assert (problem["count"], problem["since_ms"], problem["services"]) == (3, 1_000, ["billing"])
    assert problem["effect"].endswith("pod:10 ended with KeyError. It does not run now.")
    [problem] = list_problems(facts, ReportRequest(sees_group=lambda _: False, allows=lambda *_: False))
    assert problem["effect"].endswith("ended with an error. It does not run now.")
    assert not list_problems(facts, ReportRequest(sees_topic=lambda _: False, allows=lambda *_: False))


def test_the_last_process_decides_and_one_that_reports_no_run_has_only_stopped() -> None:
    assert has_crashed(build_facts([ran(0, 1, "stopped"), ran(5, 6)], 100), "billing", ["billing"])
    assert not has_crashed(build_facts([ran(0, 1), ran(5, 6, "stopped")], 100), "billing", ["billing"])
    facts = build_facts([ran(0, 1)], 100)
    assert not has_crashed(facts, "billing", ["other"])
    without_run = SeenReport(6_000, ran(5, 6).report._replace(run=None))
    assert not has_crashed(facts._replace(remembered=[without_run]), "billing", ["billing"])


@pytest.fixture
async def engine(valkey: Server) -> AsyncIterator[Engine]:
    """An engine with an old record in `orders`, which waits for the group `billing`."""
    async with engine_on(valkey, group_initial_rebalance_delay_ms=0) as engine, Producer(valkey.url) as producer:
        await engine.topics.create("orders", 1)
        await producer.send("orders", b"1", timestamp_ms=await engine.activity.cluster_now_ms() - 3_600_000)
        await producer.close()
        await engine.offsets.commit("billing", [Commit("orders", 0, 0)])
        yield engine


async def load_kinds(engine: Engine) -> list[str]:
    return [problem["kind"] for problem in list_problems(await load_service_facts(engine, ADMIN_EXTENSIONS))]


async def end_sessions(engine: Engine) -> Expire:
    """Let the sessions in `billing` end now, and return the event that removes their members."""
    key = GroupKeys(engine.settings.key_prefix, "billing").beats
    member_ids = await engine.storage.call(key, "ZRANGE", key, 0, -1)
    for member_id in member_ids:
        await engine.storage.call(key, "ZADD", key, 1, member_id)
    return Expire(tuple(map(bytes.decode, member_ids)))


async def run_service(engine: Engine, url: str, end: str) -> None:
    """Run a process until it ends, and let a minute pass."""
    process = await asyncio.create_subprocess_exec(sys.executable, "-c", SERVICE, url, end)
    try:
        await asyncio.wait_for(process.wait(), 50)
    finally:
        with contextlib.suppress(ProcessLookupError):
            process.kill()
    await engine.groups.step("billing", await end_sessions(engine))
    await age_reports(engine, seconds=60)


@pytest.mark.slow
@pytest.mark.parametrize("scheme", ["redis", "kafka"])
async def test_real_processes_crash_in_each_way(valkey: Server, engine: Engine, scheme: str) -> None:
    with running_workers(valkey.url, count=int(scheme == "kafka")) as workers:
        url = f"kafka://{addresses_of(workers)}" if workers else valkey.url
        await run_service(engine, url, "script")
        assert await load_kinds(engine) == ["stopped"]
        for end in ("exit", "SIGKILL"):
            await run_service(engine, url, end)
            assert await load_kinds(engine) == ["crashed"]
        for count, end in ((3, "hook"), (4, "poll")):
            await run_service(engine, url, end)
            [problem] = list_problems(await load_service_facts(engine, ADMIN_EXTENSIONS))
            assert (problem["kind"], problem["count"]) == ("crash_loop", count)
            assert problem["readers"] == [{"group": "billing", "topic": "orders"}]
            assert problem["effect"].endswith("ended with KeyError. It does not run now.")

        await age_reports(engine, seconds=3 * 86_400)
        facts = await load_service_facts(engine, ADMIN_EXTENSIONS)
        assert [problem["kind"] for problem in list_problems(facts._replace(runs=()))] == ["crashed"]
        await run_service(engine, url, "SIGTERM")
        assert not has_crashed(await load_service_facts(engine, ADMIN_EXTENSIONS), "billing", ["billing"])


@pytest.mark.slow
async def test_leaving_the_block_of_an_app_is_a_crash_only_with_an_error(valkey: Server, engine: Engine) -> None:
    app = RedBroker(valkey.url, service_name="shop")
    app.topic("carts", value=int).subscribe(group="shop")(lambda _: None)
    ends = {KeyError(): True, asyncio.CancelledError(): False, SystemExit("no config"): True, SystemExit(0): False}
    for error, is_crash in ends.items():
        with contextlib.suppress(type(error)):
            async with app:
                raise error
        assert has_crashed(await load_service_facts(engine, ADMIN_EXTENSIONS), "shop", ["shop"]) == is_crash


@pytest.mark.slow
@pytest.mark.parametrize("instance_id", [None, "static"])
async def test_a_consumer_has_crashed_if_it_has_not_left(engine: Engine, instance_id: str | None) -> None:
    for kind in ("crashed", "stopped"):
        join = ConsumerHeartbeat(
            kind, 0, instance_id, rebalance_timeout_ms=60_000, topics=("orders",), owned=frozenset()
        )
        await engine.groups.step("billing", join)
        if kind == "stopped":
            await engine.groups.step("billing", ConsumerHeartbeat(kind, -2 if instance_id else -1, instance_id))
        removal = await end_sessions(engine)
        assert await load_kinds(engine) == [kind]
        await engine.groups.step("billing", removal)
        assert await load_kinds(engine) == [kind]


@pytest.mark.slow
async def test_a_static_classic_consumer_that_is_closed_has_only_stopped(valkey: Server, engine: Engine) -> None:
    with running_workers(valkey.url, count=1) as workers:
        config = {"group.id": "billing", "group.instance.id": "static", "enable.auto.commit": "false"}
        consumer = confluent_kafka.Consumer({"bootstrap.servers": addresses_of(workers), **config})
        with contextlib.closing(consumer):
            consumer.subscribe(["orders"])
            assert await asyncio.to_thread(consumer.poll, 40)
    await engine.groups.step("billing", await end_sessions(engine))
    assert await load_kinds(engine) == ["stopped"]


@pytest.mark.slow
async def test_a_dismissed_loop_returns_with_the_next_crash(engine: Engine) -> None:
    await plant_crashes(engine, "billing", ORDERS, count=3)
    [problem] = list_problems(await load_service_facts(engine, ADMIN_EXTENSIONS))
    await store_dismissal(engine, problem["id"], [problem], always=False)
    assert list_problems(await load_service_facts(engine, ADMIN_EXTENSIONS))[-1]["severity"] == "dismissed"
    await plant_crashes(engine, "billing", ORDERS)
    assert list_problems(await load_service_facts(engine, ADMIN_EXTENSIONS))[-1]["severity"] == "critical"
