"""For each row of `problems/table.py`, the headline, the map, the commands, the metric and the alerts agree."""

import asyncio
import re
import time
from collections.abc import Iterator, Mapping

import pytest

from redbroker.admin.reports.problems import waiting_work
from redbroker.engine.redis.resharding import stopped_moves
from redbroker.engine.rules import topic_readers
from tests.support.firing import list_firing
from tests.support.unread import fall_behind
from tests.system.problems.stage import Seen, Stage, open_stage
from tests.system.problems.table import ROWS, Row

pytestmark = [pytest.mark.slow, pytest.mark.needs("promtool")]

each_row = pytest.mark.parametrize("row", ROWS, ids=lambda row: row.scene.__name__)
AGREE_S = 30
QUIET_HEADLINE = "All is well|The cluster runs, .*|Risk: .*|The checks still run"
"""The servers of tests have risks in their settings. These take the headline only if nothing is wrong."""


@pytest.fixture(autouse=True)
def short_waits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(topic_readers, "SETTLE_MS", -1_000)
    monkeypatch.setattr(waiting_work, "KEY_WAIT_S", 1.0)
    monkeypatch.setattr(stopped_moves, "WATCH_S", 0.01)


def find_faults(seen: Seen, problems: str, services: Mapping[str, str]) -> Iterator[str]:
    """Yield where a view differs from the table, or from another view."""
    for view, listed in seen.lists.items():
        kinds = ", ".join(f"{severity} {problem_id.partition(':')[0]}" for problem_id, severity in listed)
        if kinds != problems or listed != seen.lists["/"]:
            yield f"{view} lists {listed}"
    for view, colours in seen.colours.items():
        if colours != services:
            yield f"{view} colours {colours}"
    severity, title = seen.headline
    if problems.startswith(("critical", "warning")):
        is_right = severity == problems.split()[0] and all(title == worst["sentence"] for worst in seen.problems[:1])
    else:
        is_right = severity != "critical" and re.fullmatch(QUIET_HEADLINE, title)
    if not is_right:
        yield f"the headline is {seen.headline}"


async def expect(stage: Stage, problems: str, services: Mapping[str, str]) -> Seen:
    """Return what the views show, as soon as it is right."""
    deadline_s = time.monotonic() + AGREE_S
    while True:
        is_last = time.monotonic() > deadline_s
        seen = await stage.look(has_redis="redis_down" not in problems)
        faults = list(find_faults(seen, problems, services))
        if not faults:
            return seen
        assert not is_last, "\n".join(faults)
        await asyncio.sleep(0.5)


async def list_alerts(seen: Seen, after_s: int = 660) -> set[tuple[str, str]]:
    alerts = await asyncio.to_thread(list_firing, seen.metrics, after_s)
    return {(alert["alertname"], alert["severity"]) for alert in alerts}


@each_row
async def test_all_views_show_the_problem_until_it_ends(row: Row) -> None:
    async with open_stage(row.layout) as stage:
        await row.scene(stage, False)
        seen = await expect(stage, row.problems, row.services)
        severity = row.problems.split()[0]
        alerts = {(name, severity) for name in row.alerts.split()}
        symptoms = {(name, "warning") for name in row.symptoms.split()}
        assert await list_alerts(seen, row.alert_within_s) == alerts | symptoms
        assert all(problem["remedy"] for problem in seen.problems)
        if row.count is not None:
            assert seen.problems[0]["count"] == row.count
            assert 0 < time.time() - seen.problems[0]["since_ms"] / 1000 < 2 * 86_400

        if row.ends_by == "command":
            fix = seen.problems[0]["fix"] or seen.problems[0]["remedy"].split("`")[1]
            await stage.run(fix if "doctor" in fix else f"{fix} --yes")
            assert not await list_alerts(await expect(stage, "", {}))
        elif row.ends_by == "dismissal":
            await stage.run(f"redbroker doctor --dismiss {seen.problems[0]['id']}")
            assert not await list_alerts(await expect(stage, row.problems.replace(severity, "dismissed"), {}))


@pytest.mark.parametrize("is_spare", [False, True])
async def test_the_views_of_one_service_or_group_show_stopped_writes(is_spare: bool) -> None:
    async with open_stage("replica") as stage:
        await fall_behind(stage.engine, configs={})
        await expect(stage, "warning stopped", {"billing": "warning"})  # only confirmed records are a lag
        if is_spare:
            await stage.run("redbroker cluster config --set min.insync.replicas=1")
        stage.servers[1].kill()
        problems = "warning replica_missing" if is_spare else "critical replica_missing"
        await expect(stage, f"{problems}, warning stopped", {"billing": "warning"})

        expected = ["stopped"] if is_spare else ["replica_missing", "stopped"]
        result = await stage.run("redbroker services billing --format json")
        assert [problem["kind"] for problem in result.json["problems"]] == expected
        for path in ("/services?service=billing", "/group?name=billing"):
            page = await asyncio.to_thread(stage.site.get, path)
            assert re.findall(r'data-problem="(\w+)', page.text) == expected


@each_row
async def test_no_view_raises_an_alarm_for_the_twin(row: Row) -> None:
    async with open_stage(row.layout) as stage:
        await row.scene(stage, True)
        seen = await expect(stage, row.twin_problems, {})
        severities = {severity for _, severity in await list_alerts(seen)}
        assert severities == ({"warning"} if "warning" in row.twin_problems else set())
