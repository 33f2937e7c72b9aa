"""Topics of streams are deleted, or Redis loses everything, while the app runs."""

from typing import Any

import pytest

from redbroker import RedBroker
from tests.support.apps import instance_of
from tests.support.servers import Server
from tests.support.stream_process import counts
from tests.support.waiting import until

WORDS = [f"word{number}" for number in range(20)]


def word_count(url: str) -> RedBroker:
    """More partitions than a topic has by default."""
    app = RedBroker(url, application_id="words", session_timeout_ms=1_000)
    words = app.stream("words", partitions=7, on_failure="skip")
    app.topic("counts", key=str, value=int, partitions=2)
    words.group_by(lambda word: word).count(store="counts").to("counts")
    return app


async def send(app: RedBroker, times: int) -> None:
    for _ in range(times):
        for word in WORDS:
            await app.send("words", word, key=word)
    streams: Any = instance_of(app).streams
    await until(streams.is_settled)


async def test_an_internal_topic_gets_the_partitions_that_it_had(valkey: Server) -> None:
    async with word_count(valkey.url) as app:
        topics = app.connection.engine.topics
        await send(app, 1)
        await topics.delete("words-repartition-1")
        await send(app, 2)
        assert topics.get("words-repartition-1").partitions == 7  # type: ignore[union-attr]
        assert await counts(app) == {word: [1, 2, 3] for word in WORDS}


@pytest.mark.slow
async def test_the_app_begins_anew_if_redis_loses_everything(valkey: Server) -> None:
    async with word_count(valkey.url) as app:
        await send(app, 1)
        streams: Any = instance_of(app).streams
        valkey.command("FLUSHALL")
        await until(lambda: not streams.tasks)
        await until(streams.is_settled)
        await send(app, 2)
        assert await counts(app) == {word: [1, 2] for word in WORDS}
        assert await app.query("counts").get("word7") == 2
