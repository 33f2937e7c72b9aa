"""The topics that the streams of an app create."""

from __future__ import annotations

import pytest

from redbroker import Admin, RedBroker
from tests.support.servers import Server


@pytest.mark.parametrize("existing", ["clicks", "users"])
async def test_a_missing_topic_gets_the_partitions_of_the_one_that_it_is_joined_with(
    valkey: Server, existing: str
) -> None:
    async with Admin(valkey.url) as admin:
        await admin.create_topic(existing, partitions=2)
    app = RedBroker(valkey.url, application_id="shop", num_partitions=5)
    app.stream("clicks").join(app.table("users"), lambda click, user: user).to("known")
    app.stream("alone").to("known")
    async with app.sending():
        topics = app.connection.engine.topics.all()
    assert [topics[name].partitions for name in ("clicks", "users", "alone")] == [2, 2, 5]
    assert existing == "users" or topics["users"].configs["cleanup.policy"] == "compact"


async def test_a_new_topic_is_not_compacted_within_the_history_of_its_table(
    valkey: Server, caplog: pytest.LogCaptureFixture
) -> None:
    async with Admin(valkey.url) as admin:
        await admin.create_topic("existing", configs={"cleanup.policy": "compact"})
        await admin.create_topic("longer", configs={"cleanup.policy": "compact", "min.compaction.lag.ms": 10**9})
    app = RedBroker(valkey.url, application_id="shop")
    app.table("rates", history="1d")
    app.table("existing", history="1d")
    app.table("longer", history="1d")
    app.table("users")
    async with app.sending():
        topics = app.connection.engine.topics.all()
    assert [topics[name].min_compaction_lag_ms for name in ("rates", "existing", "users")] == [86_400_000, 0, 0]
    assert "Topic existing exists without the declared min.compaction.lag.ms=86400000" in caplog.text
    assert "Topic longer" not in caplog.text
