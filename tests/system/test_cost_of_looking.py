"""Commands and pages load no jobs that they do not show. The measure is what Redis says that it has sent."""

import base64
import os
from collections.abc import Callable

import pytest
import redis

from redbroker import Connection, RedBroker, Retry
from tests.support.command import as_json, command
from tests.support.console import running_console
from tests.support.servers import Server
from tests.support.waiting import until

pytestmark = pytest.mark.slow


JOB_BYTES = 400_000
JOBS = 24
"""Of each kind: schedules, delayed jobs, waiting jobs, results and dead letters."""
LARGE_VALUE = base64.b64encode(os.urandom(JOB_BYTES * 3 // 4)).decode()

SHOWN_BY_COMMAND = {
    "queue list": 0,
    "queue describe idle": 0,
    "queue describe done": 0,
    "queue describe idle --format json": 10,
    "queue jobs idle --state delayed --limit 2": 2,
    "queue jobs idle --state waiting --limit 2": 2,
    "queue jobs idle --state running": 0,
    "queue empty idle --dry-run": 0,
    "queue delete done --dry-run": 0,
    "queue pause idle": 0,
    "group describe idle": 0,
    "topic describe idle": 0,
    "lag": 0,
    "topic list": 0,
    "group list": 0,
    "memory": 0,
    "dlq list done.dlq -n 2": 2,
}
SHOWN_BY_PAGE = {
    "/queues": 0,
    "/queues/idle": 0,
    "/queues/done": 0,
    "/queues/idle?state=running": 0,
    "/queues/idle?state=waiting&live=1": 0,
    "/queues/idle?state=waiting": 10,
    "/queues/idle?state=delayed": 10,
    "/dead-letters": 5,  # the newest record of a topic shows whether it has dead letters
    "/dead-letters/done.dlq": JOBS + 4,
    "/group?name=idle": 0,
    "/topics": 0,
    "/topics/idle/partitions": 0,
    "/topics/idle/groups": 0,
    "/groups": 0,
    "/memory": 0,
    "/find?name=idl": 0,
    "/": 0,
}


async def fill(connection: Connection) -> None:
    """Give the queue `idle` large schedules and unfinished jobs, and `done` large results and dead letters."""
    app = RedBroker(connection)
    idle = app.queue("idle", value=str)
    done = app.queue("done", retry=Retry(attempts=1))

    @done.function
    async def answer() -> str:
        return LARGE_VALUE

    @done.function
    async def fail(value: str) -> None:
        raise ValueError("no")

    async with app:
        for number in range(JOBS):
            await idle.send(LARGE_VALUE, every="0 3 1 1 *", unique=f"report-{number}")
            await idle.send(LARGE_VALUE, delay="1h")
            await idle.send(LARGE_VALUE)
            await answer.options(result=True).send()
            await fail.send(LARGE_VALUE)
        await until(lambda: sum(queue["dead"] + queue["handled"] for queue in app.health()["queues"]) == 2 * JOBS)


def count_sent_jobs(server: Server, look: Callable[[str], object], what: str) -> int:
    """Return how many large jobs fit into the bytes that Redis sends during `look(what)`."""
    with redis.Redis.from_url(server.url) as client:
        before = client.info("stats")["total_net_output_bytes"]
        look(what)
        return (client.info("stats")["total_net_output_bytes"] - before) // JOB_BYTES


def test_commands_and_pages_load_only_the_jobs_that_they_show(valkey: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("REDBROKER_STORAGE_URL", valkey.unix_url)

    def run(line: str) -> None:
        result = command(*line.split())
        assert result.code == 0, result.err

    with running_console(valkey.url) as site:
        site.run(fill)
        excess = {}
        for look, shown_counts in ((run, SHOWN_BY_COMMAND), (site.text, SHOWN_BY_PAGE)):
            for what, shown_count in shown_counts.items():
                allowed_count = shown_count + 2 if shown_count else 0  # a list looks ahead for its next page
                sent_count = count_sent_jobs(valkey, look, what)
                if sent_count > allowed_count:
                    excess[what] = sent_count
        assert excess == {}
        assert f"report-{JOBS - 1}" in site.text("/queues/idle")
    assert LARGE_VALUE[:20] in command("queue", "describe", "idle").out
    assert LARGE_VALUE in as_json("queue", "describe", "idle")["next_delayed"][0]["value"]
