"""Defaults of the cluster delete no work of an app."""

import asyncio
import logging
from typing import Any
from unittest import mock

import pytest

from redbroker import RedBroker, Retry
from redbroker.app.topics.own_topics import add_missing_configs
from redbroker.base.errors import ErrorCode, KafkaError
from tests.support.engines import engine_on, records_in
from tests.support.servers import Server
from tests.support.waiting import until

pytestmark = pytest.mark.slow


DAY_MS = 86_400_000
FOR_OTHERS = {"log.retention.ms": "1", "log.retention.bytes": "1", "log.cleanup.policy": "compact,delete"}
WORK = ["jobs", "jobs.high", "jobs.low", "orders.billing.retry-1", "shop-repartition-1"]
DEAD_LETTERS = ["jobs.dlq", "orders.dlq", "clicks.dlq"]


def service(url: str, **settings: Any) -> RedBroker:
    """An app with topics of every kind. Its handlers always fail, and are called again a day later."""
    app = RedBroker(url, application_id="shop", **settings)
    app.queue("jobs", value=str, priorities=True)

    @app.topic("orders", value=str, partitions=1).subscribe(
        group="billing",
        retry=Retry(attempts=2, backoff_s=86_400, backoff_max_s=86_400, keep_order=False),
        dlq="orders.dlq",
    )
    async def bill(order: str) -> None:
        raise ConnectionError("the bank is away")

    app.stream("clicks", partitions=1, dlq="clicks.dlq").group_by(lambda click: click["user"]).count()
    return app


@pytest.mark.virtual_time
async def test_the_retention_for_others_deletes_no_work(valkey: Server) -> None:
    async with service(valkey.url) as app:
        engine = app.connection.engine
        await engine.topics.configs.change_broker(FOR_OTHERS)
        for number in range(100):
            await app.queues["jobs"].send(f"job {number}", key="the same")
        await app.send("orders", "tea", key=b"the same")
        await until(lambda: records_in(engine, "orders.billing.retry-1"))
        await asyncio.sleep(0.01)
        await engine.janitor.trim()
        names = ("jobs", "orders.billing.retry-1", "orders")
        assert [await records_in(engine, name) for name in names] == [100, 1, 0]
        for name in (*WORK, *DEAD_LETTERS):
            topic = engine.topics.all()[name]
            kept_ms = 30 * DAY_MS if name in DEAD_LETTERS else -1
            assert (topic.retention_ms, topic.retention_bytes, topic.compacted) == (kept_ms, -1, False), name


@pytest.mark.parametrize(("others_ms", "kept_ms"), [("-1", -1), (str(90 * DAY_MS), 90 * DAY_MS)])
@pytest.mark.virtual_time
async def test_dead_letters_stay_at_least_as_long_as_other_records(
    valkey: Server, others_ms: str, kept_ms: int
) -> None:
    async with engine_on(valkey) as engine:
        await engine.topics.configs.change_broker({"log.retention.ms": others_ms})
    async with service(valkey.url) as app:
        found = [app.connection.engine.topics.get(name) for name in DEAD_LETTERS]
        assert [each and each.retention_ms for each in found] == [kept_ms] * 3


@pytest.mark.virtual_time
async def test_topics_that_lack_configs_are_completed_but_what_was_set_on_them_stays(
    valkey: Server, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO)
    async with engine_on(valkey) as engine:
        for name in (*WORK, *DEAD_LETTERS, "orders.billing.retry-7"):
            configs = {"retention.ms": -1} if name in WORK[:3] else {"max.message.bytes": 134_225_920}
            await engine.topics.create(name, 1, configs)
        await engine.topics.configure("jobs.low", {"retention.ms": "5000"})
        await engine.topics.configure("orders.dlq", {"retention.ms": "6000"})
    async with service(valkey.url) as app:
        topics = app.connection.engine.topics
        kept = {name: topic.retention_ms for name, topic in topics.all().items()}
        assert kept == {
            "jobs": -1,
            "jobs.high": -1,
            "jobs.low": 5000,
            "jobs.dlq": 30 * DAY_MS,
            "orders": 7 * DAY_MS,
            "orders.billing.retry-1": -1,
            "orders.billing.retry-7": -1,
            "orders.dlq": 6000,
            "clicks": 7 * DAY_MS,
            "clicks.dlq": 30 * DAY_MS,
            "shop-repartition-1": -1,
        }
        assert {topics.all()[name].configs["retention.bytes"] for name in (*WORK, *DEAD_LETTERS)} == {"-1"}
    assert "Topic orders.billing.retry-1 now has retention.ms=-1." in caplog.text
    assert "Topic jobs now has" not in caplog.text, "for this topic, nothing has changed"
    [warning] = [each.getMessage() for each in caplog.records if each.levelno == logging.WARNING]
    assert "Topic jobs.low has retention.ms=5000, so records can be deleted before" in warning
    assert warning.endswith("redbroker topic config jobs.low --set retention.ms=-1")
    caplog.clear()
    async with service(valkey.url):
        assert "now has" not in caplog.text


@pytest.mark.virtual_time
async def test_a_refused_config_causes_a_warning_and_an_outage_an_error(
    valkey: Server, caplog: pytest.LogCaptureFixture
) -> None:
    refused = KafkaError(ErrorCode.TOPIC_AUTHORIZATION_FAILED, "No permission.")
    outage = KafkaError(ErrorCode.REQUEST_TIMED_OUT, "No reply.")
    async with engine_on(valkey) as engine:
        topic = await engine.topics.create("jobs", 1)
        with mock.patch.object(engine.topics, "configure", side_effect=[refused, outage]):
            assert await add_missing_configs(engine.topics, topic, {"retention.ms": -1}) == topic
            assert "Topic jobs may lose records that are needed, because it cannot get retention.ms" in caplog.text
            with pytest.raises(KafkaError, match="No reply"):
                await add_missing_configs(engine.topics, topic, {"retention.ms": -1})
