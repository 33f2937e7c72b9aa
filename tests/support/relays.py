"""Apps whose relays a test watches: which statements they run, and which events they have stored."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import pytest
import sqlalchemy as sa

from redbroker import RedBroker
from redbroker.features.outbox import dispatcher
from redbroker.features.outbox.database import Statements
from redbroker.features.outbox.events import Event, send_event
from redbroker.features.outbox.outbox import Outbox


def ignore_topic_limits(outbox: Outbox) -> None:
    """Let `add` accept each event, like a process that is not connected, and so does not know the topic's limits."""
    vars(outbox._checks)["check"] = lambda _event: None


class Service:
    """An app with an outbox and the topics `orders` and `audit`. The key of a value is its part before the colon."""

    def __init__(self, storage: str, database: Any, poll: str | None = None, **options: Any) -> None:
        self.app = RedBroker(storage)
        configs = {"max.message.bytes": 2_000}
        self.topics = {name: self.app.topic(name, key=str, value=str, configs=configs) for name in ("orders", "audit")}
        self.outbox = self.app.outbox(database, poll=poll, **options)

    def add(self, db: Any, *values: str, topic: str = "orders") -> None:
        for value in values:
            self.outbox.add(db, self.topics[topic], value, key=value.split(":")[0])

    def commit(self, engine: sa.Engine, *values: str, topic: str = "orders") -> None:
        with engine.begin() as db:
            self.add(db, *values, topic=topic)

    def __getitem__(self, field: str) -> Any:
        return self.app.health()["outbox"][field]


class RelayWatch:
    """Records what all relays of this process do. Each send first awaits `before_send`."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.statements: list[str] = []
        self.stored: list[str] = []
        self.before_send: Callable[[Event], Awaitable[object]] = lambda _: asyncio.sleep(0)
        run_statement = Statements.run

        async def run(statements: Statements, sql: str, *arguments: Any, **options: Any) -> Any:
            rows = await run_statement(statements, sql, *arguments, **options)
            self.statements.append(sql)
            return rows

        async def send(declared: Any, event: Event, *arguments: Any, **options: Any) -> Any:
            await self.before_send(event)
            stored = await send_event(declared, event, *arguments, **options)
            self.stored.append(bytes(event.value or b"").decode())
            return stored

        monkeypatch.setattr(Statements, "run", run)
        monkeypatch.setattr(dispatcher, "send_event", send)
