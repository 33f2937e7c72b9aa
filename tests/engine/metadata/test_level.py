"""The level of the stored data: who can open them."""

import contextlib
from pathlib import Path
from typing import Any

import anyio
import pytest

from redbroker import KafkaError, Producer, RedBroker, __version__
from redbroker.app.wiring.engine import open_engine, open_storage
from redbroker.base.errors import ErrorCode
from redbroker.engine.keys import MetaKeys
from redbroker.engine.metadata.level import LEVEL, VERSIONS
from redbroker.engine.scripts import script
from redbroker.settings.config import Settings
from tests.support.command import command
from tests.support.errors import raises_code
from tests.support.waiting import until
from tests.support.worker_process import WorkerProcess

pytestmark = pytest.mark.slow


KEYS = MetaKeys("rb")
LATER = LEVEL + 1, "9.8"
SENTENCE = "The stored data need RedBroker 9.8 or later"


def test_the_version_of_a_level_can_be_compared_with_that_of_a_process() -> None:
    """So a change that needs a new level also needs a new version."""
    numbers = [tuple(map(int, version.split("."))) for version in (*VERSIONS, __version__)]
    assert numbers == sorted(numbers)
    assert len({*VERSIONS}) == len(VERSIONS)


def test_a_process_that_is_too_old_for_the_data_does_not_start(valkey: Any) -> None:
    async def raise_level() -> None:
        async with open_engine(Settings(storage_url=valkey.url)) as engine:
            await engine.workers.raise_level(engine.durability, *LATER)

    async def start_app() -> None:
        async with RedBroker(valkey.url):
            pytest.fail("it has started")

    anyio.run(raise_level)
    listed = command("topic", "list", "--storage", valkey.url)
    assert listed.code == 1
    assert SENTENCE in listed.err
    worker = WorkerProcess(valkey.url)
    try:
        with pytest.raises(RuntimeError, match=SENTENCE):
            worker.wait_ready()
        assert worker.process.wait(10) == 1
    finally:
        worker.stop()
    with raises_code(ErrorCode.UNSUPPORTED_VERSION, match=SENTENCE):
        anyio.run(start_app)


@pytest.mark.parametrize("words", ["claim --yes", "recover --cluster other --yes"])
def test_commands_that_open_no_engine_check_the_level_too(
    valkey: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, words: str
) -> None:
    monkeypatch.setenv("REDBROKER_TIER_URL", tmp_path.as_uri())
    valkey.command("SET", KEYS.needs, "2000 9.8")
    result = command("tier", *words.split(), "--storage", valkey.url)
    assert (result.code, SENTENCE in result.err) == (1, True)
    assert valkey.command("KEYS", "*") == [KEYS.needs]


async def test_a_running_process_that_becomes_too_old_logs_it_once_and_changes_nothing(
    valkey: Any, caplog: Any
) -> None:
    """It cannot know what a later version has set meanwhile, such as a longer retention."""
    settings = Settings(storage_url=valkey.url)
    async with open_engine(settings) as engine, Producer(valkey.url) as producer:
        await engine.topics.create("orders", 1, {"retention.ms": 1})
        await producer.send("orders", b"expired", timestamp_ms=1)
        await engine.workers.raise_level(engine.durability, *LATER)
        await until(lambda: caplog.text.count(SENTENCE) == 2)
        engine.topics.changed()
        with contextlib.suppress(KafkaError):
            await engine.janitor.trim()
        with pytest.raises(KafkaError, match=SENTENCE):
            await engine.topics.delete("orders")
        with pytest.raises(KafkaError, match=SENTENCE):
            await producer.send("orders", b"refused")
        assert valkey.command("HMGET", "rb:{orders:0}:state", "start", "next") == [b"0", b"1"]
        assert caplog.text.count("The topics could not be reloaded") == 2


async def test_the_level_grows_only_when_all_workers_can_open_the_data(valkey: Any) -> None:
    async with open_engine(Settings(storage_url=valkey.url)) as engine:
        workers = engine.workers
        storage = engine.storage
        await workers.register("localhost", 9092)
        with pytest.raises(KafkaError, match=r"needs RedBroker 9\.8 or later in all workers\. fix: update .*9092"):
            await workers.raise_level(engine.durability, *LATER)
        assert await storage.call(KEYS.needs, "GET", KEYS.needs) is None
        await workers.raise_level(engine.durability)
        assert await storage.call(KEYS.needs, "GET", KEYS.needs) == f"{LEVEL} {VERSIONS[-1]}".encode()
        await engine.topics.reload(check=True)
        await workers.deregister()
        await workers.raise_level(engine.durability, *LATER)
    assert valkey.command("GET", KEYS.needs) == b"%d 9.8" % (LEVEL + 1)


@pytest.mark.parametrize("needs", [b"7", b"", b"v7 9.8"])
async def test_a_level_in_an_unknown_form_is_a_later_one_and_is_not_lowered(valkey: Any, needs: bytes) -> None:
    async with open_engine(Settings(storage_url=valkey.url)) as engine:
        await engine.storage.call(KEYS.needs, "SET", KEYS.needs, needs)
        with pytest.raises(KafkaError, match="The stored data need a later version of RedBroker"):
            await engine.topics.reload()
    async with open_storage(Settings(storage_url=valkey.url)) as storage:
        await storage.run(script("raise_level"), (KEYS.needs, KEYS.versions, KEYS.changes), (LEVEL, VERSIONS[-1]))
    assert valkey.command("GET", KEYS.needs) == needs


async def test_a_failover_cannot_lose_the_level_unnoticed(valkey: Any) -> None:
    """Otherwise, older processes could start and misread the data."""
    async with open_engine(Settings(storage_url=valkey.url, replicas=1)) as engine:
        engine.durability._timeout_ms = 200  # only for the replica
        for _ in range(2):
            with pytest.raises(KafkaError, match="REQUEST_TIMED_OUT"):
                await engine.workers.raise_level(engine.durability)
