"""A broker without delayed events refuses them at once, and gets nothing early."""

from collections.abc import Iterator
from uuid import uuid4

import pytest

from redbroker import Consumer, Producer
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.client.errors import DeliveryError
from redbroker.client.remote import channel
from tests.support.reading import values
from tests.support.servers import Server
from tests.support.worker_process import WorkerProcess

pytestmark = pytest.mark.slow


@pytest.fixture(params=["like kafka", pytest.param("kafka", marks=pytest.mark.matrix)])
def url(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    """The URL of a broker that has only Kafka's APIs."""
    if request.param == "kafka":
        yield f"kafka://{request.getfixturevalue('open_kafka')}"
        return
    monkeypatch.setattr(channel, "CLIENT_ID", "another")  # so a worker lists only Kafka's APIs
    with Server() as storage, WorkerProcess(storage.url) as worker:
        yield f"kafka://127.0.0.1:{worker.wait_ready()}"


async def test_a_broker_without_the_api_gets_no_event(url: str) -> None:
    advice = "Apache Kafka has none"
    topic = uuid4().hex
    async with Producer(url, acks=0, partitioner=lambda topic, key, count: 0) as producer:
        with pytest.raises(DeliveryError, match=advice) as failure:
            await producer.send(topic, b"event", delay="1ms")
        with pytest.raises(KafkaError, match=advice):
            async with producer.transaction() as transaction:
                transaction.send(topic, b"event", delay="1ms")
        with pytest.raises(KafkaError, match=advice):
            async with producer.transaction() as transaction:
                await transaction.send(topic, b"aborted")
                transaction.send(topic, b"event", delay="1ms")
        async with producer.transaction() as transaction:
            transaction.send(topic, b"record")
    assert failure.value.code is ErrorCode.UNSUPPORTED_VERSION and not failure.value.retriable
    async with Consumer(topic, storage=url, auto_offset_reset="earliest") as consumer:
        assert await values(consumer, 1) == [b"record"]
