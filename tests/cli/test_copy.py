"""`redbroker topic copy`: the new topic has the same records."""

import asyncio
from pathlib import Path
from typing import Any

import orjson
import pytest

from redbroker.admin.over_redis import OverRedis
from redbroker.admin.records.reader import Reader
from redbroker.app.wiring.admin_extensions import ADMIN_EXTENSIONS
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.cli.copy import BatchWriter
from redbroker.engine.log.log import Append
from redbroker.wire.records import Record, build_batch
from tests.support.command import as_json, command, failure
from tests.support.engines import engine_on
from tests.support.servers import Server
from tests.support.transactions import TransactionalProducer

pytestmark = pytest.mark.slow


def records(topic: str, *words: str) -> list[dict[str, Any]]:
    """The records of a topic, sorted by partition and offset."""
    found = [orjson.loads(line) for line in command("consume", topic, "--format", "json", *words).lines]
    return sorted(found, key=lambda each: (each["partition"], each["offset"]))


def test_records_and_configs_are_the_same_in_another_storage(storage: Server, redis7: Server, tmp_path: Path) -> None:
    command("topic", "create", "orders", "-p", "3", "-c", "retention.ms=-1", "-c", "max.message.bytes=70000")
    file = tmp_path / "lines"
    file.write_text("".join(f"key{number % 50}:{number}\n" for number in range(20_000)))
    command("produce", "orders", "-k", ":", "-H", "trace=abc", "-z", "zstd", "--file", str(file))
    there = ("--storage", redis7.unix_url)
    assert "at most 20,000 records" in command("topic", "copy", "orders", "new", "--dry-run").out
    result = command("topic", "copy", "orders", "new", "--to-storage", redis7.unix_url, "--format", "json")
    assert result.json == {
        "topic": "orders",
        "copy": "new",
        "partitions": 3,
        "records": 20_000,
        "delayed_events_not_copied": 0,
    }
    before = records("orders")
    after = records("new", *there)
    assert len(after) == 20_000
    assert [each | {"topic": "new"} for each in before] == after
    old, new = (as_json("topic", "describe", *words) for words in (["orders"], ["new", *there]))
    assert old["configs"] == new["configs"]
    assert [each["bytes"] for each in old["partitions"]] == [each["bytes"] for each in new["partitions"]]


def test_a_log_with_gaps_and_a_batch_cut_by_its_start_is_copied(storage: Server) -> None:
    """As compaction and `topic trim` leave it."""

    async def fill() -> None:
        async with engine_on(storage) as engine:
            topic = await engine.topics.create("orders", 1)
            for _ in range(9):
                batch = build_batch(
                    [Record(place, 2_000_000_000_000 + place, b"k", b"%d" % place) for place in (1, 3)],
                    "gzip",
                    last_offset_delta=4,
                )
                await engine.log.append([Append.of(topic, 0, batch)], acks=1, timeout_ms=5_000)

    asyncio.run(fill())
    command("topic", "trim", "orders", "--before", "2", "--yes")
    assert command("topic", "copy", "orders", "new").out.startswith("copied 17 records of orders to new in ")
    copied, kept = ([(each["value"], each["timestamp"]) for each in records(name)] for name in ("new", "orders"))
    assert copied == kept
    assert len(copied) == 17


def test_only_committed_records_are_printed_and_copied(storage: Server) -> None:
    async def fill() -> None:
        async with engine_on(storage) as engine:
            topic = await engine.topics.create("orders", 1)
            producer = TransactionalProducer(engine)
            other = TransactionalProducer(engine, "other")
            await producer.begin()
            await other.begin()
            for value, commit in ((b"tea", True), (b"aborted", False), (b"milk", True)):
                await producer.write(topic, 0, value)
                await producer.end(commit=commit)
            await other.write(topic, 0, b"open")
            await producer.write(topic, 0, b"later")
            await producer.end()

    asyncio.run(fill())
    result = command("consume", "orders")
    assert result.lines == ["tea", "milk"]
    assert result.err.startswith("at most 3 records after these cannot be read until open transactions end;")
    result = command("consume", "orders", "-o", "-1")
    assert result.lines == ["milk"]
    assert result.err.startswith("at most 3 records after these")
    assert command("consume", "orders", "--until", "-1").lines == ["tea"]
    result = command("topic", "copy", "orders", "new")
    assert result.out.startswith("copied 2 records of orders to new in ")
    assert result.err.startswith("at most 3 records after these")
    result = command("consume", "new")
    assert (result.lines, result.err) == (["tea", "milk"], "")


def test_copy_does_not_change_an_existing_topic(storage: Server) -> None:
    command("topic", "create", "orders")
    assert "TOPIC_ALREADY_EXISTS" in failure(1, "topic", "copy", "orders", "orders")
    assert "did you mean orders?" in command("topic", "copy", "order", "new").err


def test_an_interrupted_copy_is_reported(storage: Server, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (file := tmp_path / "lines").write_text("one\n")
    command("produce", "orders", "--file", str(file))

    async def interrupted(*_: object) -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr(BatchWriter, "store", interrupted)
    result = command("topic", "copy", "orders", "new")
    assert (result.code, result.err) == (130, "new is incomplete; fix: delete it, then copy again.\n")


@pytest.mark.parametrize("stored", [True, False])
async def test_a_batch_without_a_reply_is_stored_once_and_in_order(
    valkey: Server, monkeypatch: pytest.MonkeyPatch, *, stored: bool
) -> None:
    async with engine_on(valkey) as engine:
        topic = await engine.topics.create("orders", 1)
        append = engine.log.append
        calls = 0

        async def unsure(entries: list[Append], **how: Any) -> list[Any]:
            nonlocal calls
            calls += 1
            if calls > 1:
                return await append(entries, **how)
            lost = KafkaError(ErrorCode.REQUEST_TIMED_OUT, "Redis is silent.")
            if stored:
                await append(entries, **how)
                return [lost] * len(entries)
            first, *others = await append([entries[0], *entries[2:]], **how)
            return [first, lost, *others]

        monkeypatch.setattr(engine.log, "append", unsure)
        writer = BatchWriter(engine, topic)
        batches = [build_batch([Record(0, 1, None, b"%d" % number)]) for number in range(12)]
        await writer.store((0, batch) for batch in batches)
        assert writer.count == 12
        reader = Reader(OverRedis(engine, ADMIN_EXTENSIONS), topic, {0: 0})
        assert [record.value for _, record in await reader.read_records()] == [b"%d" % number for number in range(12)]
