"""Users, ACLs and quotas are stored once, and every worker has them in memory."""

import asyncio
import re
import uuid
from contextlib import AsyncExitStack
from typing import Any

import pytest

from redbroker.app.wiring.engine import open_engine
from redbroker.base.errors import ErrorCode
from redbroker.engine.keys import SecurityKeys
from redbroker.engine.metadata import security
from redbroker.settings.config import Settings
from tests.support.errors import raises_code
from tests.support.waiting import until

pytestmark = pytest.mark.slow


@pytest.fixture
def settings(valkey: Any) -> Settings:
    return Settings(storage_url=valkey.url, key_prefix=f"t{uuid.uuid4().hex[:12]}", metadata_refresh_ms=60_000)


async def test_a_change_reaches_the_other_processes(settings: Settings) -> None:
    async with AsyncExitStack() as stack:
        one, other = [await stack.enter_async_context(open_engine(settings)) for _ in range(2)]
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
    async with open_engine(settings) as engine:
        await engine.security.change(acls={"a": "", "b": ""})
        with raises_code(ErrorCode.POLICY_VIOLATION):
            await engine.security.change(acls={"c": ""}, users={"1:alice": "x"})
        await engine.security.change(acls={"a": ""})
        assert (set(engine.security.acls), engine.security.users) == ({"a", "b"}, {})


async def test_caches_are_asked_to_forget_only_after_a_change(settings: Settings) -> None:
    async with open_engine(settings) as engine:
        await engine.security.load()
        calls: list[dict[str, bytes]] = []
        engine.security.on_change.append(lambda: calls.append(dict(engine.security.users)))
        await engine.security.load()
        assert not calls
        await engine.security.change(users={"1:alice": "x"})
        assert calls == [{"1:alice": b"x"}]


async def test_a_reload_reads_only_what_has_changed(settings: Settings, valkey: Any) -> None:
    def sent_bytes() -> int:
        return int(re.findall(r"total_net_output_bytes\D+(\d+)", str(valkey.command("INFO", "stats")))[0])

    many = {f"{number:01000}": "" for number in range(300)}
    async with open_engine(settings) as one, open_engine(settings) as other:
        await one.security.change(users=many, acls=many | {"old": ""}, quotas=many | {"old": "1"})
        await other.security.load()
        before = sent_bytes()
        await one.security.change(acls={"a b\n\0ü": "", "old": None, "short": ""})
        await one.security.change(users={"1:alice": "secret"}, acls={"short": None}, quotas={"old": None})
        await other.security.load()
        assert sent_bytes() - before < 100_000  # each table has 300,000
        stored = dict.fromkeys(many, b"")
        for each in (one.security, other.security):
            assert each.acls == stored | {"a b\n\0ü": b""}
            assert (each.users, each.quotas) == (stored | {"1:alice": b"secret"}, stored)
        assert "secret" not in str(valkey.command("ZRANGE", SecurityKeys(settings.key_prefix).journal, 0, -1))


@pytest.mark.parametrize("gap", ["no journal entry", "large change", "failover"])
async def test_a_reload_reads_everything_if_the_journal_has_a_gap(settings: Settings, valkey: Any, gap: str) -> None:
    keys = SecurityKeys(settings.key_prefix)
    async with open_engine(settings) as one, open_engine(settings) as other:
        await one.security.change(acls={"kept": ""})
        version = valkey.command("HGET", keys.versions, "security")
        await one.security.change(acls={"revoked": ""})
        await other.security.load()
        if gap == "large change":
            await one.security.change(acls={"revoked": None, "x" * 3_000: None})
        else:
            valkey.command("HDEL", keys.acls, "revoked")
            if gap == "failover":
                valkey.command("ZPOPMAX", keys.journal)
                valkey.command("HSET", keys.versions, "security", version)
            else:
                valkey.command("HINCRBY", keys.versions, "security", 1)
        await one.security.change(acls={"new": ""})
        await other.security.load()
        assert set(one.security.acls) == set(other.security.acls) == {"kept", "new"}
