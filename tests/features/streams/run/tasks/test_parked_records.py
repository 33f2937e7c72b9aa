"""A backlog that does not fit into the memory of its reader is still processed in the order of time."""

from typing import Any

import pytest

from redbroker import KafkaError, RedBroker
from redbroker.base.types import ConsumerRecord
from redbroker.engine import Engine
from redbroker.engine.log.log import Append
from redbroker.features.streams.run.tasks.parked_records import ParkedRecords, read_chunk
from redbroker.wire.records import Record, build_batch
from tests.features.streams.run.tasks.little_room import little_room


def forward(number: int, ctx: Any) -> None:
    ctx.forward(number)


@pytest.mark.slow
async def test_a_reader_of_two_internal_topics_keeps_the_order(
    app: RedBroker, caplog: pytest.LogCaptureFixture
) -> None:
    """One topic has four times as many records as the other, so their halves end at different times."""
    app.topic("out", value=int, partitions=1)
    dense, sparse = (app.stream(topic, partitions=2).select_key(lambda _: "all") for topic in ("dense", "sparse"))
    dense.repartition().merge(sparse.repartition()).process(forward).to("out")
    with little_room():
        async with app.test() as t:
            async with t.backlog():
                for number in range(100):
                    topic = "dense" if number % 5 else "sparse"
                    await app.send(topic, number, partition=number % 2, timestamp_ms=t.clock.now_ms() - 9_000 + number)
            assert await t.sent("out") == list(range(100))
    assert not caplog.messages


@pytest.mark.parametrize(("offsets", "epoch_shift"), [((1, 7), 0), ((1, 3), 1)], ids=["lost", "replaced"])
async def test_a_task_begins_again_if_the_log_has_not_kept_its_records(
    engine: Engine, offsets: tuple[int, int], epoch_shift: int
) -> None:
    topic = await engine.topics.create("t", 1)
    batch = build_batch([Record(offset, 5, None, b"v") for offset in range(5)])
    await engine.log.append([Append.of(topic, 0, batch)], acks=-1, timeout_ms=1000)
    [bounds] = await engine.log.bounds([(topic, 0)])
    assert not isinstance(bounds, KafkaError)

    async def read_again(parked_offsets: tuple[int, int], epoch: int) -> list[int]:
        parked = ParkedRecords()
        records = [ConsumerRecord("t", 0, offset, 5, None, b"v", leader_epoch=epoch) for offset in parked_offsets]
        with little_room():
            parked.add([(5, record.offset, record) for record in records])
        [chunk] = parked.list_first_chunks(min_weight=1)
        return [record.offset for record in await read_chunk(engine, "t", 0, chunk)]

    assert await read_again((1, 3), bounds.leader_epoch) == [1, 3]
    with pytest.raises(KafkaError) as caught:
        await read_again(offsets, bounds.leader_epoch + epoch_shift)
    assert caught.value.retriable
