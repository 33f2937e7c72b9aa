"""A stream that misses rows because compaction has deleted them gets a warning, and other streams get none."""

import pytest

from redbroker import RedBroker
from redbroker.engine.janitor.compaction import Compaction
from redbroker.engine.janitor.stats import JanitorStats


@pytest.mark.parametrize(
    ("topic", "second_key", "order_ms", "joined_count"),
    [("replaced", "a", 2_000, 0), ("replaced-earlier", "a", 6_000, 1), ("kept", "b", 2_000, 1)],
)
@pytest.mark.virtual_time
async def test_a_lookup_in_a_compacted_table_is_complete_or_warns_once(
    topic: str, second_key: str, order_ms: int, joined_count: int, caplog: pytest.LogCaptureFixture
) -> None:
    app = RedBroker(application_id="shop", num_partitions=1)
    app.stream("orders").join(app.table(topic), lambda order, rate: rate).to("out")
    async with app.test() as t:
        async with t.backlog():
            await t.send(topic, 1, key="a", timestamp_ms=1_000)
            await t.send(topic, 2, key=second_key, timestamp_ms=3_000)
            await t.send(topic, 3, key="c", timestamp_ms=5_000)
            await t.send("orders", 0, key="a", timestamp_ms=order_ms)
            engine = t.engine
            partitions = engine.log.partitions
            partition = partitions.get(await engine.topics.ensure(topic), 0)
            await Compaction(engine.storage, partitions, partition, engine.settings, JanitorStats()).run()
        assert len(await t.sent("out")) == joined_count
    assert caplog.text.count("older than the last compaction") == 1 - joined_count
