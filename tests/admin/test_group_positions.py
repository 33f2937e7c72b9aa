"""Commands keep and show what a group has done beyond its commit, over Redis and through the Kafka port."""

import asyncio
from collections.abc import AsyncIterator
from random import Random

import pytest

from redbroker.admin import groups
from redbroker.admin.cluster import Cluster
from redbroker.admin.dead_letters.senders import RedisSender
from redbroker.admin.effects import describe_effects
from redbroker.admin.group_plans import REPLAY_WARNING, SKIP_WARNING, plan_seek
from redbroker.admin.lag import load_lag_rows
from redbroker.admin.lag_notes import list_lag_notes
from redbroker.admin.over_redis import OverRedis
from redbroker.admin.positions import Position
from redbroker.admin.remote.through_port import ThroughPort
from redbroker.admin.renaming.moving import rename_group
from redbroker.admin.renaming.plan import plan_rename
from redbroker.admin.renaming.succession import Succession, take_over_group
from redbroker.app.wiring.admin_extensions import ADMIN_EXTENSIONS
from redbroker.app.wiring.engine import open_engine
from redbroker.base.types import TopicPartition
from redbroker.cli.lag import measure_behind, render
from redbroker.engine import Engine
from redbroker.engine.groups.offsets import Commit
from redbroker.engine.log.log import Append
from redbroker.engine.rules.done_journal import JournalEntry, parse_pointer
from redbroker.engine.rules.done_records import DoneRecords, parse_done
from redbroker.settings.config import Settings
from redbroker.wire.records import Record, build_batch
from tests.support.group_positions import (
    ORDERS,
    Form,
    append_records,
    commit_position,
    in_both_forms,
    list_open_offsets,
)
from tests.support.servers import Server
from tests.support.waiting_records import History
from tests.support.worker_process import WorkerProcess

pytestmark = pytest.mark.slow

END = 40_000
MANY = [0, *sorted(Random(1).sample(range(2, END - 1), 8_000))]
"""Too many for the metadata."""

over_redis = pytest.mark.parametrize("cluster", ["redis"], indirect=True)


@pytest.fixture
async def engine(valkey: Server) -> AsyncIterator[Engine]:
    async with open_engine(Settings(storage_url=valkey.unix_url)) as engine:
        await engine.topics.create("orders", 1, {"retention.ms": "-1"})
        await append_records(engine, END)
        yield engine


@pytest.fixture(params=["redis", pytest.param("port", marks=pytest.mark.slow)])
async def cluster(request: pytest.FixtureRequest, valkey: Server, engine: Engine) -> AsyncIterator[Cluster]:
    if request.param == "redis":
        yield OverRedis(engine, ADMIN_EXTENSIONS)
        return
    with await asyncio.to_thread(WorkerProcess, valkey.unix_url) as worker:
        address = f"127.0.0.1:{await asyncio.to_thread(worker.wait_ready)}"
        async with ThroughPort.open(Settings(bootstrap_server=address), ADMIN_EXTENSIONS, password=lambda: "") as port:
            yield port


@over_redis
@in_both_forms
@pytest.mark.parametrize(
    ("position", "open_offsets", "skipped_count", "reread_count"),
    [
        (Position("shift", 1), [20, 30], 1, 0),
        (Position("offset", 25), [30], 2, 0),
        (Position("end"), [], 3, 0),
        (Position("shift", 0), range(10, END), 0, END - 13),
        (Position("shift", -1), range(9, END), 0, END - 12),
    ],
)
async def test_only_a_seek_forward_keeps_what_is_done(
    engine: Engine,
    cluster: Cluster,
    form: Form,
    position: Position,
    open_offsets: list[int],
    skipped_count: int,
    reread_count: int,
) -> None:
    await commit_position(engine, [10, 20, 30], END, form)
    plan = await plan_seek(cluster, "billing", position, selectors=())
    assert (plan.skipped_count, plan.reread_count) == (skipped_count, reread_count)
    skip_warnings = [SKIP_WARNING.format(count=skipped_count)] if skipped_count > 1 else []
    assert plan.warnings == ([REPLAY_WARNING] if reread_count else skip_warnings)
    for _ in range(2):  # a repeated plan changes nothing
        await groups.apply_plan(cluster, "billing", plan.moves)
        assert await list_open_offsets(engine, END) == list(open_offsets)


@over_redis
async def test_a_seek_to_the_start_replays_although_retention_has_passed_the_commit(
    engine: Engine, cluster: Cluster
) -> None:
    await commit_position(engine, [10], END, "metadata")
    await engine.log.trim([(engine.topics.all()["orders"], 0, 50)])
    await groups.seek(cluster, "billing", {ORDERS: "start"})
    assert await list_open_offsets(engine, END) == list(range(50, END))


async def test_a_large_note_gets_through_a_seek_and_a_rename(engine: Engine, cluster: Cluster) -> None:
    await commit_position(engine, MANY, END, "journal")
    await groups.seek(cluster, "billing", {ORDERS: 1})
    assert await list_open_offsets(engine, END) == MANY[1:]
    plan = await plan_rename(cluster, "billing", "invoicing")
    await rename_group(
        cluster,
        plan,
        create_sender=lambda topic: RedisSender(OverRedis(engine, ADMIN_EXTENSIONS), ADMIN_EXTENSIONS, topic),
    )
    await groups.delete_groups(cluster, ["billing"])
    assert await list_open_offsets(engine, END, "invoicing") == MANY[1:]
    [lag_row] = await load_lag_rows(cluster, ["invoicing"])
    assert lag_row["due"] == len(MANY) - 1

    await groups.seek(cluster, "invoicing", {ORDERS: MANY[-5]})
    commit = (await engine.offsets.fetch("invoicing"))[ORDERS]
    assert parse_done(commit.offset, commit.metadata) is not None  # it fits into the metadata now
    assert await list_open_offsets(engine, END, "invoicing") == MANY[-5:]


@pytest.mark.parametrize(("metadata_max", "has_journal"), [(4_096, False), (2_048, True)])
async def test_a_note_becomes_a_journal_if_the_cluster_rejects_its_length(
    valkey: Server, engine: Engine, metadata_max: int, has_journal: bool
) -> None:
    await commit_position(engine, MANY[:3_500], END, "journal")
    settings = Settings(storage_url=valkey.unix_url, offset_metadata_characters_max=metadata_max)
    async with open_engine(settings) as limited_engine:
        await groups.seek(OverRedis(limited_engine, ADMIN_EXTENSIONS), "billing", {ORDERS: 1})
    commit = (await engine.offsets.fetch("billing"))[ORDERS]
    assert (parse_pointer(1, commit.metadata) is not None) == has_journal
    assert await list_open_offsets(engine, END) == MANY[1:3_500]


async def test_a_former_name_and_its_new_one_get_each_others_journals(engine: Engine) -> None:
    await commit_position(engine, MANY, END - 1, "journal")
    succession = Succession("billing", "invoicing", "orders", process_id="1", host="host", service="shop")
    await take_over_group(engine, succession)
    assert await list_open_offsets(engine, END, "invoicing") == [*MANY, END - 1]

    await commit_position(engine, MANY[:3], END - 1, "journal", group="invoicing")
    await take_over_group(engine, succession)
    assert await list_open_offsets(engine, END, "billing") == [*MANY[:3], END - 1]

    pointer = parse_pointer(0, (await engine.offsets.fetch("invoicing"))[ORDERS].metadata)
    assert pointer is not None
    change = JournalEntry(DoneRecords(END, -1, [], {}, {}), described=(END - 1, END))
    await engine.done_journals.append("invoicing", ORDERS, pointer.name, 1, change.pack())
    metadata = pointer._replace(entry_count=2, end=END).format(0)
    await engine.offsets.commit("invoicing", [Commit(*ORDERS, 0, metadata=metadata)])
    await take_over_group(engine, succession)
    assert await list_open_offsets(engine, END, "billing") == MANY[:3]


@over_redis
async def test_the_limit_of_a_lag_leaves_out_what_is_done(engine: Engine, cluster: Cluster) -> None:
    await commit_position(engine, [0], END, "metadata")
    [row] = await load_lag_rows(cluster, ["billing"])
    assert (row["lag"], measure_behind(row, "lag")) == (END, 1)
    assert measure_behind(row, "lag_s") > 3_600
    assert [column.header for column in render([row]).renderables[0].columns][3:5] == ["lag", "due"]
    [note] = list_lag_notes("billing", [row])
    assert note.sentence.startswith("39,999 not due in orders: they are done")

    await groups.seek(cluster, "billing", {ORDERS: 1})
    [row] = await load_lag_rows(cluster, ["billing"])
    assert (row["lag"], measure_behind(row, "lag"), measure_behind(row, "lag_s")) == (END - 1, 0, 0)


@over_redis
@in_both_forms
async def test_previews_count_the_retries_that_are_not_done(engine: Engine, cluster: Cluster, form: Form) -> None:
    topic = await engine.topics.create("orders.billing.retry-1", 1)
    batch = build_batch([Record(index, 1_000, None, b"v") for index in range(10)])
    await engine.log.append([Append.of(topic, 0, batch)], acks=1, timeout_ms=30_000)
    retries = TopicPartition(topic.name, 0)
    await commit_position(engine, [2, 5], 9, form, partition=retries)

    async def describe_seek(offset: int) -> list[str]:
        return await describe_effects(cluster, "seek", "billing", {retries: offset})

    assert await describe_effects(cluster, "delete topic", topic.name) == [
        f"Group billing loses 3 unfinished retry records of {topic.name}."
    ]
    assert await describe_seek(4) == [f"Group billing skips 1 unfinished retry record of {topic.name}."]
    assert await describe_seek(2) == [f"Group billing runs 5 finished retry records of {topic.name} again."]
    await engine.offsets.commit("billing", [Commit(*ORDERS, 0)])
    plan = await plan_rename(cluster, "billing", "invoicing")
    assert [move.records for move in plan.moves] == [3]


async def test_the_journal_of_a_real_handler_is_counted_and_kept(valkey: Server) -> None:
    broken = {f"bad-{number}" for number in range(0, 2_400, 2)}
    keys = [f"bad-{number}" if number % 2 == 0 else f"good-{number}" for number in range(2_400)]
    async with open_engine(Settings(storage_url=valkey.unix_url)) as engine:
        cluster = OverRedis(engine, ADMIN_EXTENSIONS)
        first = History(valkey.unix_url, broken)
        async with first.app, asyncio.timeout(60):
            await first.send(keys)
            while len(first.done) < 1_200:  # noqa: ASYNC110
                await asyncio.sleep(0.05)
        await cluster.reload_topics()
        commit = (await engine.offsets.fetch("history"))[ORDERS]
        assert parse_pointer(commit.offset, commit.metadata) is not None
        rows = await load_lag_rows(cluster, ["history"])
        assert (rows[0]["due"], rows[0]["done"]) == (1_200, 1_200)
        await groups.seek(cluster, "history", {ORDERS: 1})
    second = History(valkey.unix_url)
    async with second.app, asyncio.timeout(60):
        while len(second.done) < 1_199:  # noqa: ASYNC110
            await asyncio.sleep(0.05)
    assert sorted(second.done) == list(range(2, 2_400, 2))
