"""Unused retry topics have few series, and no limit takes the lag of a group."""

import asyncio
from pathlib import Path

import pytest

from redbroker.admin.doctor.findings import examine
from redbroker.app.wiring.admin_extensions import ADMIN_EXTENSIONS
from redbroker.app.wiring.engine import EXTENSIONS, open_engine
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.types import TopicPartition
from redbroker.broker.metrics.cluster import write_groups
from redbroker.broker.metrics.group_series import sum_up_topics
from redbroker.broker.metrics.problem_series import ProblemSeries
from redbroker.engine.groups.lag import Backlog, GroupLag, Lag, Lags
from redbroker.engine.groups.offsets import NO_COMMIT
from redbroker.engine.rules.share_group import ShareHeartbeat
from redbroker.metrics import Text, format_labels
from redbroker.settings.config import Settings
from tests.broker.metrics.test_exporter import Samples, commit, fill, labels, scraped, workers
from tests.engine.shares.members import SETTINGS, put
from tests.grafana.test_alerts import check_firing
from tests.support.failures import paused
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
        assert list_values(await scraped(served), "redbroker_group_lag_records", group="only-retries") == [0]
    assert count_series(samples, "orders0") == 180
    assert count_series(samples, "empty") == count_series(samples, "hand.made") == 92
    assert count_series(samples, "dlq.orders0") == 61
    assert not any(samples["redbroker_metrics_left_out"].values())


@pytest.mark.parametrize("topic_count", [1, 3], ids=["read", "scanned"])
async def test_an_unused_retry_topic_has_each_metric_of_another_empty_topic(valkey: Server, topic_count: int) -> None:
    async with workers(valkey.url, 1) as served:
        engine = served[0].engine
        await create_handled_topics(engine, topic_count)
        await engine.topics.create("empty", 6)
        await commit(engine, "billing", "empty", 6, 0)
        samples = await scraped(served)

    def list_metrics(topic: str) -> set[str]:
        return {metric for metric in samples if list_values(samples, metric, topic=topic)}

    assert list_metrics(RETRIES) == list_metrics("empty")
    assert list_values(samples, "redbroker_group_lag_records", topic=RETRIES) == [0]
    assert list_values(samples, "redbroker_partition_leader_epoch", topic=RETRIES)[0] > 0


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
    assert follow("redbroker_partition_appended_records_total", RETRIES) == [[], [0], [1]]
    assert follow("kafka_topic_partition_current_offset", RETRIES) == [[], [1], [1]]
    for metric in ("redbroker_partition_appended_records_total", "kafka_topic_partition_current_offset"):
        assert follow(metric, "dlq.orders0") == [[0], [1], [1]]


async def test_unused_partitions_are_left_out_first(valkey: Server) -> None:
    async with workers(valkey.url, 1, metrics_partitions_max=24) as served:
        await create_handled_topics(served[0].engine, 2)
        samples = await scraped(served)
    assert len(samples["redbroker_partition_bytes"]) == len(samples["redbroker_partition_end_offset"]) == 24
    assert not list_values(samples, "redbroker_partition_bytes", topic=RETRIES)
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
        for _ in range(4):  # four groups take turns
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
        if metric.startswith(("redbroker_group_", "redbroker_share_", "redbroker_problem")):
            series |= {metric + format_labels(**dict(names)): f"{value}x150" for names, value in values.items()}
    check_firing(tmp_path, series, {660: firing}, every_s=60)


@pytest.fixture
def read_groups(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The name of a group for each time that its commits are read for its lag."""
    names = []
    load_readings = Lags._load_readings

    async def note_and_load(lags: Lags, name: str) -> object:
        names.append(name)
        return await load_readings(lags, name)

    monkeypatch.setattr(Lags, "_load_readings", note_and_load)
    return names


async def test_groups_beyond_the_limit_take_turns(
    valkey: Server, read_groups: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ProblemSeries, "is_work_due", lambda _: False)  # the list has a pace of its own
    async with workers(valkey.url, 1, metrics_groups_max=2, metrics_timeout_ms=20_000) as served:
        engine = served[0].engine
        await fill(engine, "orders", 1, 3, ago_s=0)
        for offset in (1, 2):
            for number in range(8):
                await commit(engine, f"run-{number}", "orders", 1, offset)
            for _ in range(3):
                read_groups.clear()
                samples = await scraped(served)
                assert len(read_groups) == 4
            assert list_values(samples, "redbroker_group_lag_records") == [3 - offset] * 8
        await engine.groups.delete([f"run-{number}" for number in range(5)])
        assert list_values(await scraped(served), "redbroker_group_lag_records") == [1] * 3


async def test_a_slow_read_reports_redis_as_down_only_if_it_hangs(monkeypatch: pytest.MonkeyPatch) -> None:
    with Server() as server:
        async with workers(server.url, 1, metrics_timeout_ms=500) as [worker]:
            await create_handled_topics(worker.engine, 1)
            monkeypatch.setattr(Lags, "read", lambda *_, **__: asyncio.Event().wait())
            for _ in range(2):
                assert b"\nredbroker_redis_up 1" in await worker.exporter.render()
            with paused(server):
                assert b"\nredbroker_redis_up 0" in await worker.exporter.render()


async def test_all_commits_are_read_before_the_logs(valkey: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    async with workers(valkey.url, 1, metrics_timeout_ms=20_000) as served:
        engine = served[0].engine
        await fill(engine, "orders", 1, 2, ago_s=0)
        await asyncio.gather(*(commit(engine, f"run-{number}", "orders", 1, 1) for number in range(201)))
        await engine.groups.refresh_list()
        last_name = list(engine.groups.group_list.summaries)[-1]
        load_readings = engine.lags._load_readings

        async def advance_and_load(name: str) -> object:
            if name == last_name:
                async with open_engine(Settings(storage_url=valkey.url)) as writer:
                    await put(writer, writer.topics.all()["orders"], 1)
                await commit(engine, name, "orders", 1, 2)
            return await load_readings(name)

        monkeypatch.setattr(engine.lags, "_load_readings", advance_and_load)
        assert list_values(await scraped(served), "redbroker_group_lag_records", group=last_name) == [1]


@pytest.mark.parametrize("finds_problems", [False, True])
async def test_doctor_reads_each_lag_once(valkey: Server, read_groups: list[str], finds_problems: bool) -> None:
    settings = Settings(storage_url=valkey.url)
    async with open_engine(settings) as engine:
        await create_handled_topics(engine, 1)
    await examine(settings, EXTENSIONS, ADMIN_EXTENSIONS, finds_problems=finds_problems)
    assert read_groups == ["billing"]


@pytest.mark.parametrize("groups_max", [10, 1_000])
async def test_throwaway_groups_are_summed_up_first(valkey: Server, groups_max: int) -> None:
    async with workers(valkey.url, 1, metrics_groups_max=groups_max, metrics_partitions_max=6) as served:
        engine = served[0].engine
        await fill(engine, "orders", 3, 3, ago_s=0)
        for name in (*(f"console-{number}" for number in range(30)), "shipping"):
            await commit(engine, name, "orders", 3, 1)
        assert list_values(await scraped(served), "redbroker_group_lag_records", group="shipping") == [2, 2, 2]


def test_a_sum_that_lacks_a_partition_has_no_counter() -> None:
    backlog = Backlog(next_offset=5, waiting=1, running=0, retrying=0, delayed=0, waiting_s=0, members={}, finished=5)
    lag = Lag(NO_COMMIT, high_watermark=6, records=1, offsets=1, backlog=backlog)
    for other in (lag, KafkaError(ErrorCode.REQUEST_TIMED_OUT, "Redis is away.")):
        group_lag = GroupLag(None, {TopicPartition("mails", 0): lag, TopicPartition("mails", 1): other})
        text = Text()
        write_groups(text, {"mails": sum_up_topics(group_lag)}, kafka_names=False)
        assert b"redbroker_share_waiting_seconds" in text.encode()
        assert (b"redbroker_share_finished_records_total" in text.encode()) == (other is lag)
