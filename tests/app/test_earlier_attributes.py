"""Programs can read the attributes that the app had in version 0.7.0."""

import asyncio
import warnings
from typing import Any
from unittest import mock

import pytest

from redbroker import Context, RedBroker, Retry
from redbroker.app.earlier_attributes import ATTRIBUTES
from tests.support.waiting import until

pytestmark = pytest.mark.slow


DEPRECATED = {"add", "engine", "failure", "only_sending", "runners", "running", "store", "streams", "working"}


def build_shop() -> Any:
    """Return an app with a handler, two queues and a stream."""
    app = RedBroker(application_id="shop", session_timeout_ms=7_000)
    orders = app.topic("orders", value=str)

    @orders.subscribe(group="billing", parallel_by_key=4, retry=Retry(attempts=2), dlq="dead", timeout_s="1m")
    async def bill(order: str, ctx: Context) -> None: ...

    for name in ("mails", "reports"):

        @app.queue(name, value=str).worker()
        async def work(value: str) -> None: ...

    app.stream("clicks", partitions=1).to("copies")
    return app


def test_an_app_that_has_not_started_shows_what_it_declares() -> None:
    app = build_shop()
    assert app.config.session_timeout_ms == 7_000
    [subscription] = app.subscriptions
    assert (subscription.topic.name, subscription.group, subscription.dlq) == ("orders", "billing", "dead")
    assert (subscription.parallel_by_key, subscription.retry.attempts, subscription.timeout_s) == (4, 2, 60)
    assert (subscription.exactly_once, subscription.to, subscription.concurrency) == (False, None, None)
    assert not hasattr(subscription, "retries")
    assert (app.is_running, app.under_test) == (False, False)
    assert (app.failure, app.loop, app.thread, app.streams, app.only_queues) == (None,) * 5
    assert app.runners == app.running == app.working == []
    with pytest.raises(RuntimeError, match="The app is not running"):
        _ = app.engine


async def test_an_app_that_runs_shows_its_state() -> None:
    app = build_shop()
    async with app.test(queues=["mails"]) as t:
        await app.store("orders", b"first", None, ())
        await t.settle()
        assert app.is_running
        assert app.under_test
        assert app.clock is t.clock
        assert app.loop is asyncio.get_running_loop()
        assert app.engine is t.engine
        assert await app.existing_topic("orders") == app.engine.topics.get("orders")
        assert app.only_queues == ["mails"]
        assert [runner.counts.handled for runner in app.running] == [1]
        assert [runner.queue.name for runner in app.working] == ["mails"]
        assert app.runners == [*app.running, *app.working, app.streams]
    assert (app.is_running, app.under_test) == (False, False)
    assert (app.loop, app.only_queues) == (None, None)
    assert app.clock is not t.clock


async def test_failure_is_the_exception_that_has_stopped_a_handler(valkey_url: str) -> None:
    app: Any = RedBroker(valkey_url)
    orders = app.topic("orders", value=str)
    error = ValueError("no such customer")

    @orders.subscribe(group="billing")
    async def bill(order: str) -> None:
        raise error

    async with app:
        await orders.send("first")
        await until(lambda: app.failure is not None)
        assert app.failure is error


def test_closing_the_thread_stops_an_app_that_a_blocking_call_has_started(valkey_url: str) -> None:
    app: Any = RedBroker(valkey_url)
    app.topic("orders", value=str).blocking.send("first")
    assert app.is_running
    app.thread.close()
    assert not app.is_running


async def test_only_attributes_with_a_successor_warn_at_the_line_that_reads_them() -> None:
    app = build_shop()
    async with app.test():
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            for name in ATTRIBUTES:
                getattr(app, name)
    messages = [str(warning.message) for warning in caught]
    assert {message.split()[0] for message in messages} == {f"app.{name}" for name in DEPRECATED}
    assert 'app.failure is deprecated, but it continues to work. Fix: use app.health()["failure"].' in messages
    assert {(warning.category, warning.filename) for warning in caught} == {(DeprecationWarning, __file__)}


async def test_a_program_can_use_the_names_for_its_own_attributes() -> None:
    app = build_shop()
    for name in ATTRIBUTES:
        setattr(app, name, "mine")
    async with app.test() as t:
        await t.send("orders", "first")
        assert app.health()["healthy"]
    assert {getattr(app, name) for name in ATTRIBUTES} == {"mine"}


def test_tools_that_inspect_an_app_do_not_see_them() -> None:
    app = build_shop()
    assert not ATTRIBUTES.keys() & dir(app)
    assert not hasattr(mock.create_autospec(app), "engine")
    assert not hasattr(app, "engine")
    with pytest.raises(AttributeError, match="'RedBroker' object has no attribute 'engines'"):
        _ = app.engines
