"""The whole product behind the model of Redis Cloud, which rejects undeclared keys and INFO in scripts."""

import asyncio
from collections.abc import Iterator
from pathlib import Path

import pytest

from redbroker import RedBroker
from redbroker.features.tier.admin.recovery import recover
from redbroker.settings.config import Settings
from tests.support import tiered
from tests.support.console import running_console
from tests.support.service import Service, a_service
from tests.support.tools import need
from tests.support.waiting import until
from tests.system.faults.run import LOADS, Plan, run

pytestmark = pytest.mark.long


@pytest.fixture
def service(monkeypatch: pytest.MonkeyPatch) -> Iterator[Service]:
    monkeypatch.setenv("REDBROKER_REPLICAS", "1")
    with a_service(binary=need("redis-server")) as service:
        yield service


async def test_an_app_continues_after_a_failover_and_the_console_shows_it(service: Service) -> None:
    app = RedBroker(service.url)
    done = []
    orders = app.topic("orders", value=str, partitions=3)
    mails = app.queue("mails", value=str)

    @orders.subscribe(group="shop")
    async def order(name: str) -> None:
        await mails.send(name, delay=0.05)

    @mails.worker
    async def deliver(name: str) -> None:
        done.append(name)

    async with app:
        await orders.send("ann")
        await until(lambda: done)
        service.fail_over()
        service.heal()
        await orders.send("bob")
        await until(lambda: "bob" in done)
    with running_console(service.url, replicas=1) as site:
        for path, word in (
            ("/", "orders"),
            ("/topics/orders", "ann"),
            ("/group?name=shop", "orders"),
            ("/queues", "mails"),
            ("/memory", "orders"),
        ):
            assert word in await asyncio.to_thread(site.text, path)


async def test_a_tiered_topic_is_copied_and_recovered(service: Service, tmp_path: Path) -> None:
    async with tiered.tiered_engine(service.url, tmp_path, replicas=1) as engine:
        topic = await tiered.copied_topic(engine, 40)
        assert await tiered.read_all(engine, topic) == list(range(80))
        await tiered.write_snapshot(engine)
    service.master.command("FLUSHALL")
    settings = Settings(storage_url=service.url, tier_url=f"file://{tmp_path}", replicas=1)
    await recover(settings, lambda _: True, before_ms=None, missing=False, only_read=False, dry_run=False)
    async with tiered.tiered_engine(service.url, tmp_path, replicas=1) as engine:
        assert await tiered.read_all(engine, engine.topics.all()["t"]) == list(range(80))


@pytest.mark.timeout(400)
def test_all_clients_lose_nothing_in_failovers(tmp_path: Path) -> None:
    rounds = (["failover-with-loss"], ["kill-master"], ["failover", "flush-scripts"])
    plan = Plan(service=True, rounds=rounds, rate=10, held_s=(0.3, 1.0), between_s=1.0, clients=LOADS["all"])
    outcome = run(plan, tmp_path / "history.jsonl")
    assert outcome.valid, (outcome.verdict.fatal(), outcome.verdict.findings)
    assert outcome.verdict.counts["faults"] >= 3
