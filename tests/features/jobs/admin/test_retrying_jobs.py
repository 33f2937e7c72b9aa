"""Jobs that wait for their next attempt are tried now. The referee is the list of the function's calls."""

from collections import Counter
from collections.abc import Iterator

import pytest
from anyio.from_thread import start_blocking_portal

from redbroker import RedBroker, Retry
from redbroker.features.jobs.admin import retrying_jobs
from tests.features.jobs.admin.test_queues import audit_log
from tests.support.console import running_console
from tests.support.servers import wait_until
from tests.support.teams import Teams, running_teams

pytestmark = pytest.mark.slow

WAIT_S = 60


@pytest.fixture(scope="module")
def teams(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Teams]:
    with running_teams(tmp_path_factory.mktemp("teams")) as running:
        yield running


@pytest.mark.parametrize("way", ["redis", "kafka"])
def test_names_a_cause_and_all_choose_the_jobs(teams: Teams, way: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(retrying_jobs, "PAGE_JOBS", 4)
    monkeypatch.setattr(retrying_jobs, "RETRIES_AT_ONCE", 4)
    commands = teams.redis if way == "redis" else teams.user("alice")
    name = f"a.retries-{way}"
    app = RedBroker(teams.storage.url)
    queue = app.queue(name, value=int, retry=Retry(attempts=None, backoff="fixed", backoff_s=600))
    calls = Counter[int]()

    @queue.worker()
    async def work(number: int) -> None:
        calls[number] += 1
        raise KeyError(number) if number < 6 else ValueError(number)

    def list_retrying() -> list[dict[str, str]]:
        return [job for job in commands.json(f"queue jobs {name} --state retrying")["jobs"] if job["error"]]

    def wait_for_calls(counts: list[int]) -> None:
        wait_until(lambda: [calls[number] for number in range(9)] == counts and len(list_retrying()) == 9, WAIT_S)

    async def send_jobs() -> None:
        for number in range(9):
            await queue.send(number)
        await queue.send(99, delay="1h")

    with start_blocking_portal() as portal, portal.wrap_async_context_manager(app):
        portal.call(send_jobs)
        wait_for_calls([1] * 9)
        assert "try 9 retrying jobs" in commands.out(f"queue run {name} --all --dry-run")
        assert "no such job" in commands.out(f"queue run {name} --cause OSError --yes")
        assert commands.json(f"queue run {name} --cause KeyError --yes") == {"jobs": 6}
        wait_for_calls([2] * 6 + [1] * 3)
        assert commands.json(f"queue run {name} --all --yes") == {"jobs": 9}
        wait_for_calls([3] * 6 + [2] * 3)
        names = [job["name"] for job in list_retrying() if "ValueError" in job["error"]]
        result = commands(f"queue run {name} missing {' '.join(names)}")
        assert (bool(result.code), "3 jobs" in result.out, "missing" in result.err) == (True, True, True)
        wait_for_calls([3] * 9)
        with running_console(teams.storage.url) as site:
            path = f"/queues/{name}?state=retrying"
            assert "Try now" in site.get(path).text
            response = site.post(path, change="retry", cause="ValueError")
            page = site.get(response.headers["location"], headers={"Sec-Fetch-Site": "same-origin"})
            assert "3 jobs made due now" in page.text
        wait_for_calls([3] * 6 + [4] * 3)
    assert 99 not in calls
    wait_until(lambda: str(audit_log(teams, name)).count("retry jobs") == 6, WAIT_S)
