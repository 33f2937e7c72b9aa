"""The controller exports the list of problems, and never reports one as ended that it could not read."""

import asyncio
import re
import time
from unittest.mock import AsyncMock

import pytest

from redbroker.admin.reports.dismissals import store_dismissal
from redbroker.admin.reports.problem_list import load_problems
from redbroker.admin.reports.problem_rows import build_problem
from redbroker.app.wiring.admin_extensions import ADMIN_EXTENSIONS
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.broker.metrics import problem_series
from redbroker.broker.metrics.problem_series import SERIES_MAX, ProblemSeries, compute_delay_s, write_problems
from redbroker.broker.server import Server as Worker
from redbroker.engine.groups.lag import GroupLag, Lags
from redbroker.engine.health.losses import Loss
from redbroker.engine.log.survey import LogSurvey
from redbroker.metrics import Text
from tests.broker.metrics.test_exporter import commit, fill, labels, scraped, workers
from tests.support.failures import paused
from tests.support.retry_fleet import create_handled_topics
from tests.support.servers import Server
from tests.support.waiting import until

pytestmark = pytest.mark.slow


async def test_the_first_scrape_of_the_controller_has_the_problems_of_all_groups(valkey: Server) -> None:
    async with workers(valkey.url, 2, metrics_timeout_ms=20_000) as served:
        engine = served[0].engine
        await fill(engine, "orders", 1, 3, ago_s=400)
        await served[1].engine.topics.reload()
        names = [f"group-{number}" for number in range(8)]
        for name in names:
            await commit(engine, name, "orders", 1, 1)
        common = {"kind": "stopped", "severity": "warning", "subject": "group", "topic": "orders"}
        expected = {labels(id=f"stopped:{name}", name=name, group=name, **common): 2 for name in names}
        assert (await scraped(served))["redbroker_problem"] == expected
        for name in names:
            await commit(engine, name, "orders", 1, 3)
        assert "redbroker_problem" not in await scraped(served)


async def scrape_kinds(worker: Worker) -> set[str]:
    """Return the kinds of the problems that are not dismissed."""
    text = (await worker.exporter.render()).decode()
    return set(re.findall(r'^redbroker_problem\{.*kind="(\w+)",severity="(?!dismissed)', text, re.M))


async def wait_for_kinds(worker: Worker, *kinds: str) -> None:
    async def has_them() -> bool:
        return await scrape_kinds(worker) == set(kinds)

    await until(has_them)


async def stop_a_group(worker: Worker) -> None:
    await fill(worker.engine, "orders", 1, 3, ago_s=400)
    await commit(worker.engine, "billing", "orders", 1, 1)
    await wait_for_kinds(worker, "stopped")


async def test_a_dismissal_shows_in_the_severity(valkey: Server) -> None:
    async with workers(valkey.url, 1) as [worker]:
        await stop_a_group(worker)
        engine = worker.engine
        problems = await load_problems(engine, ADMIN_EXTENSIONS, LogSurvey(engine.log, engine.status))
        await store_dismissal(engine, "stopped:billing", problems, always=False)
        await wait_for_kinds(worker)
        assert b'severity="dismissed"' in await worker.exporter.render()


async def test_the_storage_is_fresh_and_the_work_stays_while_a_read_hangs(monkeypatch: pytest.MonkeyPatch) -> None:
    with Server() as server:
        async with workers(server.url, 1, metrics_timeout_ms=200) as [worker]:
            await stop_a_group(worker)
            monkeypatch.setattr(Lags, "read", lambda *_, **__: asyncio.Event().wait())
            await wait_for_kinds(worker, "stopped")
            with paused(server):
                await wait_for_kinds(worker, "redis_down", "stopped", "unknown")
            await wait_for_kinds(worker, "stopped")
            monkeypatch.setattr(problem_series, "LATE_S", 0)
            await wait_for_kinds(worker, "stopped", "unknown")


@pytest.mark.parametrize(
    ("target", "error"),
    [
        ("redbroker.engine.groups.lag.Lags._load_readings", KafkaError(ErrorCode.REQUEST_TIMED_OUT, "Slow.")),
        ("redbroker.admin.reports.problem_list.load_service_facts", KafkaError(ErrorCode.REQUEST_TIMED_OUT, "Slow.")),
    ],
    ids=["one group", "all"],
)
async def test_a_problem_stays_while_it_cannot_be_read(valkey: Server, target: str, error: Exception) -> None:
    async with workers(valkey.url, 1) as [worker]:
        await stop_a_group(worker)
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(target, AsyncMock(side_effect=error))
            await wait_for_kinds(worker, "stopped", "unknown")
            await commit(worker.engine, "billing", "orders", 1, 3)
            assert await scrape_kinds(worker) == {"stopped", "unknown"}
        await wait_for_kinds(worker)


async def test_the_list_costs_no_command_for_a_healthy_topic(monkeypatch: pytest.MonkeyPatch) -> None:
    with Server() as server:

        def count_commands() -> int:
            return int(re.findall(r"total_commands_processed:(\d+)", str(server.command("INFO", "stats")))[0])

        async def measure_scrape() -> int:
            counts = []
            for _ in range(5):  # the lowest has the least of the worker's periodic calls
                before = count_commands()
                await worker.exporter.render()
                counts.append(count_commands() - before)
            return min(counts)

        async with workers(server.url, 1, metrics_timeout_ms=20_000) as [worker]:
            await create_handled_topics(worker.engine, 40)
            with_list = await measure_scrape()
            monkeypatch.setattr(ProblemSeries, "is_work_due", lambda _: False)
            monkeypatch.setattr(ProblemSeries, "_refresh_storage", AsyncMock())
            assert 0 < with_list - await measure_scrape() < 40


async def test_a_large_cluster_is_read_less_often(valkey: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    for count, delay_s in ((100, 0), (10_000, 50), (50_000, 120)):
        assert compute_delay_s(dict.fromkeys(map(str, range(count)), GroupLag(None, {}))) == delay_s
    monkeypatch.setattr(problem_series, "OFFSETS_PER_S", 0.01)
    async with workers(valkey.url, 1, metrics_timeout_ms=20_000) as [worker]:
        await stop_a_group(worker)
        await commit(worker.engine, "billing", "orders", 1, 3)
        assert await scrape_kinds(worker) == {"stopped"}


def test_a_flood_of_one_kind_hides_no_other() -> None:
    words = {"sentence": "", "effect": "", "remedy": ""}
    problems = [build_problem("stopped", "warning", "group", str(number), **words) for number in range(SERIES_MAX + 9)]
    problems.append(build_problem("dead_letters", "warning", "topic", "orders.dlq", **words))
    text = Text()
    write_problems(text, problems)
    assert text.encode().count(b"redbroker_problem{") == SERIES_MAX
    assert b"orders.dlq" in text.encode()


async def test_a_loss_stays_while_redis_is_down_and_ends_when_it_is_forgotten() -> None:
    with Server() as server:
        async with workers(server.url, 1) as [worker]:
            losses = worker.engine.log.losses
            await losses.add([Loss("orders", partition=0, offset=5, records=20, time_ms=int(time.time() * 1000))])
            await wait_for_kinds(worker, "records_lost")
            with paused(server):
                await wait_for_kinds(worker, "redis_down", "records_lost", "unknown")
            await wait_for_kinds(worker, "records_lost")
            await losses.forget()
            await wait_for_kinds(worker)
