"""The default retention keeps each open dead letter, unless its own topic has a retention that a user has set."""

import random
import time
from collections.abc import AsyncIterator

import pytest

from redbroker import Connection, Producer, RedBroker, Retry
from redbroker.admin.dead_letters.letters import count_by_state
from redbroker.admin.over_redis import OverRedis
from redbroker.admin.reports import ReportRequest
from redbroker.admin.reports.dead_letters import load_open_dead_letters
from redbroker.app.wiring.admin_extensions import ADMIN_EXTENSIONS
from redbroker.base.errors import value_or_raise
from redbroker.engine import Engine
from redbroker.engine.groups.dead_letter_topics import decode_committed
from redbroker.engine.janitor import open_letters, retention, thinning
from redbroker.engine.log.dead_letter_states import store_letter_states
from redbroker.engine.log.log import Read
from redbroker.engine.metadata.topic import Topic
from tests.support.servers import Server

pytestmark = pytest.mark.slow

DAY_MS = 86_400_000
OUR_RETENTION = {"retention.ms": str(30 * DAY_MS)}


@pytest.fixture
async def connection(valkey: Server, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Connection]:
    monkeypatch.setattr(retention, "COMMIT_WAIT_S", 0)
    async with Connection(valkey.url) as connection:
        await connection.engine.topics.create("orders", 1)
        await connection.engine.topics.create("patients", 1, {"retention.ms": str(DAY_MS)})
        yield connection


async def bury(producer: Producer, topic: str, source: str | None) -> int:
    """Store a dead letter that is 40 days old, or an ordinary record without a `source`. Return its offset."""
    failure = {"redbroker-attempt": "1", "redbroker-group": "billing", "redbroker-origin": f"{source}/0/0/1"}
    time_ms = int(time.time() * 1000) - 40 * DAY_MS
    sent = await producer.send(topic, b"x", headers=failure if source else (), partition=0, timestamp_ms=time_ms)
    return sent.offset


async def retain(engine: Engine, topic: Topic) -> list[int]:
    """Run retention, and return the offsets of the records that are left."""
    await engine.janitor.trim()
    [bounds] = await engine.log.bounds([(topic, 0)])
    read = Read(topic, 0, value_or_raise(bounds).log_start_offset, 1 << 20, committed=True)
    [result] = await engine.log.read([read], max_bytes=1 << 20)
    return [record.offset for record in decode_committed(value_or_raise(result))]


@pytest.mark.parametrize("seed", range(4))
async def test_exactly_the_open_dead_letters_without_a_duty_stay_and_are_counted(
    connection: Connection, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    monkeypatch.setattr(thinning, "LETTERS_PAUSE_MS", -1)
    engine = connection.engine
    draw = random.Random(seed)
    topic = await engine.topics.create("billing.dlq", 1, OUR_RETENTION)
    cluster = OverRedis(engine, ADMIN_EXTENSIONS)
    kept: list[int] = []
    async with Producer(connection) as producer:
        for _ in range(5):
            for source in draw.choices(["orders", "orders", "deleted", "patients", None], k=8):
                offset = await bury(producer, topic.name, source)
                if source in ("orders", "deleted"):
                    kept.append(offset)
            closed = draw.sample(kept, len(kept) // 3)
            await store_letter_states(engine.storage, engine.log, topic, [(0, offset) for offset in closed], "resent")
            kept = sorted(set(kept) - set(closed))
            assert await retain(engine, topic) == kept
            assert (await count_by_state(cluster, topic))["open"] == len(kept)


@pytest.mark.parametrize(
    ("name", "configs", "source", "is_kept"),
    [
        ("parked", OUR_RETENTION, "orders", True),
        ("dlq.kafka", {}, "orders", True),
        ("billing.dlq", {"retention.ms": str(31 * DAY_MS)}, "orders", False),
        ("billing.dlq", OUR_RETENTION, "patients", False),
        ("errors", OUR_RETENTION, None, False),
    ],
)
async def test_a_retention_that_a_user_has_set_wins(
    connection: Connection, name: str, configs: dict[str, str], source: str | None, is_kept: bool
) -> None:
    engine = connection.engine
    topic = await engine.topics.create(name, 1, configs)
    async with Producer(connection) as producer:
        await bury(producer, name, source)
    rows = await load_open_dead_letters(engine, ReportRequest())
    assert [row["retention_ms"] < 0 for row in rows] == ([is_kept] if source else [])
    assert await retain(engine, topic) == ([0] if is_kept else [])


async def test_a_retention_that_is_set_later_deletes_the_kept_dead_letters(connection: Connection) -> None:
    engine = connection.engine
    topic = await engine.topics.create("billing.dlq", 1, OUR_RETENTION)
    async with Producer(connection) as producer:
        await bury(producer, topic.name, "orders")
    assert await retain(engine, topic) == [0]
    await engine.topics.configure("orders", {"retention.ms": DAY_MS})
    assert await retain(engine, topic) == []


async def test_what_a_round_cannot_read_stays_until_a_later_one_has(
    connection: Connection, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(open_letters, "READ_BYTES", 1)
    monkeypatch.setattr(open_letters, "READS_MAX", 1)
    engine = connection.engine
    topic = await engine.topics.create("billing.dlq", 1, OUR_RETENTION)
    async with Producer(connection) as producer:
        for source in [*["patients"] * 12, "orders"]:
            await bury(producer, topic.name, source)
    left = [await retain(engine, topic) for _ in range(13)]
    assert all(12 in offsets for offsets in left)
    assert left[-1] == [12]


async def test_the_dead_jobs_of_a_queue_stay_until_they_are_closed(connection: Connection) -> None:
    engine = connection.engine
    app = RedBroker(connection)
    app.queue("mails", partitions=1, retry=Retry(attempts=1)).worker()(lambda mail: None)
    async with app:
        topic = engine.topics.all()["mails.dlq"]
    async with Producer(connection) as producer:
        for _ in range(3):
            await bury(producer, topic.name, "mails")
    await store_letter_states(engine.storage, engine.log, topic, [(0, 1)], "dismissed")
    assert await retain(engine, topic) == [0, 2]
    [row] = await load_open_dead_letters(engine, ReportRequest())
    assert (row["open"], row["retention_ms"]) == (2, -1)
