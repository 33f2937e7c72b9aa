"""Windows that a late record begins again after they were deleted."""

import pytest

from redbroker import RedBroker
from redbroker.engine import Engine
from redbroker.features.streams.run.tasks.committer import Committer
from redbroker.features.streams.run.tasks.task import Task
from redbroker.features.streams.state.stores.window_store import WindowStore
from tests.features.streams.kafka.driver import Driver


async def value_of(store: WindowStore, key: bytes) -> bytes | None:
    return (await store.load(1000, [key])).get(key)


@pytest.mark.parametrize("same_batch", [True, False])
async def test_a_deleted_window_can_begin_again(app: RedBroker, engine: Engine, same_batch: bool) -> None:
    driver = Driver(engine, app, app.stream("a").group_by_key().count())

    async def start() -> tuple[Task, WindowStore]:
        await driver.start()
        task = driver._tasks["a"]
        return task, task.context.state.get_windows("w")

    task, store = await start()
    await driver.send("a", [("key", 1, 500)])
    (await store.load(1000, [b"old"])).put(b"old", b"1")
    store.set_due_time(1000, 2000)
    task._processor._accept()
    await driver.commit()

    task, store = await start()
    assert await value_of(store, b"old") == b"1"
    store.drop(1000)
    if not same_batch:
        task._processor._accept()
    assert await value_of(store, b"old") is None
    store.get_window(1000).put(b"new", b"2")
    task._processor._accept()
    await Committer.begin_commit(task._committer)
    assert await value_of(store, b"old") is None
    assert await value_of(store, b"new") == b"2"
    await driver.commit()

    _, store = await start()
    assert [await value_of(store, key) for key in (b"old", b"new")] == [None, b"2"]


async def test_a_batch_that_fails_deletes_no_window(app: RedBroker, engine: Engine) -> None:
    driver = Driver(engine, app, app.stream("a").group_by_key().count())
    await driver.start()
    task = driver._tasks["a"]
    store = task.context.state.get_windows("w")
    (await store.load(1000, [b"old"])).put(b"old", b"1")
    task._processor._accept()
    store.drop(1000)
    (await store.load(1000, [b"old"])).put(b"old", b"2")
    store.drop(1000)
    task.context.state.roll_back()
    assert await value_of(store, b"old") == b"1"
