"""Records that retention has deleted unread, or soon will, are problems until a remedy is followed."""

import asyncio
import shlex
from collections.abc import AsyncIterator
from typing import Any

import pytest

from redbroker import Consumer, RedBroker
from redbroker.admin.reports import ReportRequest
from redbroker.admin.reports.dismissals import store_dismissal
from redbroker.admin.reports.problem_rows import Problem, sort_problems
from redbroker.admin.reports.problems.selection import select_for_service
from redbroker.admin.reports.service_facts import load_service_facts
from redbroker.admin.reports.services import build_service_map
from redbroker.app.wiring.admin_extensions import ADMIN_EXTENSIONS
from redbroker.app.wiring.engine import open_engine
from redbroker.base.types import TopicPartition
from redbroker.engine import Engine
from redbroker.engine.groups import lag
from redbroker.engine.groups.due import Evidence, Wanted, decide_due
from redbroker.engine.groups.maintenance import load_status
from redbroker.engine.groups.offsets import Commit
from redbroker.engine.janitor import retention
from redbroker.engine.keys import GroupKeys
from redbroker.engine.log.dead_letter_states import store_letter_states
from redbroker.engine.log.log import Append
from redbroker.engine.metadata.topic import Topic
from redbroker.engine.rules import topic_readers
from redbroker.engine.rules.consumer_group import ConsumerHeartbeat
from redbroker.engine.rules.group import Expire
from redbroker.features.streams.admin.applications import get_application_store
from redbroker.settings.config import Settings
from redbroker.wire.records import Record, build_batch
from tests.engine.groups import test_due as search
from tests.support.command import own_process
from tests.support.servers import Server
from tests.support.unread import DAY_S, HOUR, commit, fall_behind, join, put, run_handler, stop_handler

pytestmark = pytest.mark.slow

SMALL = {"retention.bytes": "120000"}
ORDERS = TopicPartition("orders", 0)


@pytest.fixture
async def engine(valkey: Server, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Engine]:
    monkeypatch.setattr(retention, "COMMIT_WAIT_S", 0)
    async with open_engine(Settings(storage_url=valkey.url)) as engine:
        yield engine


async def load_problems(engine: Engine, **permissions: Any) -> list[Problem]:
    service_map = build_service_map(
        await load_service_facts(engine, ADMIN_EXTENSIONS), [], ReportRequest(**permissions)
    )
    return [problem for problem in service_map["problems"] if problem["kind"].startswith("deleted_")]


async def follow(command: str, valkey: Server, *options: str) -> None:
    _, *words = shlex.split(command)
    result = await asyncio.to_thread(own_process, *words, *options, "--storage", valkey.url)
    assert result.code == 0, result


async def expire_offsets(engine: Engine) -> None:
    """Maintain the group `billing` as if 8 days had passed."""
    keys = GroupKeys(engine.settings.key_prefix, "billing")
    status = await load_status(engine.groups, keys, "billing", renew=False, overdue_ms=0)
    later = status._replace(now_ms=status.now_ms + 8 * 86_400_000)
    await engine.reading.group_maintenance._delete_old_offsets("billing", later)
    assert await engine.offsets.fetch("billing") == {}


async def add_old_failures(engine: Engine, name: str) -> Topic:
    """Create a topic with 5 old records on which the group `billing` has failed."""
    topic = await engine.topics.create(name, 1, HOUR)
    headers = [("redbroker-attempt", b"1"), ("redbroker-group", b"billing"), ("redbroker-origin", b"orders/0/0/1")]
    if "retry" in name:
        headers.append(("redbroker-due-ms", b"2000"))
    batch = build_batch([Record(0, 1_000, None, b"x", [*headers])])
    await engine.log.append([Append.of(topic, 0, batch) for _ in range(5)], acks=-1, timeout_ms=30_000)
    return topic


async def test_the_loss_of_a_running_consumer_outlasts_its_jump_and_its_end(engine: Engine, valkey: Server) -> None:
    topic = await engine.topics.create("orders", 1, HOUR)
    await put(engine, topic, 1)
    async with Consumer("orders", storage=valkey.url, group_id="billing", auto_offset_reset="earliest") as consumer:
        await anext(consumer)
        await consumer.commit()
        consumer.pause(ORDERS)
        await put(engine, topic, 99)
        await put(engine, topic, 1, age_s=0)
        await engine.janitor.trim()
        await consumer.seek(ORDERS, 1)  # drops what it has prefetched
        consumer.resume(ORDERS)
        assert (await anext(consumer)).offset == 100
        await consumer.commit()
        [problem] = await load_problems(engine)
        assert problem["sentence"] == "Group billing may have missed up to 99 messages of orders"
        assert problem["severity"] == "critical"
    [later] = await load_problems(engine)
    assert (later["severity"], later["mark"], later["fix"]) == ("critical", problem["mark"], "")


@pytest.mark.parametrize("has_begun_at_the_end", [False, True])
async def test_a_member_without_a_commit_has_no_certain_loss(
    engine: Engine, has_begun_at_the_end: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    await put(engine, await engine.topics.create("orders", 1, HOUR), 5)
    await join(engine)
    if has_begun_at_the_end:
        evidence = Evidence(wanted=Wanted(1, 5, 7_200.0))
        await put(engine, engine.topics.all()["orders"], 1)
        monkeypatch.setattr(lag, "decide_due", lambda undecided, _: decide_due(undecided, evidence))
    await engine.janitor.trim()
    [problem] = await load_problems(engine)
    assert problem["sentence"] == "Group billing may have missed up to 5 messages of orders"
    assert problem["severity"] == "warning"


async def test_a_look_that_was_never_closed_has_no_critical_loss_even_if_it_returns(engine: Engine) -> None:
    await fall_behind(engine)
    await join(engine)
    key = GroupKeys(engine.settings.key_prefix, "billing").beats
    await engine.storage.call(key, "ZADD", key, await engine.activity.cluster_now_ms() - 1, "ann")
    await engine.groups.step("billing", Expire(("ann",)))
    assert not (await load_service_facts(engine, ADMIN_EXTENSIONS)).groups["billing"].members
    await engine.janitor.trim()
    [problem] = await load_problems(engine)
    assert problem["severity"] == "warning"
    assert "`redbroker group delete billing`" in problem["remedy"]
    await join(engine)
    assert [problem["severity"] for problem in await load_problems(engine)] == ["warning"]


@pytest.mark.parametrize(("topic", "severity"), [("orders", "critical"), ("payments", "warning")])
async def test_a_loss_is_critical_only_in_a_topic_that_a_member_reads(
    engine: Engine, topic: str, severity: str
) -> None:
    await fall_behind(engine)
    await engine.groups.step("billing", ConsumerHeartbeat("ann", 0, rebalance_timeout_ms=60_000, topics=(topic,)))
    await engine.janitor.trim()
    [problem] = await load_problems(engine)
    assert problem["severity"] == severity
    assert ("`redbroker group forget-topic billing orders`" in problem["remedy"]) == (topic == "payments")


@pytest.mark.parametrize(
    ("ending", "severities"),
    [("returns", ["warning"]), ("stays away", ["info"]), ("stops", ["info"]), ("forgets and returns", [])],
)
async def test_what_is_deleted_in_a_left_topic_is_a_loss_if_the_group_returns(
    engine: Engine, ending: str, severities: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(topic_readers, "SETTLE_MS", -1_000)
    await search.fill(engine)
    await search.leave_orders(engine)
    await engine.topics.configure("orders", {"retention.ms": "1000"})
    await engine.janitor.trim()
    if "forgets" in ending:
        await engine.offsets.delete("search", [ORDERS])
    if "stops" in ending:
        await search.stop(engine, 2, "payments")
    if "returns" in ending:
        await search.start(engine, 3, "orders", "payments")
    problems = await load_problems(engine)
    assert [(problem["severity"], problem["count"]) for problem in problems] == [(name, 3) for name in severities]


async def test_a_service_has_the_losses_of_its_group_in_a_topic_without_a_link(engine: Engine) -> None:
    await search.fill(engine)
    await search.start(engine, 1, "payments")
    await engine.topics.configure("orders", {"retention.ms": "1000"})
    await engine.janitor.trim()
    service_map = build_service_map(await load_service_facts(engine, ADMIN_EXTENSIONS), [], ReportRequest())
    assert [problem["id"] for problem in select_for_service(service_map, "shop")] == ["deleted_unread:search:orders"]
    assert select_for_service(service_map, "other") == []


async def test_a_consumer_that_never_joins_may_not_need_other_partitions(engine: Engine) -> None:
    await put(engine, await engine.topics.create("orders", 2, HOUR), 5, partition=1)
    await commit(engine, 0)
    await engine.janitor.trim()
    [problem] = await load_problems(engine)
    assert problem["sentence"] == "Group billing may have missed up to 5 messages of orders"


@pytest.mark.parametrize(
    ("queue", "limit"),
    [("orders", "`keep` of the queue orders"), ("mails", "the retention of orders")],
)
async def test_the_remedy_for_another_reader_of_a_queue_is_its_keep(
    engine: Engine, valkey: Server, queue: str, limit: str
) -> None:
    await fall_behind(engine)
    await engine.janitor.trim()
    app = RedBroker(valkey.url)

    @app.queue(queue).worker()
    async def work(_job: bytes) -> None: ...

    async with app:
        [problem] = [problem for problem in await load_problems(engine) if "billing" in problem["sentence"]]
    assert f"or raise {limit}." in problem["remedy"]


@pytest.mark.parametrize("remedy", ["delete the group", "forget the topic", "delete the topic"])
async def test_the_loss_of_a_stopped_group_is_a_warning_that_can_be_ended(
    engine: Engine, valkey: Server, remedy: str
) -> None:
    await fall_behind(engine)
    await engine.janitor.trim()
    [problem] = await load_problems(engine)
    assert problem["sentence"] == "Group billing has missed 90 messages of orders"
    assert problem["remedy"].startswith("Send again what is needed.")
    assert (problem["id"], problem["severity"], problem["count"]) == ("deleted_unread:billing:orders", "warning", 90)
    assert sort_problems([problem, {**problem, "kind": "stuck"}])[0]["kind"] == "stuck"
    if remedy == "delete the group":
        await follow(problem["remedy"].split("`")[1], valkey, "--yes")
    elif remedy == "forget the topic":
        await engine.offsets.delete("billing", [ORDERS])
    else:
        await engine.topics.delete("orders")
        await engine.topics.create("orders", 1)
    assert await load_problems(engine) == []


async def test_a_loss_outlasts_a_group_whose_offsets_expire(engine: Engine) -> None:
    await fall_behind(engine)
    await engine.janitor.trim()
    await expire_offsets(engine)
    [problem] = await load_problems(engine)
    assert (problem["count"], problem["fix"]) == (90, "")


async def test_a_dismissed_loss_returns_when_more_is_lost(engine: Engine) -> None:
    topic = await fall_behind(engine)
    await engine.janitor.trim()
    [problem] = await load_problems(engine)
    await store_dismissal(engine, problem["id"], [problem], always=False)
    for count, severity in ((0, "dismissed"), (3, "warning")):
        await put(engine, topic, count)
        await engine.janitor.trim()
        [later] = await load_problems(engine)
        assert (later["severity"], later["count"], later["since_ms"]) == (severity, 90 + count, problem["since_ms"])


@pytest.mark.parametrize("permission", ["sees_topic", "sees_group"])
async def test_a_reader_needs_to_see_the_group_and_the_topic(engine: Engine, permission: str) -> None:
    await put(engine, await fall_behind(engine), 1, age_s=3_000)
    await engine.janitor.trim()
    assert [problem["kind"] for problem in await load_problems(engine)] == ["deleted_unread", "deleted_soon"]
    assert await load_problems(engine, **{permission: lambda name: False}) == []


@pytest.mark.parametrize(("configs", "left"), [(HOUR, "in about 9 m"), (SMALL, "in about 12 m")])
async def test_a_warning_has_the_time_that_is_left(
    engine: Engine, valkey: Server, configs: dict[str, str], left: str
) -> None:
    await fall_behind(engine, 3_001, configs)
    [problem] = await load_problems(engine)
    assert (problem["kind"], problem["severity"], problem["count"]) == ("deleted_soon", "warning", 90)
    assert left in problem["effect"]
    await follow(problem["fix"], valkey)
    assert await load_problems(engine) == []


@pytest.mark.parametrize(
    ("configs", "age_s", "offset"),
    [
        (HOUR, 2_000, 10),
        (HOUR, 3_000, 100),
        ({"retention.ms": "2000"}, 4, 10),
        (SMALL, 4, 10),
        (SMALL, 3_000, 60),
        ({"retention.ms": "-1"}, 9_000_000, 10),
        ({**HOUR, "cleanup.policy": "compact"}, 3_000, 10),
    ],
)
async def test_records_that_are_not_in_danger_cause_no_warning(
    engine: Engine, configs: dict[str, str], age_s: float, offset: int
) -> None:
    await fall_behind(engine, age_s, configs)
    await commit(engine, offset)
    assert await load_problems(engine) == []


async def test_an_old_timestamp_after_young_records_causes_no_warning(engine: Engine) -> None:
    await put(engine, await fall_behind(engine, age_s=0), 1)
    await commit(engine, 100)
    assert await load_problems(engine) == []


async def test_the_results_of_a_stream_age_from_when_they_were_written(engine: Engine) -> None:
    key = engine.log.partitions.get(await fall_behind(engine), 0).keys.state
    now_ms = await engine.activity.cluster_now_ms()
    for age_ms, count in ((60_000, 0), (3_000_000, 1)):
        await engine.storage.call(key, "HSET", key, "write_times", f"50:1:{now_ms} 0:0:{now_ms - age_ms}")
        assert len(await load_problems(engine)) == count


@pytest.mark.parametrize("name", ["parked", "orders.dlq"])
async def test_deleted_open_dead_letters_stay_until_they_are_dismissed(engine: Engine, name: str) -> None:
    if name == "parked":  # a usual name needs no group in the cluster
        await fall_behind(engine, age_s=0)
    topic = await add_old_failures(engine, name)
    await store_letter_states(engine.storage, engine.log, topic, [(0, 1)], "resent")
    await store_letter_states(engine.storage, engine.log, topic, [(0, 3)], "dismissed")
    await asyncio.gather(engine.janitor.trim(), engine.janitor.trim())
    [problem] = await load_problems(engine, sees_group=lambda name: False)
    assert problem["sentence"] == f"Retention has deleted 3 open dead letters of {name}"
    assert await load_problems(engine, allows=lambda *_: False) == []
    await store_dismissal(engine, problem["id"], [problem], always=False)
    assert [problem["severity"] for problem in await load_problems(engine)] == ["dismissed"]


@pytest.mark.parametrize("twin", ["resent", "consumed", "trimmed"])
async def test_dead_letters_that_were_dealt_with_are_no_loss(engine: Engine, twin: str) -> None:
    topic = await add_old_failures(engine, "orders.dlq")
    if twin == "resent":
        await store_letter_states(engine.storage, engine.log, topic, [(0, offset) for offset in range(5)], "resent")
    elif twin == "consumed":
        await engine.offsets.commit("tickets", [Commit(topic.name, 0, 5)])
    else:
        await engine.log.trim([(topic, 0, 5)])
    await engine.janitor.trim()
    assert await load_problems(engine) == []


@pytest.mark.parametrize(("offset", "count"), [(2, 3), (None, 5)])
async def test_deleted_retries_are_a_loss_of_their_group(engine: Engine, offset: int | None, count: int) -> None:
    await fall_behind(engine, age_s=0)
    topic = await add_old_failures(engine, "orders.billing.retry-1")
    if offset:
        await engine.offsets.commit("billing", [Commit(topic.name, 0, offset)])
    await engine.janitor.trim()
    [problem] = await load_problems(engine)
    assert (problem["id"], problem["count"]) == (f"deleted_unread:billing:{topic.name}", count)


async def test_expired_offsets_leave_what_was_due_beside_what_was_deleted(engine: Engine) -> None:
    topic = await engine.topics.create("orders", 2, HOUR)
    await put(engine, topic, 3)
    await put(engine, topic, 10, age_s=60)
    await put(engine, topic, 5, age_s=60, partition=1)
    await join(engine)
    await commit(engine, 1)
    await engine.groups.step("billing", ConsumerHeartbeat("ann", -1))
    await engine.janitor.trim()
    await expire_offsets(engine)
    assert await engine.groups.get("billing") is None
    deleted, expired = sorted(await load_problems(engine), key=lambda problem: problem["id"])
    assert (deleted["count"], expired["count"]) == (2, 15)
    assert expired["sentence"] == "Group billing has lost its position in orders"
    await store_dismissal(engine, expired["id"], [expired], always=False)
    assert [problem["severity"] for problem in await load_problems(engine)] == ["warning", "dismissed"]


@pytest.mark.parametrize("twin", ["none", "no lag", "left", "renamed", "mirrored", "deleted", "stream"])
async def test_offsets_expire_quietly_if_nothing_is_due(
    engine: Engine, twin: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    await fall_behind(engine)
    if twin == "no lag":
        await commit(engine, 100)
    elif twin in ("left", "renamed"):
        evidence = Evidence(is_left=True) if twin == "left" else Evidence(renamed_to="invoicing")
        monkeypatch.setattr(lag, "decide_due", lambda undecided, _: decide_due(undecided, evidence))
    elif twin in ("mirrored", "deleted"):
        await engine.groups.delete(["billing"])
    elif twin == "stream":
        await get_application_store(engine).change("billing", lambda _: b"{}")
    if twin == "mirrored":
        await engine.offsets.move("billing", [Commit("orders", 0, 10)], [b""], mirrored=True)
    await expire_offsets(engine)
    await get_application_store(engine).delete("billing")
    assert [problem["count"] for problem in await load_problems(engine)] == ([90] if twin == "none" else [])


@pytest.mark.parametrize("has_other_topic", [False, True])
async def test_an_abandoned_handler_is_listed_with_its_bytes_and_the_command_that_frees_them(
    engine: Engine, valkey: Server, has_other_topic: bool
) -> None:
    async def load_held() -> list[Problem]:
        service_map = build_service_map(await load_service_facts(engine, ADMIN_EXTENSIONS), [], ReportRequest())
        return [problem for problem in service_map["problems"] if problem["id"].endswith(":held")]

    topic = await engine.topics.create("orders", 1)
    await put(engine, topic, 100, age_s=6 * DAY_S)
    await run_handler(engine)
    assert await load_held() == []
    await stop_handler(engine)
    if has_other_topic:
        await engine.topics.create("refunds", 1)
        await run_handler(engine, topic="refunds", pid=2)
    assert await load_problems(engine) == []
    [problem] = await load_held()
    assert problem["sentence"] == "Group billing keeps about 104.8 KiB of orders from being deleted"
    await follow(problem["remedy"].split("`")[1], valkey, "--yes")
    assert await load_held() == []


async def test_no_advice_sets_a_retention_that_would_delete_the_records_of_a_handler(engine: Engine) -> None:
    await fall_behind(engine, age_s=6 * DAY_S, configs={})
    await run_handler(engine, "mails")
    [problem] = await load_problems(engine)
    assert (problem["name"], problem["fix"]) == ("billing", "")
    assert "retention.ms" not in problem["remedy"]
