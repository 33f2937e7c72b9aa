"""Completion of names by the Tab key; names that a shell could run are not offered."""

import asyncio
from pathlib import Path

import pytest

from redbroker.app.wiring.engine import open_engine
from redbroker.engine.groups.offsets import Commit
from redbroker.engine.rules.share_group import ShareHeartbeat
from redbroker.settings.config import Settings
from tests.support.command import command
from tests.support.logins import set_password
from tests.support.servers import Server


@pytest.fixture
def storage(storage: Server) -> Server:
    command("topic", "create", "orders", "orders-eu", "visits")

    async def commit() -> None:
        async with open_engine(Settings(storage_url=storage.unix_url)) as engine:
            for name in ("billing", "billing/eu", "b$(touch x)", "b*", "-b"):
                await engine.offsets.commit(name, [Commit("orders", 0, 0)])
            await engine.groups.share_heartbeat("orders-eu", ShareHeartbeat("ann", 0, topics=("orders-eu",)))
            await set_password(engine, "bob", "b")
            await engine.transactions.init_producer("shop", 1_000)
            await engine.storage.call(b"rb:{meta}:streams", "HSET", "rb:{meta}:streams", "fraud", "{}")

    asyncio.run(commit())
    return storage


COMPLETIONS = [
    ("topic describe or", ["orders", "orders-eu"]),
    ("topic delete visits ", ["orders", "orders-eu", "visits"]),
    ("consume v", ["visits"]),
    ("group describe b", ["billing", "billing/eu"]),
    ("lag billing/", ["billing/eu"]),
    ("group seek billing --topic v", ["visits"]),
    ("queue describe or", ["orders-eu"]),
    ("user delete b", ["bob"]),
    ("transaction abort s", ["shop"]),
    ("streams describe f", ["fraud"]),
    ("topic create or", []),
    ("topic describe --storage redis://127.0.0.1:1 or", []),
    ("topic describe --storage foo://x or", []),
]


def test_names_are_completed(storage: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    for line, names in COMPLETIONS:
        monkeypatch.setenv("_REDBROKER_COMPLETE", "complete_bash")
        monkeypatch.setenv("COMP_WORDS", f"redbroker {line}")
        monkeypatch.setenv("COMP_CWORD", str(line.count(" ") + 1))
        result = command()
        assert (result.out.split(), result.err) == (names, ""), line


def test_a_storage_that_is_not_there_is_not_started(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    folder = tmp_path / "none"
    monkeypatch.setenv("_REDBROKER_COMPLETE", "complete_bash")
    monkeypatch.setenv("COMP_WORDS", f"redbroker consume --storage embedded:{folder} ")
    monkeypatch.setenv("COMP_CWORD", "4")
    assert (command().out.strip(), folder.exists()) == ("", False)
