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
