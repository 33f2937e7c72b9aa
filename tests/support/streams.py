"""Helpers for tests of streams."""

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

import orjson

from redbroker import RedBroker
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.engine.log.log import Append, Read
from redbroker.wire.records import Record, build_batch, iter_records
from tests.support.apps import instance_of
from tests.support.waiting import until

if TYPE_CHECKING:  # clients of earlier versions import this module
    from redbroker.app.testing.app_test import AppTest


async def send_together(t: AppTest, topic: str, records: Sequence[tuple[str | None, Any, int]]) -> None:
    """Send records (key, value, time) to partition 0 in one batch, so that a task processes them together."""
    found = t.engine.topics.get(topic)
    assert found is not None
    batch = build_batch(
        [
            Record(
                place, time_ms, None if key is None else key.encode(), None if value is None else orjson.dumps(value)
            )
            for place, (key, value, time_ms) in enumerate(records)
        ]
    )
    await t.engine.log.append([Append.of(found, 0, batch)], acks=-1, timeout_ms=1000)
    await t.settle()


async def values(app: RedBroker, topic: str) -> list[Any]:
    """The values in partition 0 of a topic that the app has declared, also on a real server."""
    found = app.connection.engine.topics.get(topic)
    assert found is not None
    [result] = await app.connection.engine.log.read([Read(found, 0, 0, 1 << 20)], max_bytes=1 << 20)
    assert not isinstance(result, KafkaError)
    return [orjson.loads(record.value or b"null") for each in result.batches for record in iter_records(each.batch)]


async def until_settled(app: RedBroker, timeout_s: float = 30) -> None:
    """Wait until this process has all partitions, and has processed all records. Raises what has stopped the app."""

    async def is_settled() -> bool:
        assert instance_of(app).streams is not None
        try:
            return await instance_of(app).streams.is_settled()
        except KafkaError as error:
            if not error.retriable and error.code is not ErrorCode.STALE_MEMBER_EPOCH:
                raise
            return False  # it still gives partitions to a process that has left

    await until(is_settled, timeout_s)


def with_own_times(stream: Any) -> Any:
    """A stream of pairs, value and time, as one of these values at these times. The stream time stays as it is."""
    return stream.process(lambda pair, ctx: ctx.forward(pair[0], timestamp_ms=pair[1]))
