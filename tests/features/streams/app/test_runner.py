"""What stops the streams of an app."""

import asyncio
import gc
from typing import Any

import pytest

from redbroker import RedBroker
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.features.streams.run.tasks.task import Task
from redbroker.features.streams.run.tasks.upstream import Upstream
from tests.support.apps import instance_of
from tests.support.servers import Server
from tests.support.waiting import until

pytestmark = pytest.mark.slow


async def test_is_settled_raises_the_cause_if_the_streams_stop_meanwhile(
    valkey: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    app = RedBroker(valkey.url, application_id="shop")
    app.stream("orders", partitions=1).to("shares")
    async with app:
        streams = instance_of(app).streams
        assert streams is not None
        await until(streams.is_settled)
        end_offsets = streams.consumer.end_offsets

        async def stop_first(*partitions: Any) -> Any:
            monkeypatch.setattr(Task, "wake", lambda task: 1 / 0)
            await app.send("orders", 0)
            await until(lambda: instance_of(app).failure is not None)
            return await end_offsets(*partitions)

        monkeypatch.setattr(streams.consumer, "end_offsets", stop_first)
        with pytest.raises(Exception) as caught:
            await streams.is_settled()
        assert caught.value is instance_of(app).failure


async def test_a_task_fails_when_the_time_to_close_is_over(monkeypatch: pytest.MonkeyPatch) -> None:
    """The next owner repeats the work. So Python must not report an error that was never read."""

    async def close(task: Task) -> None:
        try:
            await asyncio.Event().wait()
        except asyncio.CancelledError:
            raise KafkaError(ErrorCode.PRODUCER_FENCED) from None

    app = RedBroker(application_id="app", close_timeout_ms=1)
    app.stream("in", partitions=1).to("out")
    async with app.test():
        monkeypatch.setattr(Task, "close", close)
    gc.collect()  # then it would report the error, and the test fails


@pytest.mark.virtual_time
async def test_tasks_that_wait_long_for_another_ask_rarely_and_continue_soon(monkeypatch: pytest.MonkeyPatch) -> None:
    app = RedBroker(application_id="app")
    go = asyncio.Event()
    counts = list[int]()
    asked = list[str]()
    find = Upstream._load_snapshots

    async def finds(upstream: Upstream, subtopology: Any) -> Any:
        asked.append(subtopology.name)
        return await find(upstream, subtopology)

    async def slow(value: int) -> int:
        if value == 0:
            await go.wait()
        return value

    monkeypatch.setattr(Upstream, "_load_snapshots", finds)
    app.stream("in", partitions=2).map_async(slow).group_by(lambda _: "all").count().to_stream().peek(counts.append)
    async with app.test():
        for partition in 0, 1:
            await app.send("in", partition, partition=partition, timestamp_ms=1_000)
        found = []
        for pause_s in 2, 9, 10:
            asked.clear()
            await asyncio.sleep(pause_s)
            found.append(len(asked) / pause_s)
        before = counts[:]
        go.set()
        await asyncio.sleep(1.3)
        assert (before, counts) == ([], [1, 2])
    assert found[1] <= 10 and found[2] <= 1.1
