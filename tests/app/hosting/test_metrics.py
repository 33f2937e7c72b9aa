"""Metrics of an app, read in its event loop and from another thread."""

import asyncio
from concurrent.futures import ThreadPoolExecutor

import pytest
from prometheus_client import CollectorRegistry, generate_latest

from redbroker.app.app import RedBroker
from redbroker.app.hosting import metrics
from redbroker.app.retries import Retry
from redbroker.base.errors import ErrorCode
from redbroker.client.errors import DeliveryError
from tests.support.failures import reject_batches

pytestmark = pytest.mark.slow


def service() -> tuple[RedBroker, CollectorRegistry]:
    app = RedBroker("redis://nowhere.invalid:1")
    registry = CollectorRegistry()

    @app.topic("orders", value=int, partitions=1).subscribe(
        group="billing", retry=Retry(attempts=2, backoff_s=1, keep_order=False), dlq="dead", undecodable="skip"
    )
    async def bill(order: int) -> None:
        if order < 0:
            raise ValueError("a negative order")

    app.metrics(registry)
    return app, registry


def samples(registry: CollectorRegistry) -> dict[str, float]:
    """Values by name; those without a group by name and topic."""
    found = {}
    for family in registry.collect():
        for sample in family.samples:
            group = sample.labels.get("group")
            topic = sample.labels.get("topic")
            found[sample.name.removeprefix("redbroker_client_") + (f" {topic}" if topic and not group else "")] = (
                sample.value
            )
            assert group in (None, "billing")
    return found


async def test_records_are_counted_by_result() -> None:
    app, registry = service()
    async with app.test() as t:
        for order in (1, 2, 3, -1):
            await t.send("orders", order)
        await app.send_bytes("orders", b"?")
        await t.settle()
        await t.advance(1)
        found = samples(registry)
        assert found.pop("oldest_handler_seconds") == 0
        assert found == {
            "waiting_key_seconds": 0,
            "reruns_total": 0,
            "send_stalled_seconds": 0,
            "storage_wait_seconds": 0,
            "outage_seconds": 0,
            "outages_total": 0,
            "stalled_seconds": 0,
            "up": 1,
            "healthy": 1,
            "records_handled_total": 3,
            "records_retried_total": 1,
            "records_dead_total": 1,
            "records_unhandled_total": 0,
            "records_inbox_skipped_total": 0,
            "records_skipped_total": 1,
            "lag_records": 0,
            "lag_seconds": 0,
            "partitions": 2,
            "in_flight_records": 0,
            "held_back_records": 0,
            "records_sent_total orders": 5,
            "records_sent_total orders.billing.retry-1": 1,
            "records_sent_total dead": 1,
            "records_failed_total orders": 0,
            "records_failed_total dead": 0,
            "records_failed_total orders.billing.retry-1": 0,
            "redis_losses_total": 0,
            "write_losses_total orders": 0,
            "write_losses_total dead": 0,
            "write_losses_total orders.billing.retry-1": 0,
        }
        assert await asyncio.to_thread(samples, registry) == samples(registry)
        assert t.failures


async def test_records_that_could_not_be_delivered_are_counted(monkeypatch: pytest.MonkeyPatch) -> None:
    app, registry = service()
    async with app.test() as t:
        await t.send("orders", 1)

        monkeypatch.setattr(t.engine.log, "submit_batch", reject_batches(ErrorCode.CLUSTER_AUTHORIZATION_FAILED))
        with pytest.raises(DeliveryError):
            await app.send("orders", 2)
        found = samples(registry)
        assert (found["records_sent_total orders"], found["records_failed_total orders"]) == (1, 1)


async def test_up_is_0_if_the_app_does_not_run_or_respond(monkeypatch: pytest.MonkeyPatch) -> None:
    app, registry = service()
    assert samples(registry) == {"up": 0}
    async with app.test():
        assert samples(registry)["up"] == 1
        with monkeypatch.context() as patch, ThreadPoolExecutor(1) as pool:
            patch.setattr(metrics, "RESPONSE_S", 0.05)
            assert pool.submit(samples, registry).result(10) == {"up": 0}  # blocks the event loop
        assert (await asyncio.to_thread(samples, registry))["up"] == 1
    assert samples(registry) == {"up": 0}


async def test_metrics_are_registered_before_the_app_runs() -> None:
    app, registry = service()
    with pytest.raises(ValueError, match="Duplicated"):
        app.metrics(registry)
    assert b"# TYPE redbroker_client_lag_seconds gauge" in generate_latest(registry)


async def test_a_queue_has_the_metrics_of_a_subscription() -> None:
    app = RedBroker()
    registry = CollectorRegistry()
    app.metrics(registry)

    @app.queue("emails", value=int, retry=Retry(attempts=1)).worker
    async def send(number: int) -> None:
        if number == 2:
            raise ValueError("no such mailbox")

    async with app.test() as t:
        for number in (1, 2, 3):
            await t.send("emails", number)
        values = {
            name: registry.get_sample_value(f"redbroker_client_{name}", {"topic": "emails", "group": "emails"})
            for name in ("records_handled_total", "records_dead_total", "in_flight_records", "lag_records")
        }
        assert values == {
            "records_handled_total": 2,
            "records_dead_total": 1,
            "in_flight_records": 0,
            "lag_records": 0,
        }
        assert t.failures


async def test_a_deleted_topic_has_no_series() -> None:
    app, registry = service()
    async with app.test() as t:
        await t.engine.topics.create("preview")
        await app.send("preview", 1)
        assert samples(registry)["records_sent_total preview"] == 1
        await t.engine.topics.delete("preview")
        assert not [name for name in samples(registry) if "preview" in name]
