"""A service with the permissions of docs/guides/security.md causes no denied requests once it runs."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from redbroker import Connection, Context, RedBroker, Retry
from redbroker.broker.audit import Event
from redbroker.broker.server import Server as Worker
from redbroker.client.remote import topics as remote_topics
from redbroker.engine.metadata.topic import HIDDEN_CONFIGS
from redbroker.security.acls import AclBinding, Operation, PatternType, PermissionType, ResourceType
from tests.support.logins import PASSWORD, login_required
from tests.support.servers import Server
from tests.support.waiting import until


async def allow(worker: Worker, operation: Operation, kind: ResourceType, pattern: PatternType, name: str) -> None:
    acl = AclBinding(kind, pattern, name, "User:alice", "*", operation, PermissionType.ALLOW)
    await worker.engine.security.change(acls={acl.pack(): ""})


@contextlib.asynccontextmanager
async def team(valkey: Server, folder: Path) -> AsyncIterator[tuple[Worker, dict[str, Any]]]:
    """A worker, and the settings of a team that owns `a.*`, reads `b.items` and writes to `b.requests`."""
    async with login_required(valkey.url, acls=True, allow_everyone_if_no_acl_found=False) as worker:
        for kind in (ResourceType.TOPIC, ResourceType.GROUP, ResourceType.TRANSACTIONAL_ID):
            await allow(worker, Operation.ALL, kind, PatternType.PREFIXED, "a.")
        for name, operation in (("b.items", Operation.READ), ("b.requests", Operation.WRITE)):
            await worker.engine.topics.create(name, 1, {"retention.ms": "12345678"})
            await allow(worker, operation, ResourceType.TOPIC, PatternType.LITERAL, name)
        (folder / "password").write_text(PASSWORD)
        yield (
            worker,
            {
                "storage": f"kafka+sasl_plaintext://127.0.0.1:{worker.port}",
                "kafka_username": "alice",
                "kafka_password_file": str(folder / "password"),
                "key_prefix": worker.engine.settings.key_prefix,
                "metadata_refresh_ms": 100,
            },
        )


def count_denied(worker: Worker) -> int:
    return worker.broker.audit.counts[Event.DENIED]


@pytest.mark.slow
async def test_a_running_service_is_denied_nothing(
    valkey: Server, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(remote_topics, "REFUSED_RETRY_S", 0.1)
    monkeypatch.setattr(remote_topics, "LIST_INTERVAL_S", 0.3)
    async with team(valkey, tmp_path) as (worker, settings):
        app = RedBroker(**settings)
        items = app.topic("b.items", value=int)
        requests = app.topic("b.requests", value=int)
        mails = app.queue("a.mails", value=int)
        mailed = []

        @items.subscribe(group="a.prices", retry=Retry(attempts=2, backoff_s=0.1, keep_order=False), dlq="a.dlq")
        async def update(item: int, ctx: Context) -> None:
            assert ctx.attempt > 1
            await mails.send(item)

        @items.subscribe(group="a.orders", exactly_once=True)
        async def order(item: int) -> None:
            await requests.send(item)

        @mails.worker()
        async def mail(item: int) -> None:
            mailed.append(item)

        async with app, RedBroker(valkey.url, key_prefix=settings["key_prefix"]) as other_team:
            await until(lambda: all(health["partitions"] for health in app.health()["subscriptions"]), 30)
            denied_at_start = count_denied(worker)
            await other_team.topic("b.items", value=int).send(7)
            await until(lambda: mailed == [7], 30)
            await asyncio.sleep(1.5)
            assert count_denied(worker) == denied_at_start


async def test_configs_are_read_once_they_are_allowed(valkey: Server, tmp_path: Path) -> None:
    async with team(valkey, tmp_path) as (worker, settings), Connection(**settings) as connection:
        topics = connection.engine.topics
        await topics.reload()
        assert topics.all()["b.items"].defaults is HIDDEN_CONFIGS
        assert await topics.find("b.items")
        await allow(worker, Operation.DESCRIBE_CONFIGS, ResourceType.TOPIC, PatternType.LITERAL, "b.items")
        await until(lambda: topics.all()["b.items"].configs.get("retention.ms") == "12345678")
        assert count_denied(worker) == 0
