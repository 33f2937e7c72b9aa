"""Unused retry topics have few series, and no limit takes the lag of a group."""

from __future__ import annotations

from pathlib import Path

import pytest

from redbroker.machines.share_group import ShareHeartbeat
from redbroker.metrics import format_labels
from tests.broker.metrics.test_exporter import Samples, commit, fill, labels, scraped, workers
from tests.engine.shares.members import SETTINGS, put
from tests.grafana.test_alerts import check_firing
from tests.support.retry_fleet import create_handled_topics
from tests.support.servers import Server

pytestmark = pytest.mark.slow

RETRIES = "orders0.billing.retry-1"


def count_series(samples: Samples, topic_prefix: str) -> int:
    topics = [dict(names).get("topic", "") for series in samples.values() for names in series]
    return sum(topic.startswith(topic_prefix) for topic in topics)


def list_values(samples: Samples, metric: str, **selected: object) -> list[float]:
    return [value for names, value in samples[metric].items() if labels(**selected) <= names]


async def test_only_unused_retry_topics_have_fewer_series(valkey: Server) -> None:
    async with workers(valkey.url, 1) as served:
        engine = served[0].engine
        await create_handled_topics(engine, 1)
        for name in ("empty", "hand.made.retry-1"):
            await engine.topics.create(name, 6)
            await commit(engine, "billing", name, 6, 0)
        samples = await scraped(served)
        await commit(engine, "only-retries", RETRIES, 6, 0)
        assert list_values(await scraped(served), "redbroker_group_lag_records", group="only-retries") == [0] * 6
    assert count_series(samples, "orders0") == 120
    assert count_series(samples, "empty") == count_series(samples, "hand.made") == 92
    assert count_series(samples, "dlq.orders0") == 61
    assert not any(samples["redbroker_metrics_left_out"].values())


@pytest.mark.parametrize("topic_count", [1, 3], ids=["read", "scanned"])
async def test_the_first_retry_and_dead_letter_show_at_once_and_count_from_0(valkey: Server, topic_count: int) -> None:
    async with workers(valkey.url, 1) as served:
        engine = served[0].engine
        await create_handled_topics(engine, topic_count)
        scrapes = [await scraped(served)]
        for name in (RETRIES, "dlq.orders0"):
            await put(engine, engine.topics.all()[name], 1, partition=2)
        scrapes += [await scraped(served), await scraped(served)]

    def follow(metric: str, topic: str) -> list[list[float]]:
        return [list_values(samples, metric, topic=topic, partition=2) for samples in scrapes]

    assert follow("redbroker_partition_end_offset", RETRIES) == [[0], [1], [1]]
    assert follow("redbroker_partition_end_offset", "dlq.orders0") == [[0], [1], [1]]
    assert follow("redbroker_group_lag_records", RETRIES) == [[], [1], [1]]
    for metric in ("redbroker_partition_appended_records_total", "kafka_topic_partition_current_offset"):
        assert follow(metric, RETRIES) == [[], [0], [1]]
        assert follow(metric, "dlq.orders0") == [[0], [1], [1]]


async def test_unused_partitions_are_left_out_first(valkey: Server) -> None:
    async with workers(valkey.url, 1, metrics_partitions_max=24) as served:
        await create_handled_topics(served[0].engine, 2)
        samples = await scraped(served)
    assert len(samples["redbroker_partition_bytes"]) == len(samples["redbroker_partition_end_offset"]) == 24
    assert list_values(samples, "redbroker_metrics_left_out", kind="partitions") == [48]


@pytest.mark.parametrize(
    ("limit", "left_out"), [("metrics_partitions_max", 15), ("metrics_groups_max", 12), ("metrics_topics_max", 0)]
)
async def test_each_group_has_its_lag_and_its_alerts(valkey: Server, tmp_path: Path, limit: str, left_out: int) -> None:
    async with workers(valkey.url, 1, **{limit: 1}, **SETTINGS) as served:
        engine = served[0].engine
        await fill(engine, "orders", 3, 3, ago_s=400)
        for group, offset in (("billing", 1), ("mails", 1), ("done", 3)):
            await commit(engine, group, "orders", 3, offset)
        for queue in ("resize", "print"):
            await engine.groups.share_heartbeat(queue, ShareHeartbeat("ann", 0, topics=("orders",)))
        samples = await scraped(served)
    assert list_values(samples, "redbroker_metrics_left_out", kind="offsets") == [left_out]
    firing = []
    for group in ("billing", "mails"):
        assert sum(list_values(samples, "redbroker_group_lag_records", group=group)) == 6
        assert sum(list_values(samples, "kafka_consumergroup_lag", consumergroup=group)) == 6
        assert 400 <= max(list_values(samples, "redbroker_group_lag_seconds", group=group)) < 800
        firing += [f'GroupLagsBehind{{group="{group}", topic="orders"}}', f'GroupStandsStill{{group="{group}"}}']
    for queue in ("resize", "print"):
        assert sum(list_values(samples, "redbroker_share_records", group=queue, state="waiting")) == 9
        firing.append(f'QueueFallsBehind{{group="{queue}"}}')
    series = {}
    for metric, values in samples.items():
        if metric.startswith(("redbroker_group_", "redbroker_share_")):
            series |= {metric + format_labels(**dict(names)): f"{value}x150" for names, value in values.items()}
    check_firing(tmp_path, series, {660: firing}, every_s=60)
