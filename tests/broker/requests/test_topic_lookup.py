"""Unknown topics are looked up in Redis, and only if the client may use them."""

import uuid
from types import SimpleNamespace
from typing import Any

import pytest

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.broker.requests.topic_lookup import find_topics
from redbroker.engine.metadata.topic import Topic
from redbroker.security.permissions import Permission


class Topics:
    """A cache that does not contain the latest topics."""

    def __init__(self, *stored: Topic) -> None:
        self.stored = stored
        self.known: list[Topic] = []
        self.reads = 0
        self.error: KafkaError | None = None

    def get(self, name: str) -> Topic | None:
        return next((each for each in self.known if each.name == name), None)

    def by_id(self, topic_id: uuid.UUID) -> Topic | None:
        return next((each for each in self.known if each.id == topic_id), None)

    async def reload(self) -> None:
        self.reads += 1
        if self.error:
            raise self.error
        self.known = list(self.stored)


def context(topics: Topics, allowed: bool = True) -> Any:
    return SimpleNamespace(engine=SimpleNamespace(topics=topics), allows=lambda right, name: allowed)


@pytest.mark.parametrize("by_id", [False, True])
async def test_redis_is_asked_once_for_an_unknown_topic(by_id: bool) -> None:
    topic = Topic("orders", uuid.uuid4(), 1)
    topics = Topics(topic)
    key = topic.id if by_id else "orders"
    assert await find_topics(context(topics), Permission.READ_TOPIC, [key]) == [topic]
    assert await find_topics(context(topics), Permission.READ_TOPIC, [key]) == [topic]
    assert topics.reads == 1


async def test_redis_is_asked_once_for_many_unknown_topics() -> None:
    topics = Topics()
    keys = [uuid.uuid4() for _ in range(100)] + [f"topic{number}" for number in range(100)]
    expected = [ErrorCode.UNKNOWN_TOPIC_ID] * 100 + [ErrorCode.UNKNOWN_TOPIC_OR_PARTITION] * 100
    assert await find_topics(context(topics), Permission.READ_TOPIC, keys) == expected
    assert topics.reads == 1


async def test_if_redis_does_not_answer_only_unknown_topics_have_its_error() -> None:
    known = Topic("orders", uuid.uuid4(), 1)
    topics = Topics()
    topics.known = [known]
    topics.error = KafkaError(ErrorCode.REQUEST_TIMED_OUT)
    found = await find_topics(context(topics), Permission.READ_TOPIC, ["orders", "new"])
    assert found == [known, ErrorCode.REQUEST_TIMED_OUT]


async def test_without_the_right_the_error_does_not_reveal_if_a_topic_exists() -> None:
    topics = Topics(Topic("orders", uuid.uuid4(), 1))
    found = await find_topics(context(topics, allowed=False), Permission.READ_TOPIC, ["orders", "missing"])
    assert found == [ErrorCode.TOPIC_AUTHORIZATION_FAILED] * 2
    assert topics.reads == 0
