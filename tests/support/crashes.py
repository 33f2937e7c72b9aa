"""Stores the reports that crashed and stopped processes leave, with times in the past."""

import secrets

from redbroker.engine import Engine
from redbroker.engine.keys import MetaKeys
from redbroker.engine.reports.service_reports import Flow, Run, ServiceReport, store_report


async def plant_crashes(engine: Engine, service: str, flow: Flow, count: int = 1, error: str = "KeyError") -> None:
    """Store `count` processes that have failed one after another, the last one now. Three are a crash loop."""
    for _ in range(count):
        await age_reports(engine, seconds=0.002)
        run = Run(0.0, has_failed=True, error=error)
        report = ServiceReport(service, "sdk", "pod:1", {flow: 0.0}, has_stopped=True, run=run)
        await store_report(engine.activity, secrets.token_hex(), report)


async def age_reports(engine: Engine, seconds: float) -> None:
    """Make the reports of all processes older."""
    for part in ("processes", "services"):
        key, _ = MetaKeys(engine.settings.key_prefix).activity(part)
        for field, stored in (await engine.activity.read_cluster_reports(part)).items():
            value = b"%d %b" % (stored.time_ms - round(seconds * 1000), stored.text)
            await engine.storage.call(key, "HSET", key, field, value)
