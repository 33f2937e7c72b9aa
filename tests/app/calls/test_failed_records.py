"""What an error tracker gets: each record and job that is lost, and no attempt that is repeated. Sentry judges."""

import logging
from collections.abc import Iterator
from typing import Any

import pytest
import sentry_sdk
from sentry_sdk.envelope import Envelope
from sentry_sdk.integrations.dedupe import DedupeIntegration
from sentry_sdk.integrations.logging import LoggingIntegration
from sentry_sdk.transport import Transport

from redbroker import Connection, RedBroker, Retry
from tests.support.reading import orders, reader, values

pytestmark = pytest.mark.slow


TWICE = Retry(attempts=2, backoff_s=10)


@pytest.fixture
def raised() -> Iterator[list[str]]:
    """The class of the exception in each error that Sentry would send."""
    found = list[str]()

    class InMemory(Transport):
        def capture_envelope(self, envelope: Envelope) -> None:
            event: Any = envelope.get_event()
            if event is not None and event["level"] == "error":
                found.append(event["exception"]["values"][-1]["type"] if "exception" in event else "none")

    client = sentry_sdk.Client(
        dsn="http://key@127.0.0.1/1",
        transport=InMemory,
        default_integrations=False,
        release="1",
        server_name="test",
        integrations=[LoggingIntegration(event_level=logging.ERROR), DedupeIntegration()],
    )
    sentry_sdk.get_global_scope().set_client(client)
    yield found
    sentry_sdk.get_global_scope().set_client(None)
    client.close()


def fail(_: Any) -> None:
    raise KeyError("cents")


@pytest.mark.parametrize("options", [{}, {"batch": 3, "batch_wait": "1s"}, {"exactly_once": True}], ids=str)
async def test_each_dead_letter_of_a_handler_is_an_event(raised: list[str], options: dict[str, Any]) -> None:
    app = RedBroker("embedded:")
    app.topic("numbers", value=int, partitions=1).subscribe(group="g", retry=TWICE, dlq="dead", **options)(fail)
    async with app.test() as t:
        for number in range(3):
            await t.send("numbers", number)
        assert (len(t.failures), raised) == (3, [])
        await t.advance(20)
    assert raised == ["KeyError"] * 3


@pytest.mark.parametrize("dlq", [True, None])
async def test_each_job_that_fails_for_good_is_an_event(raised: list[str], dlq: bool | None) -> None:
    app = RedBroker("embedded:")
    function = app.queue("jobs", retry=TWICE, dlq=dlq).function(fail)
    async with app.test() as t:
        for number in range(3):
            await function.send(number)
        await t.settle()
        assert (len(t.failures), raised) == (3, [])
        await t.advance(20)
    assert raised == ["KeyError"] * 3


@pytest.mark.parametrize("options", [{"dlq": "dead"}, {"undecodable": "skip"}], ids=str)
async def test_each_record_that_cannot_be_decoded_is_an_event(raised: list[str], options: dict[str, Any]) -> None:
    app = RedBroker("embedded:")
    app.topic("numbers", value=int, partitions=1).subscribe(group="g", **options)(fail)
    async with app.test() as t:
        for _ in range(2):
            await app.send_bytes("numbers", b"{")
        await t.settle()
        assert t.failures
    assert raised == ["DeserializationError"] * 2


async def test_each_record_that_a_consumer_skips_is_an_event(raised: list[str], connection: Connection) -> None:
    await orders(connection, b"x", b"y", b"3")
    async with reader(connection, "orders", value_deserializer=int, undecodable="skip") as consumer:
        assert await values(consumer, 1) == [3]
    assert raised == ["KafkaError"] * 2


@pytest.mark.parametrize("options", [{"dlq": "dead"}, {"on_failure": "skip"}], ids=str)
async def test_each_record_that_a_stream_loses_is_an_event(raised: list[str], options: dict[str, Any]) -> None:
    app = RedBroker("embedded:", application_id="shop")
    app.stream("numbers", value=int, partitions=1, **options).map(fail).to("results")
    async with app.test() as t:
        for number in range(3):
            await t.send("numbers", number)
        assert t.failures
    assert raised == ["KeyError"] * 3
