"""What processes report to operators, compared with what their functions have done."""

import asyncio

import pytest
from prometheus_client import CollectorRegistry

from redbroker import RedBroker, Retry
from redbroker.engine.reports import activity
from redbroker.features.jobs.storage.activity import load_function_stats
from tests.support.servers import Server

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]


def service(url: str):
    app = RedBroker(url)
    queue = app.queue("work", retry=Retry(attempts=1))

    @queue.function
    async def nap(seconds: float, fails: bool = False) -> None:
        await asyncio.sleep(seconds)
        if fails:
            raise ValueError

    queue.function(name="unused")(lambda: None)
    return app, nap


async def test_the_first_attempts_are_not_extrapolated_to_a_minute(valkey: Server) -> None:
    app, nap = service(valkey.url)
    async with app:
        for _ in range(5):
            await nap.send(1, fails=False)
        await asyncio.sleep(20)
        [row] = await load_function_stats(app.connection.engine, "work")
    assert row["succeeded"] == 5
    assert row["per_minute"] == 5


async def test_the_attempts_of_all_processes_add_up_for_an_hour(valkey: Server) -> None:
    first, nap = service(valkey.url)
    second, _ = service(valkey.url)
    async with first:
        engine = first.connection.engine
        async with second:
            for number in range(60):
                await nap.send(4 if number == 7 else 1, fails=number % 10 == 0)
                await asyncio.sleep(2)
        await asyncio.sleep(5)
        [row] = await load_function_stats(engine, "work")
        assert row == {
            "function": "nap",
            "succeeded": 54,
            "failed": 6,
            "expired": 0,
            "per_minute": pytest.approx(29, abs=2),
            "mean_s": pytest.approx(63 / 60, abs=0.01),
            "longest_s": pytest.approx(4, abs=0.01),
        }
    async with first.sending():
        await asyncio.sleep(700)
        assert await load_function_stats(first.connection.engine, "work") == [row | {"per_minute": 0}]
    await asyncio.sleep(3_300)
    async with first.sending():
        assert await load_function_stats(first.connection.engine, "work") == []


async def test_the_metrics_of_a_process_by_function() -> None:
    app = RedBroker()
    registry = CollectorRegistry()

    @app.queue("work", retry=Retry(attempts=2, backoff_s=1)).function
    async def export(rows: int) -> None:
        await t.clock.sleep(rows)
        if rows > 1:
            raise ValueError

    def sample(name: str, **more: str) -> float | None:
        return registry.get_sample_value(
            f"redbroker_client_job_{name}", {"queue": "work", "function": "export", **more}
        )

    app.metrics(registry)
    async with app.test() as t:
        assert sample("failures_total") == sample("seconds_count") == 0
        for rows in (1, 20):
            await export.send(rows)
            await t.advance(50)
        await t.send("work", b'{"function":"export","arguments":{"rows":0}}')
        await t.advance(1)
        assert (sample("failures_total"), sample("seconds_count"), sample("seconds_sum")) == (2, 4, 41)
        assert [sample("seconds_bucket", le=each) for each in ("0.01", "1.0", "5.0", "30.0")] == [1, 2, 2, 4]
        assert t.failures


async def test_texts_are_bounded_and_end_with_their_group(valkey: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(activity.LIMITS, "errors", (60_000, 3))
    app, _ = service(valkey.url)
    async with app.sending():
        engine = app.connection.engine

        async def stored(name: str) -> list[str]:
            await asyncio.sleep(1)
            await engine.activity.store("work", "errors", {name: b"failed"})
            return sorted(await engine.activity.read("work", "errors"))

        assert [await stored(each) for each in "abcd"][-1] == ["b", "c", "d"]
        await asyncio.sleep(58.5)
        assert await stored("e") == ["d", "e"]
        assert await engine.groups.delete(["work"]) == [None]
        assert await stored("f") == []
