"""After an unexpected error, periodic work goes on, unless its runner or worker must stop."""

import asyncio
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from redbroker import Connection, RedBroker, Retry
from redbroker.base.errors import KafkaError
from redbroker.broker.connections.handshakes import Handshakes
from redbroker.console.history import History
from redbroker.engine.keys import MetaKeys
from redbroker.features.jobs.app.locked_partition import LockedPartition
from redbroker.features.jobs.app.outages.job_outages import JobOutages
from redbroker.features.jobs.app.reporter import Reporter
from redbroker.features.tier import owner
from redbroker.features.tier.tier import WorkerTier
from tests.support.apps import instance_of
from tests.support.background import running
from tests.support.raw import connected, serving_raw
from tests.support.remote_engines import redirect
from tests.support.servers import Server
from tests.support.tiered import tiered_engine
from tests.support.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.periodic_fault]

FailOnce = Callable[[object, str], list[tuple[Any, ...]]]


@pytest.fixture
def fail_once(monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture) -> Iterator[FailOnce]:
    """Yield a function that makes the next call of a method fail, and returns its calls. The error must be logged."""

    def patch(target: object, name: str) -> list[tuple[Any, ...]]:
        method = getattr(target, name)
        calls = []

        def call(*args: Any, **kwargs: Any) -> Any:
            calls.append(args)
            if len(calls) == 1:
                raise ZeroDivisionError
            return method(*args, **kwargs)

        monkeypatch.setattr(target, name, call)
        return calls

    yield patch
    assert ZeroDivisionError in [record.exc_info[0] for record in caplog.get_records("call") if record.exc_info]


async def test_a_worker_goes_on_closing_idle_connections(fail_once: FailOnce) -> None:
    fail_once(Handshakes, "close_timed_out")
    async with serving_raw(idle_connection_ms=1_000) as server, connected(server) as client:
        assert await client.closed()
        assert server.metrics.connections_closed == {"idle": 1}


async def test_the_tier_stops_a_worker_that_has_an_old_cluster_id(
    valkey: Server, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(owner, "CHECK_S", 0)
    async with tiered_engine(valkey.url, tmp_path) as engine:
        valkey.command("SET", MetaKeys(engine.settings.key_prefix).cluster, "other")
        with pytest.raises(KafkaError, match="restart the worker"):
            await asyncio.wait_for(engine.part(WorkerTier).run(), 30)


@pytest.mark.virtual_time
async def test_a_client_of_a_worker_goes_on_finding_new_partitions(
    valkey: Server, monkeypatch: pytest.MonkeyPatch, fail_once: FailOnce
) -> None:
    async with Connection(valkey.url) as other:
        redirect(monkeypatch, valkey, None)
        async with Connection(valkey.url) as connection:
            topics = connection.engine.topics
            await topics.create("orders", 1)
            calls = fail_once(topics, "refresh")
            await until(lambda: calls)
            await other.engine.topics.grow("orders", 2)
            await until(lambda: topics.get("orders").partitions == 2)


@pytest.mark.virtual_time
async def test_the_console_goes_on_sampling(valkey: Server, fail_once: FailOnce) -> None:
    fail_once(History, "_start_or_join_sample")
    async with Connection(valkey.url) as connection:
        await connection.engine.topics.create("orders", 1)
        history = History(connection.engine, asyncio.get_running_loop().time)
        async with running(history.run):
            await until(lambda: history.get_rate("orders") == 0)


@pytest.mark.virtual_time
async def test_the_outage_of_a_queue_is_checked_again(valkey: Server, fail_once: FailOnce) -> None:
    checks = fail_once(JobOutages, "_forget_absent")
    app = RedBroker(valkey.url)
    queue = app.queue("charges", value=int, retry=Retry(attempts=3, outage_on=(ConnectionError,)))
    charged = []

    @queue.worker()
    async def charge(number: int) -> None:
        if len(checks) < 2:
            raise ConnectionError
        charged.append(number)

    async with app:
        await queue.send(7)
        await until(lambda: charged, timeout_s=20)


def make_app_with_long_jobs(url: str) -> tuple[RedBroker, Any]:
    app = RedBroker(url)
    queue = app.queue("exports", value=int, lock="15s")

    @queue.worker()
    async def export(seconds: int) -> None:
        await asyncio.sleep(seconds)

    return app, queue


@pytest.mark.virtual_time
async def test_a_failed_report_does_not_stop_a_queue(valkey: Server, fail_once: FailOnce) -> None:
    reports = fail_once(Reporter, "report")
    app, queue = make_app_with_long_jobs(valkey.url)
    async with app:
        [runner] = instance_of(app).jobs
        await queue.send(20)
        await until(lambda: len(reports) > 1)
        assert not runner.is_stopping


@pytest.mark.virtual_time
async def test_a_failed_renewal_of_locks_stops_the_runner_of_a_queue(valkey: Server, fail_once: FailOnce) -> None:
    fail_once(LockedPartition, "renew")
    app, queue = make_app_with_long_jobs(valkey.url)
    async with app.lifespan():
        [runner] = instance_of(app).jobs
        await queue.send(20)
        await until(lambda: runner not in instance_of(app).jobs, timeout_s=60)
