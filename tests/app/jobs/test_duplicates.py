"""A duplicate leads to the earlier job with its unique key. The log says if that job has another function."""

import asyncio
from typing import Any

import pytest

from redbroker import JobError, KafkaError, RedBroker
from redbroker.base.errors import ErrorCode
from redbroker.jobs.redis_store import RedisStore
from tests.support.servers import Server

WARNING = "a job of title was not stored, because a job of size had its unique key"


class Pages:
    """An app with two functions in one queue."""

    def __init__(self, *storage: str) -> None:
        self.app = RedBroker(*storage)
        queue = self.app.queue("pages", partitions=1)

        @queue.function(result=True)
        async def size() -> int:
            return 5

        @queue.function(result=True)
        async def title() -> str:
            return "T"

        self.size = size.options(unique="/p", delay="5s")
        self.title = title.options(unique="/p", delay="5s")


@pytest.mark.parametrize("method", ["result", "status"])
async def test_duplicates_of_another_function_warn_once(method: str, caplog: pytest.LogCaptureFixture) -> None:
    pages = Pages()
    async with pages.app.test() as t:
        await pages.size.send()
        duplicates = [await pages.title.send() for _ in range(3)]
        await t.advance(6)
        for duplicate in duplicates:
            await getattr(duplicate, method)()
        assert caplog.text.count(WARNING) == 1
        assert 'unique="title:…"' in caplog.text
        assert await duplicates[0].result() == 5


async def test_only_a_duplicate_costs_a_read_which_may_fail(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    pages = Pages()
    read_ids = []

    async def fail_to_read(store: RedisStore, job_id: str) -> None:
        read_ids.append(job_id)
        raise KafkaError(ErrorCode.REQUEST_TIMED_OUT, "Redis is unreachable.")

    async with pages.app.test() as t:
        first = await pages.size.send()
        duplicate = await pages.size.send()
        await t.advance(6)
        with monkeypatch.context() as patch:
            patch.setattr(RedisStore, "read", fail_to_read)
            assert (await first.result(), read_ids) == (5, [])
            assert (await duplicate.result(), read_ids) == (5, [first.id])
        assert await duplicate.result() == 5
    assert "unique key" not in caplog.text


@pytest.mark.virtual_time
@pytest.mark.parametrize("result", [False, "1s"])
async def test_the_error_for_a_missing_result_names_both_causes(valkey: Server, result: Any) -> None:
    pages = Pages(valkey.url)
    async with pages.app:
        await pages.size.options(result=result).send()
        duplicate = await pages.size.send()
        await asyncio.sleep(10)
        with pytest.raises(JobError, match="earlier job with its unique key may have been sent without") as error:
            await duplicate.result()
    assert "duration in result=" in str(error.value) or "its result has expired" in str(error.value)
