"""Calls to a worker that does not know all of their arguments."""

from types import SimpleNamespace
from typing import Any

import orjson

from redbroker.base.background import TaskSet
from redbroker.base.errors import ErrorCode
from redbroker.features.jobs.remote.calls import QueueCalls
from redbroker.features.jobs.rules.records import JobDelivery
from tests.support.queue_calls import ID

DELIVERY = JobDelivery("shop.jobs", partition=0, offset=0, digest="ab", member="ann", attempt=1)


async def test_an_earlier_worker_rejects_only_the_first_call() -> None:
    has_delivery = []

    async def answer_as_0_8(api: str, *, calls: list[Any], **_: Any) -> Any:
        [call] = calls
        has_delivery.append("delivery" in orjson.loads(call["arguments"]))
        result = SimpleNamespace(error_code=0, error_message=None, json=b"true")
        if has_delivery[-1]:
            result.error_code = ErrorCode.INVALID_REQUEST
            result.error_message = "delivery: Extra inputs are not permitted."
        return SimpleNamespace(results=[result])

    brokers: Any = SimpleNamespace(has_api=lambda api: True)
    calls: Any = QueueCalls(brokers, topics=brokers, tasks=TaskSet(), has_only_kafka_apis=False)
    calls.send_request = answer_as_0_8
    for _ in range(2):
        assert await calls.call("shop.jobs", "begin", {"id": ID, "delivery": DELIVERY})
    assert has_delivery == [True, False, False]
