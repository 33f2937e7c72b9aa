"""What other services add to the cost of looking at one group, topic or queue, in commands that Redis receives."""

import asyncio
from collections.abc import Callable
from functools import partial
from unittest import mock

import pytest
import redis

from redbroker import Admin, Connection, Producer, RedBroker
from redbroker.base.retry_topics import choose_retry_topic
from redbroker.console import history
from redbroker.engine.groups.offsets import Commit
from redbroker.engine.janitor.election import Election
from tests.support.command import command
from tests.support.console import running_console
from tests.support.servers import Server

pytestmark = pytest.mark.slow

PARTITIONS = 6
SEARCH_COMMANDS = 2 * PARTITIONS + 8
"""To search a service for dead letters: one for each partition of its topic and its `dlq`, and one record is read."""
COMMANDS_PER_NEIGHBOUR = {
    "group describe billing": SEARCH_COMMANDS,
    "lag billing": 0,
    "topic describe orders": 0,
    "queue describe mails": 0,
    "queue jobs mails --state waiting": 0,
    "dlq list orders.dlq": 0,
    "/group?name=billing": SEARCH_COMMANDS,
    "/topics/orders/partitions": 0,
    "/topics/orders/groups": 0,
    "/queues/mails": 0,
}


async def add_service(connection: Connection, *, topic: str, group: str, queue: str) -> None:
    """Store what a service with retry topics, `dlq=` and a queue has if nothing has ever failed."""
    retry_topics = [choose_retry_topic(topic, group, attempt) for attempt in range(1, 5)]
    for name in (topic, f"{topic}.dlq", *retry_topics):
        await connection.engine.topics.create(name, PARTITIONS)
    async with Producer(connection) as producer:
        for partition in range(PARTITIONS):
            await producer.send(topic, b"x", partition=partition)
    await connection.engine.offsets.commit(group, [Commit(topic, 0, 1)])
    app = RedBroker(connection)
    jobs = app.queue(queue, value=str)
    async with app:
        await jobs.send("job")


def count_foreign_commands(server: Server, look: Callable[[], object]) -> int:
    """Return how many commands name something of a neighbour during `look()`, also within scripts."""
    with redis.Redis.from_url(server.url, encoding_errors="replace") as client, client.monitor() as monitor:
        look()
        server.command("ECHO", "done")
        lines = iter(lambda: monitor.next_command()["command"], "ECHO done")
        return sum("neighbour" in line for line in lines)


def run_command(line: str) -> None:
    result = command(*line.split())
    assert result.code == 0, result.err


@pytest.mark.parametrize("neighbour_count", [1, 4])
def test_only_the_search_for_dead_letters_reads_other_services(
    valkey: Server, monkeypatch: pytest.MonkeyPatch, neighbour_count: int
) -> None:
    monkeypatch.setenv("REDBROKER_STORAGE_URL", valkey.unix_url)
    monkeypatch.setattr(Election, "step", mock.AsyncMock())  # or the console would maintain all topics meanwhile
    for interval in ("INTERVAL_S", "FRESH_S", "INTERVAL_MAX_S"):  # all pages share the samples of the whole cluster
        monkeypatch.setattr(history, interval, 600.0)

    async def fill(connection: Connection) -> None:
        await add_service(connection, topic="orders", group="billing", queue="mails")
        for number in range(neighbour_count):
            name = f"neighbour{number}"
            group = f"{name}_app" if number % 2 else name  # with an underscore, its retry topics have a hash
            await add_service(connection, topic=f"{name}.events", group=group, queue=f"{name}.jobs")

    async def describe_with_admin() -> None:
        async with Admin(valkey.url) as admin:
            await admin.describe_group("billing")
            await admin.describe_topic("orders")
            await admin.offsets("billing")

    with running_console(valkey.url) as site:
        site.run(fill)
        excess = {}
        for line, allowed_count in COMMANDS_PER_NEIGHBOUR.items():
            look = site.text if line.startswith("/") else run_command
            count = count_foreign_commands(valkey, partial(look, line))
            if count > allowed_count * neighbour_count:
                excess[line] = count
    assert excess == {}
    assert count_foreign_commands(valkey, lambda: asyncio.run(describe_with_admin())) == 0
