"""A set of offsets, stored as ranges."""

import random

from redbroker.engine import Engine
from redbroker.engine.log.dead_letter_states import load_partition_letter_states, store_letter_states
from redbroker.engine.log.log import Append
from redbroker.engine.log.offset_ranges import OffsetRanges
from redbroker.engine.metadata.topic import Topic
from redbroker.wire.records import Record, build_batch


def test_offsets_are_joined_to_ranges_in_any_order() -> None:
    dice = random.Random(3)
    for _ in range(300):
        resent = OffsetRanges()
        model = set()
        for _ in range(dice.randrange(30)):
            resent.add(offset := dice.randrange(25))
            model.add(offset)
        for offset in dice.sample(range(25), 3):
            resent.discard(offset)
            model.discard(offset)
        assert [offset in resent for offset in range(26)] == [offset in model for offset in range(26)]
        assert resent.count(5, 20) == len(model & set(range(5, 20)))
        assert len(str(resent).split()) == sum(offset - 1 not in model for offset in model)
        assert str(OffsetRanges(str(resent))) == str(resent)
        resent.drop_before(12)
        assert [offset in resent for offset in range(12, 26)] == [offset in model for offset in range(12, 26)]
        assert all(int(word.partition("-")[2]) >= 12 for word in str(resent).split())


async def test_marks_are_forgotten_when_the_topic_is_deleted(engine: Engine) -> None:
    async def load_states(topic: Topic) -> list[list[str]]:
        states = []
        for index in range(2):
            letter_states = await load_partition_letter_states(engine.storage, engine.log.partitions.get(topic, index))
            states.append([letter_states.get_state(offset) for offset in range(2)])
        return states

    topic = await engine.topics.create("dead", 2)
    batch = build_batch([Record(offset, 1_000, None, b"v") for offset in range(2)])
    await engine.log.append([Append.of(topic, 1, batch)], acks=1, timeout_ms=5_000)
    await store_letter_states(engine.storage, engine.log, topic, [(1, 0)], "resent")
    await store_letter_states(engine.storage, engine.log, topic, [(1, 0), (1, 1)], "dismissed")
    assert await load_states(topic) == [["open", "open"], ["resent", "dismissed"]]
    await engine.topics.delete("dead")
    assert await load_states(await engine.topics.create("dead", 2)) == [["open", "open"]] * 2
