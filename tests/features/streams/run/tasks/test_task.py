"""A task on a real server: word count with an internal topic, in one process and after a take-over."""

import asyncio
from collections import Counter

import pytest

from redbroker import RedBroker
from redbroker.features.streams.run import batch_size
from redbroker.features.streams.run.tasks.task import Task
from tests.support.apps import instance_of
from tests.support.engines import records_in
from tests.support.reading import reader, records
from tests.support.servers import Server
from tests.support.streams import send_together, until_settled

pytestmark = pytest.mark.slow


WORDS = ["a b a", "b a", "c c b a", "d", "a a"]


def word_count(storage: str) -> RedBroker:
    app = RedBroker(storage, application_id="words")
    lines = app.stream("lines", partitions=3)
    app.topic("counts", key=str, value=int, partitions=2)
    words = lines.flat_map(lambda line: line.split())
    words.group_by(lambda word: word).count(store="counts").to("counts")
    return app


async def test_words_are_counted_and_the_next_process_continues(valkey: Server) -> None:
    for run in range(1, 4):
        async with word_count(valkey.url) as app:
            for number, line in enumerate(WORDS):
                await app.send("lines", line, key=str(number))
            await until_settled(app)
            async with reader(app.connection, "counts") as consumer:
                counts = {record.key.decode(): int(record.value) for record in await records(consumer, run * 12)}
            assert counts == Counter(run * " ".join(WORDS).split())
            assert await records_in(app.connection.engine, "counts") == run * 12  # each word changes the table


async def test_commits_with_large_state_have_few_records(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(batch_size, "COMMIT_BYTES", 20_000)
    app = RedBroker(application_id="words")
    app.stream("lines", partitions=1).group_by_key().aggregate(lambda: None, lambda line, text: 1_000 * "x")
    async with app.test() as t:
        for _ in range(2):
            await send_together(t, "lines", [(str(number), "", 1) for number in range(400)])
        assert instance_of(app).streams is not None
        [running] = instance_of(app).streams.tasks.values()
        assert 35 < running.commits.number < 50
        assert repr(running).startswith(f"<Task lines:0 of words: idle, commit {running.commits.number}, 0 waiting")
        new = Task(t.engine, "words", running.subtopology, 0, t.clock)
    assert repr(new) == repr(running) == "<Task lines:0 of words: not open>"


async def test_large_records_fit_into_internal_topics(app: RedBroker) -> None:
    app.topic("in", key=str, value=str, configs={"max.message.bytes": 5_000_000})
    app.topic("out", key=str, value=str, configs={"max.message.bytes": 5_000_000})
    app.stream("in").group_by(lambda value: "k").reduce(max).to("out")
    async with app.test() as t:
        for size in (1_048_000, 3_000_000):
            await t.send("in", "x" * size)
        assert list(map(len, await t.sent("out"))) == [1_048_000, 3_000_000]


async def test_a_held_task_is_handed_on_when_its_app_stops(valkey: Server) -> None:
    """The app ends at different moments after a failure. The next one gets the partitions at once."""
    async with asyncio.timeout(20):
        for moment in range(0, 40, 4):
            app = RedBroker(valkey.url, application_id="words")
            app.stream("lines", partitions=1).map(lambda line: 1 / 0)
            async with app:
                await app.send("lines", "a")
                while not app.health()["streams"]["held_tasks"]:  # noqa: ASYNC110
                    await asyncio.sleep(0)
                for _ in range(moment):
                    await asyncio.sleep(0)
