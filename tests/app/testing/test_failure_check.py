"""A failure that a test has not looked at fails it. Each way to look has its twin, which does not look."""

import traceback
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from redbroker import JobError, RedBroker, RequestFailed, Retry, TryAgain
from redbroker.app.testing import failure_check
from redbroker.features.jobs.app import sent_job

pytestmark = pytest.mark.slow

Send = Callable[[str], Awaitable[object]]
TWICE = Retry(attempts=2, backoff_s=1)


def look_up(customer: Any) -> None:
    if customer == "other place":
        raise KeyError(customer)
    raise KeyError(customer)


def subscribe(**options: Any) -> Callable[[RedBroker], Send]:
    def declare(app: RedBroker) -> Send:
        topic = app.topic("work", key=str, value=str, partitions=1)
        topic.subscribe(group="shop", **options)(look_up)
        return lambda customer: topic.send(customer, key=customer)

    return declare


def work(**options: Any) -> Callable[[RedBroker], Send]:
    return lambda app: app.queue("work", **options).function(look_up).send


def stream(**options: Any) -> Callable[[RedBroker], Send]:
    def declare(app: RedBroker) -> Send:
        topic = app.topic("work", key=str, value=str, partitions=1)
        app.stream("work", **options).map(look_up).to("out")
        return lambda customer: topic.send(customer, key=customer)

    return declare


WITH_DEAD_LETTERS = {
    "handler": subscribe(retry=TWICE, dlq="dead"),
    "retry topics": subscribe(retry=Retry(attempts=2, backoff_s=1, keep_order=False), dlq="dead"),
    "exactly_once": subscribe(dlq="dead", exactly_once=True),
    "batch": subscribe(batch=2, dlq="dead"),
    "job": work(retry=TWICE, dlq="dead"),
    "stream": stream(dlq="dead"),
}
KINDS = WITH_DEAD_LETTERS | {
    "no options": subscribe(),
    "outage": subscribe(retry=Retry(outage_on=(KeyError,))),
    "outage of a job": work(retry=Retry(outage_on=(KeyError,))),
    "stream without options": stream(),
    "skipping stream": stream(on_failure="skip"),
}


@pytest.mark.parametrize("kind", KINDS)
async def test_an_unseen_failure_is_raised_with_its_traceback(kind: str) -> None:
    app = RedBroker(application_id="shop")
    send = KINDS[kind](app)
    with pytest.raises(KeyError, match=r"work:\d+:0 has failed.* the test has not looked at") as raised:
        async with app.test() as t:
            assert t.failures == []  # too early
            await send("ann")
            await t.advance(5)
    assert traceback.extract_tb(raised.tb)[-1].name == "look_up"

    async with app.test() as t:
        await send("ann")
        await t.advance(0.5)
        assert t.failures
        await t.advance(5)  # further attempts fail in the same way


@pytest.mark.parametrize("kind", WITH_DEAD_LETTERS)
async def test_a_dead_letter_shows_all_attempts_of_its_record_and_no_other(kind: str) -> None:
    app = RedBroker(application_id="shop")
    send = WITH_DEAD_LETTERS[kind](app)
    with pytest.raises(KeyError) as raised:
        async with app.test() as t:
            await send("ann")
            await t.advance(5)
            assert len(await t.sent("dead")) == 1
            await send("bob")
            await t.advance(5)
            await t.records("work")
    assert "bob" in str(raised.value)
    assert "more" not in raised.value.__notes__[-1]


async def test_the_dead_letter_of_one_group_does_not_show_the_failure_of_another() -> None:
    app = RedBroker()
    topic = app.topic("work", value=str)
    topic.subscribe(group="billing", dlq="dead")(look_up)
    topic.subscribe(group="mails")(look_up)
    with pytest.raises(KeyError, match="in 'mails'"):
        async with app.test() as t:
            await t.send(topic, "ann")
            assert await t.sent("dead")


async def test_a_record_that_fails_at_another_place_has_a_new_failure() -> None:
    app = RedBroker()
    customers = ["ann", "bob", "other place"]
    app.topic("work", value=str).subscribe(group="shop")(lambda _: look_up(customers.pop(0)))
    with pytest.raises(KeyError, match="other place"):
        async with app.test() as t:
            await t.send("work", "a")
            assert t.failures
            await t.advance(1 + 2)


def test_a_synchronous_test_fails_unless_it_looks() -> None:
    app = RedBroker()
    subscribe()(app)
    with pytest.raises(KeyError, match="has not looked at"), app.test() as t:
        t.send("work", "ann")
    with app.test() as t:
        t.send("work", "ann")
        t.failures.clear()


async def test_the_error_of_the_test_wins_and_its_likely_causes_are_printed(capsys: pytest.CaptureFixture[str]) -> None:
    app = RedBroker()
    send = subscribe()(app)
    with pytest.raises(IndexError, match=r"empty list$"):
        async with app.test() as t:
            await t.send("work", "seen", key="seen")
            assert t.failures
            for customer in ("ann", "bob", "cid", "dan"):
                await send(customer)
            await t.advance(5)
            (await t.sent("invoices")).pop()
    output = capsys.readouterr().err
    assert [line for line in output.splitlines() if line.startswith("KeyError")] == [
        f"KeyError: {customer!r}" for customer in ("ann", "bob", "cid")
    ]
    assert "in look_up" in output


async def test_an_error_that_has_reached_its_caller_is_seen() -> None:
    app = RedBroker()
    queue = app.queue("work", retry=TWICE)
    function = queue.function(look_up)
    answering = queue.function(name="answering", answers=(KeyError,))(lambda customer: look_up(customer))
    with pytest.raises(KeyError, match="unread") as raised:
        async with app.test() as t:
            with pytest.raises(KeyError):
                await answering.request("ann")
            with pytest.raises(RequestFailed):
                await function.request("bob")
            awaited, polled, _ = [
                await function.options(result=True).send(customer) for customer in ("cid", "dan", "unread")
            ]
            await t.settle()
            status = await polled.status()
            assert status is not None and status.state == "retrying"
            await t.advance(5)
            with pytest.raises(JobError):
                await awaited.result()
    assert "more" not in raised.value.__notes__[-1]


async def test_try_again_is_no_failure_until_the_last_attempt() -> None:
    app = RedBroker()

    @app.queue("work", retry=TWICE).function
    async def poll() -> None:
        raise TryAgain(delay=10)

    async with app.test() as t:
        await poll.send()
        await t.settle()
    with pytest.raises(TryAgain):
        async with app.test() as t:
            await poll.send()
            await t.advance(10)


@pytest.mark.parametrize("options", [{}, {"retry": Retry(backoff_s=0)}], ids=["advance", "without a backoff"])
async def test_endless_retries_end_a_wait(options: dict[str, Any], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(failure_check, "REPEATS_MAX", 20)
    app = RedBroker()
    send = subscribe(**options)(app)
    async with app.test() as t:
        with pytest.raises(KeyError, match=r"read `t\.failures` before you move the clock"):
            await send("ann")
            await t.advance("365d")


async def test_retries_that_the_test_has_seen_go_on(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(failure_check, "REPEATS_MAX", 5)
    app = RedBroker()
    subscribe()(app)
    async with app.test() as t:
        await t.send("work", "ann")
        assert t.failures
        await t.advance("1h")
        assert len(t.failures) == 20


async def test_a_wait_for_a_retry_says_that_the_clock_must_move(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sent_job, "STILL_CLOCK_S", 0.05)
    app = RedBroker()
    function = app.queue("work", retry=TWICE).function(look_up)
    async with app.test() as t:
        sent = await function.options(result=True).send("ann")
        with pytest.raises(TimeoutError, match=r"has failed with KeyError: 'ann'.* Fix: call t\.advance"):
            await sent.result()
        await t.advance(1)
        with pytest.raises(JobError):
            await sent.result()
