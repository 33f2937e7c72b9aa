"""What operators see of a waiting key, and do with it. The referee is the list of what the handler has finished."""

import asyncio
import re
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest
from anyio.from_thread import start_blocking_portal

from redbroker import Connection, Producer, RedBroker, Retry
from redbroker.admin.giving_up import ORDER_NOTE
from redbroker.admin.reports.problem_rows import Problem
from redbroker.admin.reports.problems import waiting_work
from redbroker.app.handlers import key_reporter
from redbroker.app.topics.creation import AppTopics
from redbroker.client.remote.brokers import raise_if_error
from redbroker.engine.audit.stored_audit import Part
from redbroker.engine.janitor import retention
from redbroker.security.acls import Operation, ResourceType
from tests.admin.reports.problems.test_unread import load_problems
from tests.admin.skipped_events import test_resending
from tests.support.console import allow, as_alice, running_console
from tests.support.servers import wait_until
from tests.support.teams import Teams, running_teams

pytestmark = pytest.mark.slow

WAIT_S = 60


@pytest.fixture(scope="module")
def teams(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Teams]:
    with running_teams(tmp_path_factory.mktemp("teams")) as running:
        yield running


@pytest.fixture(autouse=True)
def quick_reports(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(key_reporter, "REFRESH_S", 0.2)


class Shop:
    """A service whose topic and first group are `name`. The key of the value `kim-1` is `kim`."""

    def __init__(self, teams: Teams, name: str, scheme: str = "redis") -> None:
        self.teams = teams
        self.name = f"a.{name}-{scheme}"
        self.failing = {"kim-1"}
        self.handled: list[str] = []
        self.commands = teams.redis
        self.url = teams.storage.url
        self.login = {}
        if scheme == "kafka":
            self.commands = teams.user("alice")
            self.url = f"kafka://{teams.servers.addresses['sasl_ssl']}"
            self.login = {
                "kafka_username": "alice",
                "kafka_password_file": teams.file("alice", "alice-secret\n"),
                "kafka_tls_ca_file": teams.servers.authority.ca,
            }
        teams.redis.out(f"topic create {self.name} --partitions 1")

    def send(self, *values: str) -> None:
        """Send records that are two hours old."""

        async def send_all() -> None:
            time_ms = int(time.time() - 7200) * 1000
            async with Producer(self.teams.storage.url) as producer:
                for value in values:
                    await producer.send(self.name, value.encode(), key=value[:3].encode(), timestamp_ms=time_ms)

        asyncio.run(send_all())

    @contextmanager
    def run(self, **options: Any) -> Iterator[RedBroker]:
        app = RedBroker(self.url, service_name=self.name, **self.login)
        retry = Retry(backoff="fixed", backoff_s=600)
        defaults = {"group": self.name, "retry": retry}

        @app.topic(self.name, value=bytes).subscribe(**defaults | options)
        async def bill(value: bytes) -> None:
            if value.endswith(b"hopeless"):
                raise ValueError("hopeless")
            if value.endswith(b"bug"):
                raise KeyError(value)
            if value.decode() in self.failing:
                raise ConnectionError("<b>[red]\x1b no tax, password=hunter2")
            self.handled.append(value.decode())

        with start_blocking_portal() as portal, portal.wrap_async_context_manager(app):
            yield app

    def run_until_handled(self, value: str, **options: Any) -> None:
        with self.run(**options):
            self.send(value)
            wait_until(lambda: value in self.handled, WAIT_S)

    def list_keys(self) -> list[tuple[str, int]]:
        """Return each waiting key with its number of records."""
        result = self.commands(f"group describe {self.name} --format json")
        return [] if result.code else [(row["key"], row["records"]) for row in result.json["waiting_keys"]]

    def trace(self, key: str) -> list[str]:
        """Return the state of each record of a key."""
        lines = self.commands.json(f"trace {key}")["records"]
        return [outcome["state"] for line in lines for outcome in line["groups"] if outcome["group"] == self.name]

    def count_audit_lines(self) -> int:
        async def load_lines() -> list[Any]:
            async with Connection(self.teams.storage.url) as connection:
                return [line for part in Part for line in (await connection.engine.stored_audit.read(part))[0]]

        return sum("give up record" in str(line) and self.name in str(line) for line in asyncio.run(load_lines()))


async def give_up_as_0_12(cluster: Any, group: str, topic: str, partition: int, offset: int) -> None:
    """Send the request with which a command of 0.12.0 gives up one record through a worker."""
    fields = {"group_id": group, "topic": topic, "partition": partition, "offset": offset}
    raise_if_error(await cluster.connection.ask("give_up_record", **fields))


@pytest.mark.parametrize("scheme", ["redis", "kafka"])
def test_a_waiting_key_is_shown_and_given_up(teams: Teams, scheme: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(waiting_work, "KEY_WAIT_S", 0.1)
    shop = Shop(teams, "shown", scheme)
    commands = shop.commands
    name = shop.name
    shop.failing.add("lee-1")
    shop.send("kim-1", "ann-1", "kim-2", "lee-1", "lee-2")
    with shop.run() as app:
        wait_until(lambda: shop.list_keys() == [("kim", 2), ("lee", 2)] and shop.trace("ann") == ["done"], WAIT_S)
        assert shop.trace("kim") == ["retrying", "waiting"]
        assert app.health()["subscriptions"][0]["waiting_key_s"] > 0
        description = commands.out(f"group describe {name}")
        for text in (description, commands.out("trace kim")):
            assert r"ConnectionError: <b>[red]\x1b no tax, password=***" in text
        wait_until(lambda: "2 keys failing" in commands.out("services"), WAIT_S)
        wait_until(lambda: f"Group {name} has 2 waiting keys" in teams.redis("doctor").out, WAIT_S)
        assert re.search(r"ConnectionError \(test_giving_up_outcome.py:\d+ in bill\)", teams.redis("doctor").out)
        assert f"{name}.dlq" not in commands.out("services --format json") + commands.out("topic list")

        for wrong_position in (f"{name}:0:1", f"{name}:0:2", f"{name}:7:0"):
            assert "lists no key" in commands.error(f"group give-up {name} {wrong_position} --yes")
        assert "TOPIC:PARTITION:OFFSET" in commands.error(f"group give-up {name} 0:0 --yes")
        [advice] = re.findall(r"redbroker (group give-up .*)", description)
        notes = commands(advice, "--dry-run").err
        assert "outage" not in description + notes
        assert ORDER_NOTE in notes
        assert "dead letter in" in commands.out(f"group give-up {name} {name}:0:3 --yes")  # no commit can pass it
        assert shop.list_keys() == [("kim", 2)]
        shop.failing.clear()
        assert "no dead letter" in commands.out(advice, "--yes")
        wait_until(lambda: len(shop.handled) == 4 and shop.count_audit_lines() == 2, WAIT_S)
        assert not shop.list_keys()
    assert shop.handled == ["ann-1", "lee-2", "kim-1", "kim-2"]
    [dead_letter] = commands.json(f"dlq list {name}.dlq")
    assert "no tax" in str(dead_letter)
    assert shop.trace("lee") == ["dead", "done"]
    assert f"Open dead letters in {name}.dlq" in teams.redis("doctor").out
    commands.out(f"dlq retry {name}.dlq --all --yes")
    with shop.run():
        wait_until(lambda: "lee-1" in shop.handled, WAIT_S)
    assert f"{name}.dlq" not in [link["topic"] for link in commands.json("services")["links"]]


def test_nothing_is_given_up_without_a_service_or_with_one_of_0_12_without_dlq(
    teams: Teams, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(AppTopics, "choose_dead_letter_topic", lambda *_: None)  # what such a member reports
    shop = Shop(teams, "kept")
    shop.send("kim-1")
    command = f"group give-up {shop.name} {shop.name}:0:0 --yes"
    with shop.run():
        wait_until(shop.list_keys, WAIT_S)
        assert "give-up" not in shop.commands.out(f"group describe {shop.name}")
        assert "update the service" in shop.commands.error(command)
        assert "update the service" in shop.commands.error(f"group give-up {shop.name} --all --yes")
    assert "start its service" in shop.commands.error(command)


@pytest.mark.parametrize(("exactly_once", "is_named"), [(False, False), (True, False), (True, True)])
def test_without_the_permission_a_record_waits_until_the_advised_command_has_run(
    teams: Teams, exactly_once: bool, is_named: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(waiting_work, "KEY_WAIT_S", 0.1)
    shop = Shop(teams, f"denied-{exactly_once}-{is_named}", "kafka")
    group = f"other-{exactly_once}-{is_named}"  # alice has no permission for topics with this name
    teams.redis.out(f"acl add alice -o all --group {group} --transactional-id {group}*")
    dlq = f"{group}.dlq"
    grant = f"acl add alice -o create -o write --topic {dlq}"
    if is_named:
        teams.redis.out(f"acl add alice -o create -o describe --topic {dlq}")
        grant = f"acl add alice -o write --topic {dlq}"
    shop.send("kim-1", "kim-2", "ann-1")
    with (
        shop.run(group=group, exactly_once=exactly_once, dlq=dlq if is_named else None) as app,
        running_console(teams.storage.url) as site,
    ):
        wait_until(lambda: "1 waiting key" in teams.redis(f"group describe {group}").out, WAIT_S)
        assert not app.connection.engine.topics.refused  # it has not asked for the topic
        errors = [shop.commands.error(f"group give-up {group} {what} --yes") for what in (f"{shop.name}:0:0", "--all")]
        for text in (*errors, teams.redis.out(f"group describe {group}"), teams.redis("doctor").out):
            assert f"redbroker {grant}" in text
        assert grant in site.get(f"/group?name={group}").text
        assert shop.handled == ["ann-1"]
        teams.redis.out(grant)
        wait_until(lambda: teams.redis(f"group try-now {group} --all --yes") and "kim-2" in shop.handled, WAIT_S)
    assert len(teams.redis.json(f"dlq list {dlq}")) == 1


def test_a_command_of_0_12_gives_up_a_record(teams: Teams, monkeypatch: pytest.MonkeyPatch) -> None:
    async def give_up_only(cluster: Any, group: str, partition: Any, offset: int, wait_s: float) -> str:
        await give_up_as_0_12(cluster, group, *partition, offset)
        return "unknown"

    monkeypatch.setattr("redbroker.cli.give_up.give_up_and_wait", give_up_only)
    shop = Shop(teams, "earlier", "kafka")
    shop.send("kim-1", "kim-2")
    with shop.run():
        wait_until(shop.list_keys, WAIT_S)
        shop.commands.out(f"group give-up {shop.name} {shop.name}:0:0 --yes")
        wait_until(lambda: shop.handled == ["kim-2"], WAIT_S)
    assert shop.trace("kim") == ["dead", "done"]


def test_a_renamed_group_gets_the_dead_letters_in_the_topic_of_its_former_name(teams: Teams) -> None:
    shop = Shop(teams, "former")
    shop.send("kim-1")
    shop.run_until_handled("kim-2", retry=Retry(attempts=1))
    shop.failing.clear()
    with shop.run(group=f"{shop.name}.new", formerly=shop.name):
        wait_until(lambda: f"{shop.name}.dlq" in shop.commands(f"group describe {shop.name}.new").out, WAIT_S)
        shop.commands.out(f"dlq retry {shop.name}.dlq --all --yes")
        wait_until(lambda: "kim-1" in shop.handled, WAIT_S)


def test_in_an_outage_giving_up_is_possible_but_not_advised(teams: Teams) -> None:
    shop = Shop(teams, "outage")
    name = shop.name
    shop.failing = {"eve-1"}
    shop.send("eve-1")
    with shop.run(retry=Retry(outage_on=(ConnectionError,))), running_console(teams.storage.url) as site:
        wait_until(shop.list_keys, WAIT_S)
        description = shop.commands.out(f"group describe {name}")
        assert "by themselves" in description
        assert "give-up" not in description + shop.commands.out("trace eve")
        for path in (f"/group?name={name}", f"/group/give-up?name={name}&record={name}:0:0"):
            assert "by themselves" in site.get(path).text
        result = shop.commands(f"group give-up {name} {name}:0:0 --yes")
        assert "by themselves" in result.err
        assert "dead letter in" in result.out
    assert shop.trace("eve") == ["dead"]


@pytest.mark.parametrize("scheme", ["redis", "kafka"])
def test_among_many_keys_a_rare_error_is_shown_and_any_record_is_given_up(teams: Teams, scheme: str) -> None:
    shop = Shop(teams, "many", scheme)
    commands = shop.commands
    name = shop.name
    shop.send(*(f"{number:03}-bug" for number in range(70)), "zoe-hopeless", "069-later")
    with shop.run():
        wait_until(lambda: ("zoe", 1) in shop.list_keys(), WAIT_S)
        description = commands.out(f"group describe {name}")
        for text in ("70 with KeyError (", "1 with ValueError (", "key zoe", f"give-up {name} {name}:0:70"):
            assert text in description
        assert "069" not in dict(shop.list_keys())
        command = f"group give-up {name} {name}:0:69 --yes"
        assert commands.json(command)["outcome"] == "dead"
        wait_until(lambda: shop.handled == ["069-later"], WAIT_S)
        assert "already finished" in commands.error(command)
        assert "lists no key" in commands.error(f"group give-up {name} {name}:0:72 --yes")
    assert len(commands.json(f"dlq list {name}.dlq")) == 1


@pytest.mark.parametrize(("readable", "visible"), [("group", "topic"), ("topic", "group")])
def test_keys_need_read_on_the_topic_and_giving_up_also_on_the_group(teams: Teams, readable: str, visible: str) -> None:
    shop = Shop(teams, readable)
    name = shop.name
    shop.send("kim-1")
    teams.user("admin").out(f"acl add bob -o read --{readable} {name}")
    teams.user("admin").out(f"acl add bob -o describe --{visible} {name}")
    bob = teams.user("bob")
    with shop.run():
        wait_until(lambda: "1 waiting key" in bob(f"group describe {name}").out, WAIT_S)
        [row] = bob.json(f"group describe {name}")["waiting_keys"]
        assert bool(row["key"]) == bool(row["error"]) == (readable == "topic")
        assert f"Read {visible.title()}" in bob.error(f"group give-up {name} {name}:0:0 --yes")
        with pytest.MonkeyPatch.context() as patch:  # the worker also refuses a client that does not ask first
            patch.setattr("redbroker.cli.give_up.plan_give_up", give_up_as_0_12)
            assert f"Read {visible.title()}" in bob.error(f"group give-up {name} {name}:0:0 --yes")


def test_the_console_shows_and_gives_up_with_the_same_permissions(teams: Teams) -> None:
    shop = Shop(teams, "console")
    name = shop.name = "console"  # alice has no permissions for this name
    teams.redis.out(f"topic create {name} --partitions 1")
    shop.send("kim-1", "kim-2")
    path = f"/group/give-up?name={name}&record={name}:0:0"
    with shop.run(), running_console(teams.storage.url, secret="s", acls=True) as site:

        def load_page() -> str:
            return as_alice(site, "GET", f"/group?name={name}").text

        site.run(lambda connection: allow(connection, name, ResourceType.GROUP, Operation.READ))
        site.run(lambda connection: allow(connection, name, ResourceType.TOPIC, Operation.DESCRIBE))
        wait_until(lambda: "You may not read this topic" in load_page(), WAIT_S)
        assert not re.search(">kim<|no tax|Give up", load_page())
        assert [as_alice(site, method, path).status_code for method in ("GET", "POST")] == [403, 403]
        site.run(lambda connection: allow(connection, name, ResourceType.TOPIC, Operation.READ))
        wait_until(lambda: "Give up" in load_page(), WAIT_S)
        assert ">kim<" in load_page()
        question = as_alice(site, "GET", path).text
        assert "ConnectionError: &lt;b&gt;" in question
        assert ORDER_NOTE in question
        assert not shop.handled
        assert as_alice(site, "POST", path).status_code == 303
        wait_until(lambda: shop.handled == ["kim-2"] and "Waiting keys" not in load_page(), WAIT_S)
        assert as_alice(site, "POST", path).status_code == 400
        assert "waits for that message" not in load_page()
        for answered_path in (path, f"/group/keys?name={name}&action=try-now&record={name}:0:0"):
            group_path = as_alice(site, "GET", answered_path).headers["location"]
            assert "No key waits for that message now." in as_alice(site, "GET", group_path).text
        assert as_alice(site, "GET", f"/group/give-up?name={name}&record=0:0").status_code == 400


def test_deleted_records_that_a_service_holds_are_no_certain_loss(
    teams: Teams, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(retention, "COMMIT_WAIT_S", 0)
    shop = Shop(teams, "held")
    name = shop.name
    later_values = [f"kim-{number}" for number in range(2, 22)]
    shop.send("kim-1", *later_values, "ann-1")

    async def load_losses() -> list[Problem]:
        async with Connection(teams.storage.url) as connection:
            engine = connection.engine
            partition = engine.log.partitions.get(engine.topics.all()[name], 0)
            await engine.janitor.retention.run([partition])  # the worker's next round is too far away
            problems = await load_problems(engine)
        return [problem for problem in problems if problem["id"] == f"deleted_unread:{name}:{name}"]

    with shop.run(), running_console(teams.storage.url) as site:
        wait_until(lambda: shop.list_keys() == [("kim", 21)] and shop.trace("ann") == ["done"], WAIT_S)
        shop.commands.out(f"topic config {name} --set retention.ms=60000 --yes")
        wait_until(lambda: asyncio.run(load_losses()), WAIT_S)
        assert "is deleted" in site.text(f"/topics/{name}/messages/0/0", 404)
        shop.commands.out(f"group give-up {name} --all --yes")
        wait_until(lambda: shop.handled == ["ann-1", *later_values], WAIT_S)
    [problem] = asyncio.run(load_losses())
    assert problem["sentence"] == f"Group {name} may have missed up to 21 messages of {name}"
    assert problem["remedy"].startswith("Check which were handled before you send any again")
    assert problem["severity"] == "critical"


def test_nothing_is_reported_while_no_key_waits(teams: Teams, monkeypatch: pytest.MonkeyPatch) -> None:
    calls = []
    monkeypatch.setattr(key_reporter, "encode_key_report", calls.append)
    Shop(teams, "quiet").run_until_handled("ann-1")
    assert not calls


@pytest.mark.parametrize("scheme", ["redis", "kafka"])
def test_renames_keep_what_is_done_behind_a_waiting_key(teams: Teams, scheme: str) -> None:
    shop = Shop(teams, "renamed", scheme)
    first, second, third = (f"{shop.name}.{word}" for word in ("first", "second", "third"))
    shop.send("kim-1", "kim-2")
    shop.run_until_handled("ann-1", group=first)
    shop.commands.out(f"group rename {first} {second} --yes")
    shop.run_until_handled("ann-2", group=second)
    shop.run_until_handled("ann-3", group=third, formerly=second)
    shop.run_until_handled("ann-4", group=second)
    shop.failing.clear()
    shop.run_until_handled("kim-3", group=third, formerly=second)
    assert shop.handled == ["ann-1", "ann-2", "ann-3", "ann-4", "kim-1", "kim-2", "kim-3"]


@pytest.mark.parametrize("way", ["command", "code"])
def test_a_rename_moves_no_retry_that_is_done(teams: Teams, way: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("redbroker.admin.renaming.retry_mover.CHUNK_SIZE", 1)
    shop = Shop(teams, way)
    name = shop.name
    shop.failing = {"kim-1", "ann-1", "kim-2"}
    shop.send("kim-1", "ann-1", "kim-2")
    shop.run_until_handled("eve-1", retry=Retry(attempts=1))
    shop.commands.out(f"dlq retry {name}.dlq --all --yes")
    shop.failing = {"kim-1"}
    with shop.run():
        wait_until(lambda: "ann-1" in shop.handled, WAIT_S)
    if way == "command":
        shop.commands.out(f"group rename {name} {name}.new --yes")
    shop.failing.clear()
    with shop.run(group=f"{name}.new", formerly=name if way == "code" else None):
        wait_until(lambda: "kim-2" in shop.handled, WAIT_S)
    assert shop.handled == ["eve-1", "ann-1", "kim-1", "kim-2"]


@pytest.mark.parametrize("scheme", ["redis", "kafka"])
def test_a_seek_to_the_same_offset_forgets_what_is_done(teams: Teams, scheme: str) -> None:
    shop = Shop(teams, "seek", scheme)
    shop.send("kim-1")
    shop.run_until_handled("ann-1")
    assert shop.trace("ann") == ["done"]
    shop.commands.out(f"group seek {shop.name} --to start --yes")
    assert shop.trace("ann") == ["waiting"]
    shop.run_until_handled("ann-2")
    assert shop.handled == ["ann-1", "ann-1", "ann-2"]


@pytest.mark.parametrize("first_type", ["added", "fee"])
def test_an_event_that_is_skipped_behind_a_waiting_key_is_not_called_done(teams: Teams, first_type: str) -> None:
    shop = test_resending.Shop(teams, f"first-{first_type}")
    shop.send(first_type, "added", "fee", "added")
    app = shop.build_app()
    events = app.topic(shop.topic, value=test_resending.Added | test_resending.Fee)

    @events.group(
        shop.group,
    ).on(test_resending.Added)
    async def add(event: test_resending.Added) -> None:
        assert event.id != 1
        shop.calls.append(event.id)

    with start_blocking_portal() as portal, portal.wrap_async_context_manager(app):
        wait_until(lambda: 3 in shop.calls, WAIT_S)
    assert "or was skipped" in teams.redis.out(f"trace {shop.topic}-2")
    # An earlier skip shows where the type is, so the trace knows which events were handled.
    assert ("or was skipped" in teams.redis.out(f"trace {shop.topic}-3")) == (first_type == "added")
