"""What a job counts in a child is in the metrics of the app, as if it had run in a thread."""

import time
from pathlib import Path

import pytest
from prometheus_client import REGISTRY, CollectorRegistry, Counter, Enum, Gauge, Histogram, Info, Summary, values
from prometheus_client.multiprocess import MultiProcessCollector

from redbroker import RedBroker
from tests.support.servers import Server
from tests.support.waiting import until

pytestmark = pytest.mark.slow


async def measure(url: str, *, own_process: bool) -> list[tuple[str, dict[str, str], float]]:
    """Run jobs that change metrics of each type, and return the samples."""
    app = RedBroker(url)
    registry = CollectorRegistry()
    pages = Counter("pages", "", ["kind"], registry=registry)
    pages.labels("0").inc(100)  # no child may count this again
    sizes = Histogram("sizes", "", buckets=[1, 3], registry=registry)
    weights = Summary("weights", "", registry=registry)
    level = Gauge("level", "", registry=registry)
    model = Info("model", "", registry=registry)
    phase = Enum("phase", "", states=["idle", "busy"], registry=registry)
    events = app.topic("events", value=int)

    @app.queue("pages", concurrency=3).function(own_process=own_process, result=True)
    def render(number: int) -> None:
        for _ in range(700):
            pages.labels(kind=number % 2).inc(amount=2)
            sizes.observe(number)
        weights.observe(number)
        level.inc(number)
        model.info({"name": "large"})
        phase.state("busy")
        Counter("pages", "", ["kind"], registry=CollectorRegistry()).labels("0").inc()  # as for a Pushgateway
        events.blocking.send(number)

    async with app:
        for job in [await render.send(number) for number in range(5)]:
            await job.result(timeout_s=30)
        assert app.counts()[0]["events"] == 5
    samples = [sample for family in registry.collect() for sample in family.samples]
    return [(sample.name, sample.labels, sample.value) for sample in samples if not sample.name.endswith("_created")]


async def test_children_count_as_threads_do(valkey: Server) -> None:
    in_children = await measure(valkey.url, own_process=True)
    assert in_children == await measure(valkey.url, own_process=False)


async def test_a_killed_job_keeps_its_counts_and_is_no_longer_in_progress(valkey: Server) -> None:
    app = RedBroker(valkey.url)
    registry = CollectorRegistry()
    busy = Gauge("busy", "", registry=registry)

    @app.queue("pages").function(own_process=True, result=True)
    def render() -> None:
        Counter("first_made_in_a_child", "").inc()
        with busy.track_inprogress():
            time.sleep(100)

    async with app:
        job = await render.send()
        await until(lambda: registry.get_sample_value("busy") == 1)
        await job.cancel()
        await until(lambda: registry.get_sample_value("busy") == 0)
    assert REGISTRY.get_sample_value("first_made_in_a_child_total") == 1


async def test_with_a_folder_for_all_processes_nothing_counts_twice(
    valkey: Server, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PROMETHEUS_MULTIPROC_DIR", str(tmp_path))
    monkeypatch.setattr(values, "ValueClass", values.MultiProcessValue())  # type: ignore[no-untyped-call]
    app = RedBroker(valkey.url)
    registry = CollectorRegistry()
    pages = Counter("pages", "", registry=registry)
    render = app.queue("pages").function(name="render", own_process=True, result=True)(lambda: pages.inc())
    async with app:
        await (await render.send()).result(timeout_s=30)
    from_files = CollectorRegistry()
    MultiProcessCollector(from_files)  # type: ignore[no-untyped-call]
    assert registry.get_sample_value("pages_total") == from_files.get_sample_value("pages_total") == 1
    values.close_all_multiprocess_files()  # type: ignore[no-untyped-call]
