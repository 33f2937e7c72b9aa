"""`redbroker doctor` names what is too large to move key by key, and its ways out work. Here the limit is 1 MB."""

import asyncio
import itertools
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest

from redbroker import RedBroker
from redbroker.admin import sizing
from redbroker.admin.doctor.slots.contents import Log
from redbroker.admin.doctor.slots.large_keys import forecast_bytes
from redbroker.app.wiring.engine import open_engine
from redbroker.engine.health.status import PartitionStatus
from redbroker.engine.metadata.topic import Topic
from redbroker.engine.slots import key_slot
from redbroker.settings.config import Settings
from tests.support.clusters import Cluster
from tests.support.command import own_process
from tests.support.doctor_slots import (
    a_small_cluster,
    assert_whole_and_writable,
    create_on,
    fill,
    find,
    needs_redis,
    slot_of,
)
from tests.support.servers import redis_binary, valkey_binary, wait_until
from tests.support.tiered import TIERED, copy, tiered_engine

pytestmark = [pytest.mark.slow, needs_redis]

LARGE = "too much to move"
HOUR_MS = 3_600_000


@pytest.fixture(autouse=True)
def low_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sizing, "MOVABLE_BYTES_MAX", 1_000_000)
    monkeypatch.setattr(sizing, "PLANNED_BYTES_MAX", 800_000)


@pytest.fixture
def old_cluster() -> Iterator[Cluster]:
    with a_small_cluster(2, "--proto-max-bulk-len", "2mb", binary=redis_binary()) as cluster:
        if not cluster.nodes[0].info("redis_version").startswith("7.0."):
            pytest.skip("needs Redis 7.0")
        yield cluster


async def follow(fix: str, url: str) -> None:
    words = fix.partition(": redbroker ")[2].split()
    result = await asyncio.to_thread(own_process, *words, "--storage", url)
    assert result.code == 0, result


async def test_a_large_partition_moves_after_all_servers_are_upgraded(old_cluster: Cluster) -> None:
    url = old_cluster.url
    old_cluster.nodes[0].command("CONFIG", "SET", "appendfsync", "always")  # it will be killed
    async with open_engine(Settings(storage_url=url)) as engine:
        await create_on(engine, old_cluster.nodes[0], 5)
        topic = await create_on(engine, old_cluster.nodes[0], 30)
    for node in old_cluster.nodes:
        [finding] = await find(url, LARGE)
        assert finding.sentence.startswith(f"{topic.name}:0 has 2.9 MiB")
        assert finding.level == "risk" and finding.is_tolerated
        assert finding.fix.startswith("upgrade all servers to Valkey 9")
        node.binary = valkey_binary()
        node.restart()
        node.command("CLUSTER", "SAVECONFIG")
        node.restart()  # after a start with the nodes.conf of Redis 7.0, SPUBLISH crashes Valkey 9.1
        wait_until(old_cluster.healthy)
    [finding] = await find(url, LARGE)
    assert (finding.level, finding.fix) == ("advice", "move slots only with CLUSTER MIGRATESLOTS")
    old_cluster.migrate_atomically(slot_of(topic.name), old_cluster.nodes[1])
    async with open_engine(Settings(storage_url=url)) as engine:
        await assert_whole_and_writable(old_cluster, engine, topic, 30)


async def test_a_growing_topic_stays_movable_with_more_partitions(old_cluster: Cluster) -> None:
    url = old_cluster.url
    async with open_engine(Settings(storage_url=url)) as engine:
        for name, configs in {"clicks": {}, "limited": {"retention.bytes": "700000"}}.items():
            topic = await engine.topics.create(name, 1, configs=configs)
            await fill(engine, topic, 1, age_s=86_400)
            await fill(engine, topic, 4)
        [finding] = await find(url, LARGE)
        assert finding.level == "advice"
        assert finding.sentence.startswith("the partitions of clicks grow to about 3.3 MiB each")
        await follow(finding.fix, url)
        assert not await find(url, LARGE)
        await engine.topics.reload()
        topic = engine.topics.all()["clicks"]
        for number in range(6 * 5):  # the rest of the week
            await fill(engine, topic, 1, partition=number % topic.partitions)
    first, second = old_cluster.nodes
    for index in range(topic.partitions):
        slot = key_slot(b"clicks:%d" % index)
        source = old_cluster.master_of(slot)
        steps = old_cluster.migrate_key_by_key(slot, second if source is first else first)
        assert "closed" in list(itertools.islice(steps, 20))


async def test_a_tiered_topic_keeps_less_in_redis(
    old_cluster: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sizing, "MOVABLE_BYTES_MAX", 2_000_000)  # retention can leave 1 MiB more than its limit
    async with tiered_engine(old_cluster.url, tmp_path) as engine:
        await fill(engine, await engine.topics.create("clicks", configs=TIERED), 30)
        [finding] = await find(old_cluster.url, LARGE)
        await follow(finding.fix, old_cluster.url)
        await engine.topics.reload()
        topic = engine.topics.all()["clicks"]
        await copy(engine, topic)
        assert not await find(old_cluster.url, LARGE)
        [status] = await engine.status.load_partitions([(topic, 0)])
        assert status and (status.log_start_offset, status.log_end_offset) == (0, 30)


async def test_delayed_jobs_and_tables_of_streams_are_named(old_cluster: Cluster) -> None:
    app = RedBroker(old_cluster.url, application_id="words")
    lines = app.topic("lines", value=str, partitions=1)
    app.stream("lines", value=str, partitions=1).group_by(lambda line: line, name="by-line").count(store="counts")

    @app.queue("mails", partitions=1).function
    async def deliver(text: str) -> None: ...

    async with app.lifespan(None), asyncio.timeout(60):
        for _ in range(15):
            text = os.urandom(100_000).hex()
            await deliver.options(delay="1h").send(text)
            await lines.send(text)
        sentence = ""
        while "mails:0 has" not in sentence or "of stream words has" not in sentence:
            sentence = " ".join(finding.sentence for finding in await find(old_cluster.url, LARGE))


@pytest.mark.parametrize(
    ("configs", "changes", "expected_bytes"),
    [
        ({}, {}, 7 * 240),
        ({"retention.ms": "-1"}, {}, 31 * 240),
        ({"retention.ms": "-1"}, {"appended_bytes": 999}, 240),
        ({"retention.bytes": "500"}, {}, 500),
        ({"cleanup.policy": "compact"}, {}, 240),
        ({}, {"newest_ms": HOUR_MS}, 240),
        ({**TIERED, "local.retention.ms": str(4 * HOUR_MS)}, {"nbytes": 40, "bucket_bytes": 240}, 40),
    ],
    ids=["a week", "for ever", "trimmed", "limited", "compacted", "idle", "tiered"],
)
def test_the_forecast_after_a_day(configs: dict[str, str], changes: dict[str, Any], expected_bytes: int) -> None:
    status = PartitionStatus(0, 24, epoch=1, nbytes=240, batches=24, newest_ms=24 * HOUR_MS, appended_bytes=240)
    log = Log(Topic("clicks", uuid4(), 1, configs), 0, status._replace(**changes))
    assert forecast_bytes(log, oldest_ms=0, now_ms=24 * HOUR_MS) == expected_bytes
