"""A call that still runs in its thread after `timeout_s` is named in the log and in `health()`."""

import asyncio
import threading
from collections.abc import Iterator
from typing import Any

import pytest

from redbroker import RedBroker, Retry
from tests.support.waiting import until

pytestmark = pytest.mark.slow


ONCE = Retry(attempts=1)


def do_nothing(_: Any) -> Iterator[None]:
    yield


@pytest.mark.parametrize("has_hook", [False, True])
@pytest.mark.parametrize("kind", ["queues", "subscriptions"])
async def test_it_is_named_until_its_thread_ends(kind: str, has_hook: bool, caplog: pytest.LogCaptureFixture) -> None:
    app = RedBroker()
    has_begun = threading.Event()
    may_end = threading.Event()

    def convert(book: int) -> None:
        has_begun.set()
        may_end.wait(60)

    books: Any
    if kind == "queues":
        books = app.queue("books", retry=ONCE).function(timeout_s=5)(convert)
    else:
        books = app.topic("books", value=int)
        books.subscribe(group="converters", timeout_s=5, retry=ONCE, dlq="books.dlq")(convert)
    if has_hook:
        app.around_job(do_nothing)
        app.around_handler(do_nothing)
    async with app.test() as t:
        await books.send(1)
        await until(has_begun.is_set)
        assert app.health()[kind][0]["timed_out_calls"] == []
        t.clock.advance(5)
        await t.settle()
        [entry] = app.health()[kind][0]["timed_out_calls"]
        may_end.set()
        await until(lambda: not app.health()[kind][0]["timed_out_calls"])
        assert t.failures
    assert (entry["function"], entry["still_running"]) == (convert.__qualname__, 1)
    assert "own_process=True" in entry["fix"]
    [warning] = [message for message in caplog.messages if "convert still runs" in message]
    assert entry["fix"] in warning


@pytest.mark.parametrize("own_process", [False, True])
async def test_a_call_that_a_service_would_stop_is_not_named(
    own_process: bool, caplog: pytest.LogCaptureFixture
) -> None:
    app = RedBroker()
    may_end = threading.Event()
    app.around_job(do_nothing)

    @app.queue("books", retry=ONCE).function(timeout_s=5, own_process=own_process)
    def convert() -> Any:
        return may_end.wait(60) if own_process else asyncio.sleep(60)  # as the decorator of an async function

    async with app.test() as t:
        await convert.send()
        await t.advance(5)
        may_end.set()
        assert t.failures
    assert len(t.failures) == 1
    assert "still runs" not in caplog.text
