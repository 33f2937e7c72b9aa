"""A small cluster with all that commands show: a voter, two copies, a worker with a bucket, and an app that is busy.

Names of topics, groups and the like begin with a capital letter, which no key of RedBroker does.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import NamedTuple

from anyio.from_thread import start_blocking_portal
from prometheus_client import CollectorRegistry

from redbroker import Context, RedBroker, Retry
from redbroker.app.wiring.engine import open_engine
from redbroker.broker.server import Server as Worker
from redbroker.settings.config import Settings
from tests.support.apps import instance_of
from tests.support.certificates import Authority
from tests.support.kafka_port import serving
from tests.support.quorum import a_quorum
from tests.support.servers import Server
from tests.support.tiered import LOCAL_NOTHING, copy, put, write_snapshot
from tests.support.transactions import TransactionalProducer
from tests.support.waiting import until


class Stage(NamedTuple):
    """What runs. `metrics` is what Prometheus scrapes from the app."""

    url: str
    shard: str
    replica: Server
    worker: Worker
    app: RedBroker
    metrics: CollectorRegistry


@contextlib.contextmanager
def a_stage(folder: Path) -> Iterator[Stage]:
    """Run the worker and the app in another thread, because commands need the main thread."""
    with a_quorum(copies=2, voters=1, copies_min=1) as quorum, start_blocking_portal() as portal:
        [shard] = quorum.shards
        with portal.wrap_async_context_manager(_running(quorum.url, folder)) as (worker, app, metrics):
            yield Stage(quorum.url, ",".join(copy.address for copy in shard), shard[-1], worker, app, metrics)


@contextlib.asynccontextmanager
async def _running(url: str, folder: Path) -> AsyncIterator[tuple[Worker, RedBroker, CollectorRegistry]]:
    settings = Settings(
        storage_url=url,
        listeners=("plain=plaintext://127.0.0.1:0", "tls=ssl://127.0.0.1:0"),
        tls_cert_file=Authority(folder.parent).issue("worker", "127.0.0.1").both,
        http_port=0,
        tier_url=folder.as_uri(),
        num_partitions=1,
        audit_allowed_requests=True,
        metrics_age_ms=0,
        metrics_timeout_ms=20_000,
        drain_ms=100,
    )
    app = _app(url)
    registry = CollectorRegistry()
    app.metrics(registry)
    async with open_engine(settings) as engine, serving(engine, settings) as worker, app:
        topic = await engine.topics.create("Flights", configs=LOCAL_NOTHING)
        await put(engine, topic, 20)
        await copy(engine, topic)
        await write_snapshot(engine)
        payments = await engine.topics.create("Payments")
        for name in ("Bank", "Shop"):
            producer = TransactionalProducer(engine, name)
            await producer.begin()
            await producer.write(payments)
        await app.send("Orders", 0, key="ann")
        await app.queues["Mails"].send("hang")
        await app.queues["Mails"].send("fail", result=True)
        await until(lambda: _is_busy(app))
        assert await instance_of(app).jobs[0].reporter.report()
        assert instance_of(app).streams is not None
        await instance_of(app).streams.sizes.measure()
        _count(worker)
        yield worker, app, registry


def _app(url: str) -> RedBroker:
    """It handles orders, counts them, and sends mails. Half of it fails."""
    app = RedBroker(url, application_id="Shop")
    orders = app.topic("Orders", key=str, value=int, partitions=1)
    mails = app.queue("Mails", value=str, partitions=1, retry=Retry(attempts=1), rate="100/m", max_running=8)
    mails.every("0 3 * * *", "Newsletter", unique="Newsletter")
    app.stream("Orders").group_by_key().count(store="Totals").to("Totals")

    @orders.subscribe(group="Billing", retry=Retry(attempts=2, backoff_s=0.01, keep_order=False), dlq="Dead")
    async def bill(order: int, ctx: Context) -> None:
        raise ValueError("no")

    @mails.worker(drain_s=0)
    async def send(mail: str) -> None:
        if mail == "hang":
            await asyncio.Event().wait()
        raise ValueError("no such address")

    return app


def _is_busy(app: RedBroker) -> bool:
    health = app.health()
    [orders] = health["subscriptions"]
    [mails] = health["queues"]
    return bool(orders["dead"] and mails["dead"] and mails["running"] and health["streams"]["commits"])


def _count(worker: Worker) -> None:
    """Count events that need slow or many clients, so that they have metrics."""
    worker.metrics.count_closed("idle")
    worker.metrics.tls_handshakes["done"] = 1
    worker.metrics.get_topic_stats("Orders").count_appended(1, 1)
    worker.broker.quotas.paused_s["produce"] = 1.0
    worker.engine.groups.rebalances["Billing"] = 1
    worker.engine.storage.stats.refusals["MOVED"] = 1
