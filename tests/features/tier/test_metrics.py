"""Metrics of a worker with a bucket, and how far its copies are behind."""

from pathlib import Path

import pytest
from prometheus_client.parser import text_string_to_metric_families

from redbroker.app.wiring.engine import open_engine
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.features.tier.tier import WorkerTier
from redbroker.settings.config import Settings
from tests.support.kafka_port import serving
from tests.support.servers import Server
from tests.support.tiered import LOCAL_NOTHING, copy, put, read_all

pytestmark = pytest.mark.slow


async def test_the_metrics_show_copies_reads_and_failures(valkey: Server, tmp_path: Path) -> None:
    settings = Settings.load(
        storage_url=valkey.url, port=0, tier_url=f"file://{tmp_path}", tier_object_bytes=20_000, metrics_age_ms=0
    )
    async with open_engine(settings) as engine, serving(engine, settings) as worker:
        topic = await engine.topics.create("orders", 1, configs=LOCAL_NOTHING)
        await put(engine, topic, 50)
        await copy(engine, topic)
        await read_all(engine, topic)
        engine.part(WorkerTier).stats.note_failure("delete", KafkaError(ErrorCode.KAFKA_STORAGE_ERROR))
        text = (await worker.exporter.render()).decode()
    found = {
        (sample.name, *sample.labels.values()): sample.value
        for family in text_string_to_metric_families(text)
        for sample in family.samples
    }
    assert found["redbroker_tier_copied_objects_total",] == 5
    assert found["redbroker_tier_bytes", "orders", "0"] == found["redbroker_tier_copied_bytes_total",] > 100_000
    assert found["kafka_server_brokertopicmetrics_remotelogsizebytes", "orders"] > 100_000
    assert found["redbroker_tier_fetched_bytes_total",] > 100_000
    assert found["redbroker_tier_cache_bytes",] > 100_000
    assert found["redbroker_tier_cache_hits_total",] > 0 < found["redbroker_tier_cache_misses_total",]
    assert [found["redbroker_tier_errors_total", what] for what in ("copy", "delete")] == [0, 1]
    assert found["redbroker_tier_lag_bytes", "orders", "0"] == found["redbroker_tier_lag_seconds", "orders", "0"] == 0
    assert found["redbroker_tier_owner",] == 1
