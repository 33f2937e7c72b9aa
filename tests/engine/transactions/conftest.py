"""A topic, and a producer that can begin its first transaction."""

import pytest

from redbroker.engine import Engine
from redbroker.engine.metadata.topic import Topic
from tests.support.transactions import TransactionalProducer


@pytest.fixture
async def topic(engine: Engine) -> Topic:
    return await engine.topics.create("orders", 1, {})


@pytest.fixture
async def producer(engine: Engine, topic: Topic) -> TransactionalProducer:
    producer = TransactionalProducer(engine)
    await producer.begin()
    return producer
