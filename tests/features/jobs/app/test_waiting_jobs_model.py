"""With `unique_until="start"`, a job that has started does not count as a duplicate."""

import asyncio
import random
from typing import Any

import pytest

from redbroker import Job, JobError, RedBroker, Retry
from redbroker.engine.shares.reader import DUE_MAX
from tests.support.remote_engines import redirect
from tests.support.servers import Server
from tests.support.waiting import until

pytestmark = pytest.mark.slow


class Index:
    """An app whose jobs run one at a time, each until the test puts its outcome into `outcomes`."""

    def __init__(self, *storage: str) -> None:
        self.app = RedBroker(*storage)
        self.queue = self.app.queue("index", partitions=1, retry=Retry(attempts=2, backoff_s=30))
        self.started: list[str] = []
        self.outcomes: asyncio.Queue[str] = asyncio.Queue()

        @self.queue.function(result=True, max_running=1)
        async def update(job: Job) -> str:
            assert not {name for name, _ in job.headers if name.startswith("job-")}
            self.started.append(job.id)
            if await self.outcomes.get() == "fail":
                raise ValueError("as planned")
            return job.id

        self.update = update.options(unique="page", unique_until="start")

    async def wait_for_starts(self, count: int) -> None:
        await until(lambda: len(self.started) == count)


@pytest.mark.parametrize(("seed", "through_worker"), [(0, False), (1, True)])
async def test_sends_and_cancels_agree_with_a_model(
    valkey: Server, monkeypatch: pytest.MonkeyPatch, seed: int, through_worker: bool
) -> None:
    """The model: at most one job waits for each key, also while the limit holds it. Each one runs once."""
    if through_worker:
        redirect(monkeypatch, valkey, kafka=None)
    draw = random.Random(seed)
    index = Index(valkey.url)
    waiting: dict[str, str] = {}  # the ids, by key
    running: tuple[str, str] | None = None  # the key and the id
    start_count = 0
    async with index.app:
        for _ in range(60):
            key = draw.choice("ab")
            step = draw.choice(["send", "send", "cancel", "finish"])
            if step == "send" and running is None:
                waiting[key] = (await index.update.options(unique=key).send()).id
            elif step == "send" and running is not None:
                modes: list[Any] = draw.choices(["start", "end"], k=draw.randint(1, 3))
                sends = [index.update.options(unique=key, unique_until=mode).send() for mode in modes]
                for mode, sent in zip(modes, await asyncio.gather(*sends), strict=True):
                    earlier_id = waiting.get(key)
                    if earlier_id is None and mode == "end" and running[0] == key:
                        earlier_id = running[1]
                    assert (sent.is_new, sent.id) == (earlier_id is None, earlier_id or sent.id)
                    if sent.is_new:
                        waiting[key] = sent.id
                    if sent.is_new and running[0] == key:
                        running = "", running[1]  # it has lost its key
            elif step == "cancel":
                assert await index.queue.cancel(key) == (waiting.pop(key, None) is not None)
            elif running is not None:
                index.outcomes.put_nowait("succeed")
                assert await index.app.job(running[1]).result(timeout_s=30) == running[1]
                running = None
            if running is None and waiting:
                start_count += 1
                await index.wait_for_starts(start_count)
                [running] = [entry for entry in waiting.items() if entry[1] == index.started[-1]]
                del waiting[running[0]]
        for _ in range(3):
            index.outcomes.put_nowait("succeed")
        await index.wait_for_starts(start_count + len(waiting))


async def test_a_running_job_keeps_its_status_and_result_without_its_key(valkey: Server) -> None:
    index = Index(valkey.url)
    async with index.app:
        first = await index.update.send()
        await index.wait_for_starts(1)
        second = await index.update.send()
        with pytest.raises(TimeoutError):
            await first.result(timeout_s=0.01)
        for sent, state in (first, "running"), (second, "waiting"):
            status = await index.app.job(sent.id).status()
            assert status is not None
            assert status.state == state
        for sent in first, second:
            index.outcomes.put_nowait("succeed")
            assert await sent.result(timeout_s=30) == sent.id


@pytest.mark.parametrize("is_cancelled", [False, True])
async def test_the_retry_of_a_job_leaves_the_key_to_its_successor(is_cancelled: bool) -> None:
    index = Index()
    async with index.app.test() as t:
        for outcome in "fail", "succeed", "succeed":
            index.outcomes.put_nowait(outcome)
        first = await index.update.send()
        await t.advance(1)
        second = await index.update.options(delay="1h").send()
        assert second.is_new
        if is_cancelled:
            assert await first.cancel()
            with pytest.raises(JobError, match="cancelled"):
                await first.result()
        await t.advance(60)
        assert (await index.update.send()).id == second.id
        await t.advance(3600)
        assert index.started == [first.id] * (1 if is_cancelled else 2) + [second.id]
        assert t.failures


@pytest.mark.parametrize("options", [{"unique": None}, {"unique_until": "begin"}, {"every": "1h"}])
async def test_a_wrong_option_is_refused(options: Any) -> None:
    index = Index()
    async with index.app.test():
        with pytest.raises(ValueError, match=r"unique_until.*Fix: "):
            await index.update.options(**options).send()


@pytest.mark.parametrize("through_worker", [False, True])
async def test_no_plain_job_overtakes_a_waiting_job_with_its_key(
    valkey: Server, monkeypatch: pytest.MonkeyPatch, through_worker: bool
) -> None:
    if through_worker:
        redirect(monkeypatch, valkey, kafka=None)
    app = RedBroker(valkey.url)
    started = []

    @app.queue("work", partitions=1, concurrency=1).function
    async def work(name: str = "") -> None:
        if name:
            started.append(name)

    keyed = work.options(key="k")
    async with app.sending():
        await asyncio.gather(*(work.options(unique=str(number)).send() for number in range(DUE_MAX + 1)))
        await keyed.options(delay="1h").send("delayed")
        await keyed.options(unique="u").send("unique")
        await keyed.send("plain")
        async with work.open_set() as members:
            await members.add(keyed, "member")
        await keyed.send("last")
    async with app:
        await until(lambda: len(started) == 4)
    assert started == ["unique", "plain", "member", "last"]
