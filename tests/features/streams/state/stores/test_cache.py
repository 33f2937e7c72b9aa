"""Stores forget values when they need too much memory, and read them again."""

import pytest

from redbroker import RedBroker
from redbroker.features.streams.state.stores.cache import CacheLimit
from tests.support.apps import instance_of
from tests.support.streams import send_together

pytestmark = pytest.mark.slow


def test_the_limit_is_shared_by_all_stores() -> None:
    limit = CacheLimit(1_000_000)
    values: dict[bytes, bytes | None] = {b"%08d" % number: b"x" * 12 for number in range(3_000)}
    assert not limit.is_exceeded([values])  # 600,000 bytes
    limit.store_count = 2
    assert limit.is_exceeded([values])
    assert limit.is_exceeded([{b"": b""}, values, {}])
    assert not limit.is_exceeded([dict(list(values.items())[:1_000])])


async def test_a_store_counts_rightly_with_a_small_cache() -> None:
    app = RedBroker(application_id="test", state_cache_bytes=0)
    app.topic("out", key=str, value=int, partitions=1)
    app.stream("in", partitions=1).group_by_key().count(store="counts").to("out")
    async with app.test() as t:
        for _ in range(3):
            await send_together(t, "in", [(str(number), 1, 1) for number in range(1_500)])
        assert instance_of(app).streams is not None
        [task] = instance_of(app).streams.tasks.values()
        assert len(task.context.state.get_store("counts").values) < 1_500
        assert await t.sent("out") == [1] * 1_500 + [2] * 1_500 + [3] * 1_500
