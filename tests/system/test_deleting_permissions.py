"""Deleting needs its permission, and a command that lacks one permission changes nothing."""

import asyncio
from collections.abc import Iterator
from contextlib import AbstractAsyncContextManager
from typing import Any

import pytest

from redbroker import RedBroker, TopicPartition
from redbroker.admin import topics
from redbroker.admin.remote.through_port import ThroughPort
from redbroker.app.wiring.admin_extensions import ADMIN_EXTENSIONS
from redbroker.base.errors import KafkaError
from redbroker.settings.config import Settings
from tests.support.secure_servers import PASSWORDS
from tests.support.teams import Teams, running_teams
from tests.support.waiting import until

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def teams(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Teams]:
    with running_teams(tmp_path_factory.mktemp("teams")) as running:
        yield running


def build_login(teams: Teams, user: str) -> dict[str, Any]:
    return {
        "kafka_username": user,
        "kafka_password_file": teams.file(f"{user}.password", PASSWORDS[user]),
        "kafka_tls_ca_file": str(teams.servers.authority.ca),
    }


def build_app(teams: Teams, user: str) -> RedBroker:
    return RedBroker(f"kafka://{teams.servers.addresses['sasl_ssl']}", **build_login(teams, user))


def open_cluster(teams: Teams, user: str) -> AbstractAsyncContextManager[ThroughPort]:
    settings = Settings(bootstrap_server=teams.servers.addresses["sasl_ssl"], **build_login(teams, user))
    return ThroughPort.open(settings, ADMIN_EXTENSIONS, lambda: PASSWORDS[user])


def create_queue(teams: Teams, name: str) -> None:
    """Start and stop a service of alice that runs a queue with priorities and dead letters."""

    async def start_and_stop() -> None:
        app = build_app(teams, "alice")

        @app.queue(name, value=str, priorities=True, keep="1h").worker
        async def run(job: str) -> None: ...

        async with app:
            pass

    asyncio.run(start_and_stop())


def list_names(teams: Teams) -> list[str]:
    topic_names = [row["topic"] for row in teams.redis.json("topic list")]
    group_names = [row["group"] for row in teams.redis.json("group list")]
    return topic_names + group_names


@pytest.mark.parametrize(
    ("queue", "denied"),
    [("a.one", "--group a.one"), ("a.two", "--topic a.two"), ("a.three", "--topic a.three.high")],
)
def test_a_refused_queue_delete_deletes_nothing(teams: Teams, queue: str, denied: str) -> None:
    create_queue(teams, queue)
    teams.user("admin").out(f"acl add alice --deny -o delete {denied}")
    names = list_names(teams)
    assert f"-o delete {denied}" in teams.user("alice").error(f"queue delete {queue} --yes")
    assert list_names(teams) == names


@pytest.mark.parametrize(
    ("preparations", "denied", "line"),
    [
        ([], "-o create --topic a.c2", "topic create a.c1 a.c2"),
        (["topic create a.d1 a.d2"], "-o delete --topic a.d2", "topic delete a.d1 a.d2 --yes"),
        (
            ["topic create a.g", "group seek a.g1 --topic a.g --to 0 -y", "group seek a.g2 --topic a.g --to 0 -y"],
            "-o delete --group a.g2",
            "group delete a.g1 a.g2 --yes",
        ),
        ([], "-o write --topic a.p", "produce a.p --file FILE"),
    ],
)
def test_a_command_that_lacks_its_last_permission_changes_nothing(
    teams: Teams, preparations: list[str], denied: str, line: str
) -> None:
    alice = teams.user("alice")
    for preparation in preparations:
        alice.out(preparation)
    teams.user("admin").out(f"acl add alice --deny {denied}")
    names = list_names(teams)
    assert denied in alice.error(line.replace("FILE", teams.file("lines", "one\n")))
    assert list_names(teams) == names


def test_a_refused_trim_of_two_topics_deletes_nothing(teams: Teams) -> None:
    alice = teams.user("alice")
    for name in ("a.t1", "a.t2"):
        alice.out(f"produce {name} -p 0 --file", teams.file("lines", "one\n"))
    teams.user("admin").out("acl add alice --deny -o delete --topic a.t2")

    async def trim() -> None:
        async with open_cluster(teams, "alice") as cluster:
            await topics.trim(cluster, {TopicPartition("a.t1", 0): 1, TopicPartition("a.t2", 0): 1})

    with pytest.raises(KafkaError, match=r"-o delete --topic a\.t2"):
        asyncio.run(trim())
    assert alice.out("consume a.t1") == "one\n"


def test_permissions_on_the_cluster_are_enough_to_create_and_delete_topics(teams: Teams) -> None:
    admin = teams.user("admin")
    admin.out("acl add bob -o create -o delete --cluster")
    admin.out("acl add bob -o describe --topic c.*")
    teams.user("bob").out("topic create c.1 c.2")
    teams.user("bob").out("topic delete c.1 c.2 --yes")
    assert "c.2" not in list_names(teams)


def test_a_reader_runs_a_queue_without_its_keep(teams: Teams, caplog: pytest.LogCaptureFixture) -> None:
    teams.user("alice").out("produce a.orders --file", teams.file("lines", "one\n"))
    teams.user("admin").out("acl add bob -o read --topic a.orders")
    teams.user("admin").out("acl add bob -o all --group a.orders")
    orders = []

    async def read() -> None:
        app = build_app(teams, "bob")

        @app.queue("a.orders", value=str, keep="1s", dlq=None).worker
        async def run(order: str) -> None:
            orders.append(order)

        async with app:
            await until(lambda: orders)

    asyncio.run(read())
    assert "queue.keep.ms" not in teams.redis.json("queue describe a.orders")["configs"]
    assert "acl add bob -o alter-configs --topic a.orders" in caplog.text


def test_a_team_stores_the_keep_of_its_own_queue(teams: Teams) -> None:
    create_queue(teams, "a.own")
    assert teams.redis.json("queue describe a.own")["configs"]["queue.keep.ms"] == "3600000"
