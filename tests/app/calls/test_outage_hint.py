"""A dead letter after a failure to connect points to `outage_on`, and that advice works."""

import asyncio
import re
import socket
from typing import Any

import httpx
import pytest

from redbroker import RedBroker, Retry
from redbroker.app.calls.outage_hint import format_outage_hint
from tests.support.servers import Server
from tests.support.waiting import until


@pytest.fixture(scope="module")
def refusal() -> httpx.HTTPError:
    """What httpx raises for a receiver that is down."""
    with socket.socket() as unused, pytest.raises(httpx.HTTPError) as raised:
        unused.bind(("127.0.0.1", 0))
        httpx.get(f"http://127.0.0.1:{unused.getsockname()[1]}", trust_env=False)
    return raised.value


@pytest.mark.slow
@pytest.mark.virtual_time
@pytest.mark.parametrize("kind", ["handler", "job"])
async def test_the_hint_is_logged_once_and_prevents_dead_letters(
    valkey: Server, caplog: pytest.LogCaptureFixture, refusal: httpx.HTTPError, kind: str
) -> None:
    done: list[int] = []
    is_up = False

    async def deliver(number: int) -> None:
        if not is_up:
            raise refusal.with_traceback(None)
        done.append(number)

    def build(retry: Retry) -> tuple[RedBroker, Any]:
        app = RedBroker(valkey.url)
        if kind == "job":
            return app, app.queue("hooks", retry=retry).function(deliver)
        topic = app.topic("hooks", value=int)
        topic.subscribe(group="sender", retry=retry, dlq="dead")(deliver)
        return app, topic

    def list_dead() -> list[str]:
        return [message for message in caplog.messages if "is now a dead letter" in message]

    app, hooks = build(Retry(attempts=2))
    async with app:
        for number in range(3):
            await hooks.send(number)
        await until(lambda: len(list_dead()) == 3)
    [advice] = re.findall(r"retry=(Retry\(.*\))", "\n".join(list_dead()))
    assert advice == "Retry(outage_on=(httpx.ConnectError,))"

    app, hooks = build(Retry(outage_on=(httpx.ConnectError,)))
    async with app:
        await hooks.send(3)
        await asyncio.sleep(60)
        is_up = True
        await until(lambda: done == [3])
    assert len(list_dead()) == 3


def test_the_hint_names_the_cause_and_only_one_that_is_not_listed(refusal: httpx.HTTPError) -> None:
    wrapped = RuntimeError()
    assert not format_outage_hint(wrapped, None)
    wrapped.__cause__ = ConnectionRefusedError()
    assert "outage_on=(ConnectionRefusedError,)" in format_outage_hint(wrapped, None)
    assert format_outage_hint(refusal, Retry(outage_on=(ConnectionError,))), "httpx hides that cause"
    assert not format_outage_hint(refusal, Retry(outage_on=(httpx.TransportError,))), "as the guide advises"
