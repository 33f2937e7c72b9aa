"""`redbroker tier status`: where the records of tiered topics are, without access to the bucket."""

import asyncio
from pathlib import Path

import pytest

from redbroker.engine import Engine
from redbroker.engine.keys import MetaKeys
from redbroker.features.tier.failures import load_url_and_failures
from redbroker.features.tier.tier import WorkerTier
from tests.support.background import running
from tests.support.command import as_json, command, failure
from tests.support.notes import noted
from tests.support.servers import Server
from tests.support.tiered import LOCAL_NOTHING, copy, put, tiered_engine, write_snapshot
from tests.support.waiting import until


@pytest.fixture
def storage(storage: Server, tmp_path: Path) -> Server:
    """`orders` has 100 records in the bucket and 4 more in Redis; `visits` is not tiered."""

    async def fill() -> None:
        async with tiered_engine(storage.unix_url, tmp_path / "bucket") as engine:
            await engine.topics.create("visits")
            topic = await engine.topics.create("orders", configs=LOCAL_NOTHING)
            await put(engine, topic, 50)
            await copy(engine, topic)
            await put(engine, topic, 2)

    asyncio.run(fill())
    return storage


def test_the_status_shows_what_is_in_redis_and_in_the_bucket(storage: Server, tmp_path: Path) -> None:
    found = as_json("tier", "status")
    assert (found["url"], found["failures"]) == (f"file://{tmp_path}/bucket", [])
    [row] = found["topics"]
    assert (row["topic"], row["objects"]) == ("orders", 5)
    assert 100_000 < row["bucket_bytes"] < 110_000
    assert 4_000 < row["waiting_bytes"] == row["redis_bytes"] < 5_000
    assert row["waiting_s"] < 10 < row["oldest_s"]
    lines = command("tier", "status", "--partitions").lines
    assert lines[0] == f"bucket: file://{tmp_path}/bucket"
    assert lines[4].split()[:5] == ["orders", "0", "4.1", "KiB", "101.9"]


def test_topics_have_a_size_in_redis_and_one_in_the_bucket(storage: Server) -> None:
    orders, visits = as_json("topic", "list", "--sizes")
    assert (orders["records"], visits["bytes"], visits["bucket_bytes"]) == (104, 0, 0)
    assert orders["bytes"] < 5_000 < 100_000 < orders["bucket_bytes"]
    heading = command("topic", "list", "--sizes").lines[0]
    assert " ".join(heading.split()) == "topic partitions records in redis in bucket memory"
    assert "in bucket" in command("topic", "describe", "orders").out
    assert "in bucket" not in command("topic", "describe", "visits").out


def test_the_status_shows_failures(valkey: Server, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("REDBROKER_STORAGE_URL", valkey.unix_url)
    bucket = tmp_path / "bucket"

    async def shared(engine: Engine) -> bool:
        return bool((await load_url_and_failures(engine.storage, MetaKeys(engine.settings.key_prefix)))[1])

    async def fill() -> None:
        async with tiered_engine(valkey.unix_url, bucket) as engine:
            topic = await engine.topics.create("orders", configs=LOCAL_NOTHING)
            await put(engine, topic, 10)
            bucket.rename(tmp_path / "away")
            bucket.write_text("no folder")
            await copy(engine, topic)
            async with running(engine.part(WorkerTier).run):
                await until(lambda: shared(engine))

    asyncio.run(fill())
    [row] = as_json("tier", "status")["topics"]
    assert (row["objects"], row["bucket_bytes"], row["oldest_s"]) == (0, 0, None)
    assert row["waiting_bytes"] > 20_000
    assert command("tier", "status").lines[-2].endswith(" ago: records were not copied.")


def test_the_check_reports_lost_records_loudly(storage: Server, tmp_path: Path) -> None:
    checked = as_json("tier", "check", "--read")
    assert (checked["objects"], checked["problems"]) == (5, [])
    assert command("tier", "check", "orders").out.endswith("of 1 partition: 0 problems\n")
    sorted((tmp_path / "bucket").glob("*/log/*/0/*"))[1].unlink()
    found = command("tier", "check")
    assert found.code == 3
    assert "neither Redis nor the bucket has these records" in found.out
    [problem] = as_json("tier", "check")["problems"]
    assert (problem["kind"], problem["topic"], problem["partition"]) == ("lost", "orders", 0)
    folder = next((tmp_path / "bucket").glob("*/log/*/0"))
    for number in range(200):
        (folder / f"no-object-{number}").touch()
    lines = command("tier", "check").lines
    assert "… and 101 more. --format json shows all" in lines
    assert len(lines) < 110


def test_a_lost_redis_is_restored_after_a_question(storage: Server, tmp_path: Path) -> None:
    bucket = f"file://{tmp_path}/bucket"

    async def prepare() -> None:
        async with tiered_engine(storage.unix_url, bucket) as engine:
            await write_snapshot(engine)

    asyncio.run(prepare())
    storage.flush()
    assert "has written to the bucket in the last minutes" in failure(2, "tier", "recover", bucket)
    dry_run = command("tier", "recover", bucket, "--dry-run", "--format", "json")
    assert dry_run.json["topics"]
    assert "has written to the bucket in the last minutes" in dry_run.err
    assert "would restore cluster" in command("tier", "recover", bucket, "--before", "@0s", "--dry-run").out
    assert "is not a time" in command("tier", "recover", bucket, "--before", "noon").err
    assert storage.command("DBSIZE") == 0
    restored = command("tier", "recover", bucket, "--yes")
    assert restored.code == 0
    assert restored.lines[0].split() == ["topic", "partitions", "offsets", "lost", "offsets", "kept"]
    assert restored.lines[2].split()[0] == "orders"
    assert "2 topics, 0 groups" in restored.out
    assert "you lose the newer records" in command("tier", "claim").err
    assert "owns the bucket" in command("tier", "claim", "--yes").out
    assert [note.rpartition(" ")[0] for note in noted(storage)] == ["restore from the bucket", "claim the bucket"]
