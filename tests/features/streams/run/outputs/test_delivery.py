"""The outputs of a task reach their partitions once and in order, whatever was sent before."""

import asyncio
from collections.abc import AsyncIterator

import pytest

from redbroker.base.errors import KafkaError
from redbroker.engine import Engine
from redbroker.features.streams.run.outputs.delivery import Delivery, TopicMissing
from redbroker.wire.records import Record, build_batch, iter_records
from tests.support.engines import engine_on, read_partition, records_in
from tests.support.failures import configured
from tests.support.servers import Server
from tests.support.signs import until_called

PRODUCER = 1 << 62


@pytest.fixture
async def engine(valkey: Server) -> AsyncIterator[Engine]:
    async with engine_on(valkey) as opened:
        await opened.topics.create("out", 1)
        yield opened


def batch(first: int, last: int) -> bytes:
    """A batch with the numbers from `first` to `last`, which are also its sequences."""
    numbers = range(first, last + 1)
    records = [Record(number - first, 1, None, b"%d" % number) for number in numbers]
    return build_batch(records, producer_id=PRODUCER, producer_epoch=0, base_sequence=first)


def entries(*parts: tuple[int, int]) -> list[bytes]:
    return [b"out 0 " + batch(*part) for part in parts]


async def delivered(engine: Engine, *outboxes: list[bytes]) -> None:
    """Deliver outboxes at the same time, as the owners of a task would."""
    deliveries = [Delivery(engine) for _ in outboxes]
    for delivery, outbox in zip(deliveries, outboxes, strict=True):
        delivery.send(outbox)
    async with asyncio.timeout(5):
        await asyncio.gather(*(each.finish() for each in deliveries))
    assert [each.delivered for each in deliveries] == list(map(len, outboxes))


async def numbers(engine: Engine) -> list[int]:
    topic = engine.topics.all()["out"]
    result = await read_partition(engine, topic)
    return [int(record.value or b"") for stored in result.batches for record in iter_records(stored.batch)]


async def test_two_processes_deliver_the_same_outbox(engine: Engine) -> None:
    outbox = entries(*((first, first + 2) for first in range(0, 60, 3)))  # far more than the partition recognises
    await delivered(engine, outbox, outbox)
    await delivered(engine, outbox[4:])
    assert await numbers(engine) == list(range(60))
    assert not engine.lost_writes.counts


async def test_a_paused_owner_reports_no_loss_if_its_successor_has_delivered_its_commit(engine: Engine) -> None:
    outbox = entries((0, 4))
    paused = Delivery(engine)
    ahead_counts = await paused.compare_sequences(outbox)
    await delivered(engine, [*outbox, *entries((5, 9))])
    paused.report_lost_commits(ahead_counts)
    paused.send(outbox)
    await paused.finish()
    assert await numbers(engine) == list(range(10))
    assert not engine.lost_writes.counts


async def test_a_task_that_lost_commits_makes_some_outputs_again_in_other_batches(engine: Engine) -> None:
    await delivered(engine, entries((0, 4), (5, 9)))
    outbox = entries((3, 6), (7, 12), (13, 14))
    delivery = Delivery(engine)
    delivery.report_lost_commits(await delivery.compare_sequences(outbox))
    await delivered(engine, outbox)
    assert await numbers(engine) == list(range(15))
    assert engine.lost_writes.counts["out"] == 1


async def test_a_partition_that_lost_records_continues(engine: Engine, caplog: pytest.LogCaptureFixture) -> None:
    await delivered(engine, entries((0, 4)))
    await delivered(engine, entries((7, 9), (10, 11)))
    await delivered(engine, entries((7, 9), (10, 11), (12, 12)))
    assert await numbers(engine) == [*range(5), *range(7, 13)]
    assert "has lost up to 2 records" in caplog.text


async def test_two_processes_continue_in_a_partition_that_has_forgotten_the_task(
    engine: Engine, caplog: pytest.LogCaptureFixture
) -> None:
    outbox = entries((5, 6), (7, 9))
    await delivered(engine, outbox, outbox)
    assert await numbers(engine) == list(range(5, 10))
    assert "has lost up to" not in caplog.text


async def test_sequences_begin_again_at_zero(engine: Engine) -> None:
    last = (1 << 31) - 1
    records = [Record(place, 1, None, b"%d" % place) for place in range(4)]
    around = build_batch(records, producer_id=PRODUCER, producer_epoch=0, base_sequence=last - 1)
    outbox = [b"out 0 " + around, *entries((2, 4))]
    await delivered(engine, outbox, outbox)
    assert await numbers(engine) == [0, 1, 2, 3, 2, 3, 4]


async def test_only_the_app_can_create_a_deleted_topic(engine: Engine) -> None:
    """It knows the number of partitions."""
    await delivered(engine, entries((0, 4)))
    await engine.topics.delete("out")
    with pytest.raises(TopicMissing, match="Topic out was deleted"):
        await delivered(engine, entries((5, 6)))


async def test_redis_is_full(engine: Engine, valkey: Server) -> None:
    delivery = Delivery(engine)
    with configured(valkey, "maxmemory", "1mb"):
        delivery.send(entries((0, 4), (5, 6)))
        await until_called(engine.log, "append", 3)
        assert delivery.delivered == 0
    async with asyncio.timeout(5):
        await delivery.finish()
    assert await numbers(engine) == list(range(7))


async def test_outputs_behind_a_failure_are_not_delivered(engine: Engine) -> None:
    delivery = Delivery(engine)
    delivery.send([b"out 0 damaged"])
    for _ in range(2):
        with pytest.raises(KafkaError, match="batch"):
            await delivery.finish()
        delivery.send(entries((0, 4)))
    assert delivery.delivered == 0
    assert await numbers(engine) == []


async def test_the_outbox_creates_topics_that_no_app_declares(engine: Engine) -> None:
    """A function has chosen the topic, and it was deleted before the next process took the task."""
    delivery = Delivery(engine)
    await delivery.begin([b"new 0 " + batch(0, 2)])
    await delivery.finish()
    assert await records_in(engine, "new") == 3
