"""Users, ACLs and quotas are stored once, and every worker has them in memory."""

from __future__ import annotations

import asyncio
import uuid
from contextlib import AsyncExitStack
from typing import Any

import pytest

from redbroker.config import Settings
from redbroker.engine import Engine
from redbroker.engine.cluster import security
from redbroker.errors import ErrorCode
from tests.support.errors import raises_code
from tests.support.waiting import until


@pytest.fixture
def settings(valkey: Any) -> Settings:
    return Settings(storage_url=valkey.url, key_prefix=f"t{uuid.uuid4().hex[:12]}", metadata_refresh_ms=60_000)


async def test_a_change_reaches_the_other_processes(settings: Settings) -> None:
    async with AsyncExitStack() as stack:
        one, other = [await stack.enter_async_context(Engine.open(settings)) for _ in range(2)]
        await other.security.load()
        stack.callback(asyncio.create_task(other.security.run()).cancel)
        await one.security.change(users={"1:alice": "x"}, quotas={"a": "1", "b": "2"})
        assert one.security.users == {"1:alice": b"x"}
        await until(lambda: other.security.users == {"1:alice": b"x"})
        assert other.security.secret == one.security.secret
        await one.security.change(users={"1:alice": None}, quotas={"a": None}, acls={"ü\0": ""})
        await until(lambda: other.security.acls == {"ü\0": b""})
        assert (dict(other.security.users), dict(other.security.quotas)) == ({}, {"b": b"2"})


async def test_a_change_over_the_limit_changes_nothing(settings: Settings, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(security, "ENTRIES_MAX", 2)
    async with Engine.open(settings) as engine:
        await engine.security.change(acls={"a": "", "b": ""})
        with raises_code(ErrorCode.POLICY_VIOLATION):
            await engine.security.change(acls={"c": ""}, users={"1:alice": "x"})
        await engine.security.change(acls={"a": ""})
        assert (set(engine.security.acls), engine.security.users) == ({"a", "b"}, {})


async def test_caches_are_asked_to_forget_only_after_a_change(settings: Settings) -> None:
    async with Engine.open(settings) as engine:
        await engine.security.load()
        calls: list[dict[str, bytes]] = []
        engine.security.on_change.append(lambda: calls.append(dict(engine.security.users)))
        await engine.security.load()
        assert not calls
        await engine.security.change(users={"1:alice": "x"})
        assert calls == [{"1:alice": b"x"}]
