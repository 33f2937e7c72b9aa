"""A set of offsets, stored as ranges."""

from __future__ import annotations

import random

from redbroker.engine import Engine
from redbroker.engine.log.offset_ranges import OffsetRanges, load_resent, save_resent


def test_offsets_are_joined_to_ranges_in_any_order() -> None:
    dice = random.Random(3)
    for _ in range(300):
        resent = OffsetRanges()
        model = set()
        for _ in range(dice.randrange(30)):
            resent.add(offset := dice.randrange(25))
            model.add(offset)
        assert [offset in resent for offset in range(26)] == [offset in model for offset in range(26)]
        assert resent.count(5, 20) == len(model & set(range(5, 20)))
        assert len(str(resent).split()) == sum(offset - 1 not in model for offset in model)
        assert str(OffsetRanges(str(resent))) == str(resent)
        resent.drop_before(12)
        assert [offset in resent for offset in range(12, 26)] == [offset in model for offset in range(12, 26)]
        assert all(int(word.partition("-")[2]) >= 12 for word in str(resent).split())


async def test_resent_records_are_forgotten_when_the_topic_is_deleted(engine: Engine) -> None:
    topic = await engine.topics.create("dead", 2)
    both = [engine.log.partitions.get(topic, index) for index in range(2)]
    resent = await load_resent(engine.storage, both[1])
    resent.add(7)
    await save_resent(engine.storage, both[1], resent)
    assert [str(await load_resent(engine.storage, partition)) for partition in both] == ["", "7-7"]
    await engine.topics.delete("dead")
    again = await engine.topics.create("dead", 2)
    assert str(await load_resent(engine.storage, engine.log.partitions.get(again, 1))) == ""
