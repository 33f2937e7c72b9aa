"""Job sets together with lent slots, limits, `on_failure`, batch handlers and a Redis in trouble."""

import asyncio
from typing import Any

import pytest

from redbroker import Job, RedBroker, Retry, SoftTimeout
from redbroker.features.jobs.app.sets import additions, opening
from tests.features.jobs.app.sets.test_job_set import Scanner, do_nothing
from tests.support.failures import configured
from tests.support.servers import Server
from tests.support.waiting import until

ONCE = Retry(attempts=1)


@pytest.mark.slow
@pytest.mark.parametrize(("member_queue", "final_queue"), ["aa", "ab", "ba"])
async def test_creators_wait_for_members_with_a_key_limit(valkey: Server, member_queue: str, final_queue: str) -> None:
    app = RedBroker(valkey.url)
    queues = {name: app.queue(name, retry=ONCE, drain_s=0) for name in "ab"}
    busy_documents = set()

    @queues[member_queue].function(key="{document}", max_running_per_key=1)
    async def read(document: int) -> None:
        assert document not in busy_documents
        busy_documents.add(document)
        await asyncio.sleep(0.01)
        busy_documents.remove(document)

    @queues[final_queue].function
    async def finish(job: Job) -> int:
        return (await job.set.status()).succeeded

    @queues["a"].function(result=True)
    async def split(document: int) -> int:
        async with finish.open_set() as pages:
            for _ in range(3):
                await pages.add(read, document)
        return await pages.final.result()

    async with app:
        sent_jobs = await asyncio.gather(*map(split.send, range(20)))
        assert [await sent.result() for sent in sent_jobs] == [3] * 20


async def test_a_function_waits_for_members_that_call_itself(valkey: Server) -> None:
    app = RedBroker(valkey.url)
    queue = app.queue("folders", concurrency=2, retry=ONCE, drain_s=0)

    @queue.function
    async def add_up(job: Job) -> int:
        return sum([member.result async for member in job.set.members()])

    @queue.function(result=True)
    async def count(depth: int) -> int:
        async with add_up.open_set() as folders:
            for _ in range(depth):
                await folders.add(count, depth - 1)
        return 1 + await folders.final.result()

    async with app:
        assert await (await count.send(2)).result() == 5


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_the_final_job_waits_for_on_failure_and_for_what_that_adds() -> None:
    scanner = Scanner()

    async def read_instead(job: Job, arguments: Any, error: Exception) -> None:
        await asyncio.sleep(1)  # the set is checked meanwhile
        await job.set.add(scanner.read, 2)

    @scanner.pages.function(retry=ONCE, on_failure=read_instead)
    async def tear(page: int) -> None:
        raise ValueError

    async with scanner.app.test() as t:
        async with scanner.finish.open_set(1) as job_set:
            await job_set.add(tear, 1)
        await asyncio.sleep(0.5)
        t.clock.advance(6)
        await t.settle()
    assert scanner.finals == [[(1, "failed"), (2, "succeeded")]]


async def test_a_batch_that_has_grown_after_a_restart_loses_no_member(valkey: Server) -> None:
    scanner = Scanner(valkey.url)
    uploads = scanner.app.topic("uploads", value=int, partitions=1)
    batches = []

    @uploads.subscribe(group="scanner", batch=10, drain_s=0)
    async def scan(pages: list[int]) -> None:
        job_set = await scanner.scan(*pages)
        await job_set.final.result()
        batches.append(pages)
        if len(batches) == 1:
            await asyncio.Event().wait()

    async with scanner.app:
        await uploads.send(1)
        await until(lambda: batches)
        await uploads.send(2)
    async with scanner.app:
        await until(lambda: len(batches) == 2)
    assert batches == [[1], [1, 2]]
    assert scanner.runs[2] == 1


@pytest.mark.slow
async def test_a_set_closes_after_an_interrupted_add(monkeypatch: pytest.MonkeyPatch) -> None:
    scanner = Scanner()

    def interrupt_token(*parts: Any) -> str:
        if parts[0] == "creator":
            raise SoftTimeout
        return "call"

    async with scanner.app.test():
        async with scanner.finish.open_set(1) as job_set:
            await job_set.add(scanner.read, 1)
            monkeypatch.setattr(additions, "hash_to_id", interrupt_token)
            with pytest.raises(SoftTimeout):
                await job_set.add(scanner.read, 2)
        assert await job_set.final.result() == 2


async def test_the_final_job_has_a_status_although_the_first_creator_has_stopped() -> None:
    scanner = Scanner()
    scanner.finish = scanner.finish.options(unique="a")
    async with scanner.app.test():
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(opening.OpenSet, "_start", do_nothing)
            await scanner.scan(1)
        job_set = await scanner.scan(1)
        assert (await job_set.final.status()).state == "waiting"


async def test_a_malformed_member_holds_up_only_its_own_set(valkey: Server, caplog: pytest.LogCaptureFixture) -> None:
    scanner = Scanner(valkey.url)
    async with scanner.app:
        broken, intact = [await scanner.scan(1, delay="1h") for _ in range(2)]
        valkey.command("HSET", "rb:{documents:0}:sets", f"{broken.final.id}:1", "?")
        await asyncio.gather(broken.cancel(), intact.cancel())
        assert await intact.final.result() == 0
        await until(lambda: broken.id in caplog.text)


@pytest.mark.slow
async def test_a_set_that_does_not_fit_into_redis_can_be_cancelled(
    valkey: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    scanner = Scanner(valkey.url)
    monkeypatch.setattr(opening, "send_unsent_members", do_nothing)
    async with scanner.app:
        await (await scanner.scan()).final.result()
        job_set = await scanner.scan(1, 2)
        with configured(valkey, "maxmemory", "1"):
            assert await job_set.cancel()
            async with asyncio.timeout(15):
                while (await job_set.status()).unfinished:  # noqa: ASYNC110
                    await asyncio.sleep(0.05)
        await job_set.final.result()
    assert scanner.finals[1] == [(1, "cancelled"), (2, "cancelled")]
