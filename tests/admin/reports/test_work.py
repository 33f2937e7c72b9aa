"""Who has work in a topic."""

import pytest

from redbroker.admin.reports import ReportRequest
from redbroker.admin.reports.work import load_work
from redbroker.app.wiring.admin_extensions import ADMIN_EXTENSIONS
from redbroker.engine.groups.offsets import Commit
from tests.support.engines import engine_on
from tests.support.servers import Server


@pytest.mark.virtual_time
@pytest.mark.parametrize(
    ("topic", "owners"),
    [
        ("shop-counts-changelog", ["shop"]),
        ("shop-eu-counts-repartition", ["shop-eu"]),
        ("shopping-counts-changelog", []),
        ("shop-counts", []),
    ],
)
async def test_an_internal_topic_of_kafka_streams_belongs_to_the_group_with_the_longest_name(
    valkey: Server, topic: str, owners: list[str]
) -> None:
    async with engine_on(valkey) as engine:
        await engine.topics.create(topic, 1)
        for group in ("shop", "shop-eu"):
            await engine.offsets.commit(group, [Commit(topic, 0, 0)])
        rows = await load_work(engine, ADMIN_EXTENSIONS, ReportRequest(topic))
    assert [(row["kind"], row["owner"]) for row in rows] == [("internal", owner) for owner in owners]
