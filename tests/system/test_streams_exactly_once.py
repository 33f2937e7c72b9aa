"""Each record is counted exactly once, whatever fails: connections, Redis, and processes of the app."""

import asyncio
import random
import signal
from collections import Counter
from typing import Any

import pytest

from redbroker import RedBroker
from redbroker.app.wiring.engine import open_engine
from redbroker.base.errors import KafkaError
from redbroker.base.types import ConsumerRecord
from redbroker.client.clock import Clock
from redbroker.engine.log.log import Bounds
from redbroker.features.streams.app.topics import prepare
from redbroker.features.streams.declare.topology import find_plan
from redbroker.features.streams.run.tasks.task import Task
from redbroker.settings.config import Settings
from tests.support.apps import instance_of
from tests.support.servers import Server
from tests.support.stream_process import a_process, counts, word_count
from tests.support.unreliable import Unreliable
from tests.support.waiting import until

pytestmark = pytest.mark.slow


WORDS = list("abcdefghijklmnopqrst")


class Load:
    """Sends lines to an app, and knows what the counts must be."""

    def __init__(self, app: RedBroker) -> None:
        self.app = app
        self.dice = random.Random(1)
        self.sent = Counter[str]()

    async def send(self, lines: int) -> None:
        """Send some lines at once."""
        texts = [" ".join(self.dice.choices(WORDS, k=self.dice.randrange(1, 6))) for _ in range(lines)]
        await asyncio.gather(*(self.app.send("lines", text, key=str(self.dice.random())) for text in texts))
        for text in texts:
            self.sent.update(text.split())

    async def check(self) -> None:
        """Wait until all words are counted. Each count must follow the one before."""
        found: dict[str, list[int]] = {}

        async def complete() -> bool:
            found.update(await counts(self.app))
            return sum(map(len, found.values())) >= self.sent.total()

        await until(complete, 20)
        assert found == {word: list(range(1, number + 1)) for word, number in self.sent.items()}


async def test_unreliable_connections(valkey: Server) -> None:
    async with word_count(valkey.url) as app:
        load = Load(app)
        await load.send(10)
        unreliable = Unreliable(app.connection.engine, load.dice, 0.1)
        for _ in range(30):
            await load.send(20)
            await asyncio.sleep(0.01)
        valkey.command("SCRIPT", "FLUSH")
        await load.send(20)
        await unreliable.close()
        await load.check()
        assert instance_of(app).failure is None


async def test_redis_loses_the_last_commits(valkey: Server, caplog: pytest.LogCaptureFixture) -> None:
    """As after a failover to a copy without them. The outputs are made again, but their partitions have them."""
    async with word_count(valkey.url) as app:
        load = Load(app)
        await load.send(100)
        await load.check()
        keys = [key for key in valkey.command("KEYS", "rb:{s:*") if b":task" in key or b":store" in key]
        before = {key: valkey.command("DUMP", key) for key in keys}
        await load.send(100)
        await load.check()
        valkey.commands(*(("RESTORE", key, 0, data, "REPLACE") for key, data in before.items()))
        await load.send(100)
        await load.check()
        assert instance_of(app).failure is None
    assert "begins again after its last commit" in caplog.text


@pytest.mark.parametrize("value", [b"1", b"x"])
async def test_an_earlier_owner_can_store_nothing(valkey: Server, value: bytes) -> None:
    """If it cannot process a record, its state may be the reason. So the record does not stop the app."""
    app = RedBroker(valkey.url, application_id="test")
    app.stream("in", partitions=1).map(lambda number: number + 1).to("out")
    async with open_engine(Settings(storage_url=valkey.url)) as engine:
        await prepare(engine, "test", app.topology)
        [subtopology] = find_plan(app.topology).subtopologies
        earlier, later = (Task(engine, "test", subtopology, 0, Clock()) for _ in range(2))
        await earlier.open("earlier", lambda topic: True)
        await later.open("later", lambda topic: True)
        earlier.add("in", [ConsumerRecord("in", 0, 0, 1, None, value)])
        with pytest.raises(KafkaError, match="PRODUCER_FENCED"):
            await earlier.run(lambda topic: None)
        await earlier.abandon()
        later.add("in", [ConsumerRecord("in", 0, 0, 1, None, b"1")])
        running = asyncio.create_task(later.run(lambda topic: None))
        await until(lambda: later.commits.positions == {"in": (1, -1)})
        running.cancel()
        await asyncio.wait({running})
        await later.close()  # delivers the outputs
        out = engine.topics.get("out")
        assert out is not None
        [bounds] = await engine.log.bounds([(out, 0)])
        assert isinstance(bounds, Bounds)
        assert bounds.log_end_offset == 1


async def test_redis_restarts_from_its_file() -> None:
    with Server("--appendonly", "yes", "--appendfsync", "always") as server:
        async with word_count(server.url) as app:
            load = Load(app)
            await load.send(100)
            sending = asyncio.create_task(load.send(300))
            await asyncio.sleep(0.02)
            await asyncio.to_thread(server.restart)
            await sending
            await load.check()
            assert instance_of(app).failure is None


async def test_processes_are_killed_and_paused(valkey: Server) -> None:
    """A paused process continues when others own its tasks. Its writes are rejected, and it joins again."""
    async with word_count(valkey.url) as app:
        load = Load(app)
        runner: Any = instance_of(app).streams
        await load.send(20)
        with a_process(valkey.url) as first:
            await until(lambda: len(runner.tasks) < 6, 20)  # some have moved
            for _ in range(3):
                await load.send(50)
                await asyncio.sleep(0.02)
            first.send_signal(signal.SIGSTOP)
            await load.send(50)
            await until(lambda: len(runner.tasks) == 6, 20)
            await load.check()
            first.send_signal(signal.SIGCONT)
            await until(lambda: len(runner.tasks) < 6, 20)
            await load.send(50)
            first.kill()
            await load.send(50)
            await load.check()
        assert instance_of(app).failure is None
