"""A group gets the events that it has skipped: each one once, in their order, and only when it has a handler."""

import asyncio
import json
import logging
import random
import re
import shlex
import signal
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Collection, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from typing import Any, Literal

import pytest
from anyio.from_thread import start_blocking_portal

from redbroker import Avro, Context, JsonSchema, Producer, RedBroker, Retry
from redbroker.admin.erasure import erasing
from redbroker.app.handlers.commit.done_notes import DoneNotes
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.cli import resend_skipped
from redbroker.client.producer.producer import Producer as CoreProducer
from tests.support.console import running_console
from tests.support.schemas import http_registry, record
from tests.support.servers import wait_until
from tests.support.teams import Commands, Teams, running_teams

pytestmark = pytest.mark.slow


@dataclass
class Added:
    id: int
    type: Literal["added"] = "added"


@dataclass
class Fee:
    id: int
    type: Literal["fee"] = "fee"


@dataclass
class Tip:
    id: int
    type: Literal["tip"] = "tip"


CLASSES = {"added": Added, "fee": Fee, "tip": Tip}


@pytest.fixture(scope="module")
def teams(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Teams]:
    with running_teams(tmp_path_factory.mktemp("teams")) as teams:
        yield teams


class Shop:
    """A topic, and the versions of a service that reads it. `calls` has the ids that its handlers have got."""

    def __init__(self, teams: Teams, topic: str, group: str = "", *, partitions: int = 1) -> None:
        self.teams = teams
        self.topic = topic
        self.group = group or f"{topic}-billing"
        self.commands = teams.redis
        self.has_login = False
        self.types: list[str] = []
        """The type of each event, by its id."""
        self.calls: list[int] = []
        self.partitions = partitions
        teams.redis.out(f"topic create {topic} -p {partitions}")

    def send(self, *types: str) -> None:
        """Send an event of each type. Its id also chooses its partition."""
        numbered = list(enumerate(types, start=len(self.types)))
        self.types += types
        for partition in range(self.partitions):
            events = [
                {"id": number, "type": name} for number, name in numbered if number % self.partitions == partition
            ]
            lines = "".join(f"{self.topic}-{event['id']}|{json.dumps(event)}\n" for event in events)
            if lines:
                file = self.teams.file("events", lines)
                self.teams.redis.out(f"produce {self.topic} -p {partition} -k | --file", file)

    def build_app(self) -> RedBroker:
        if not self.has_login:
            return RedBroker(self.teams.storage.url)
        return RedBroker(
            f"kafka://{self.teams.servers.addresses['sasl_ssl']}",
            kafka_username="alice",
            kafka_password_file=self.teams.file("alice", "alice-secret\n"),
            kafka_tls_ca_file=self.teams.servers.authority.ca,
        )

    def build_version(self, handled: Collection[str], declared: Collection[str] = (), **options: Any) -> RedBroker:
        app = self.build_app()
        value_type: Any = Added
        for name in (*handled, *declared):
            value_type |= CLASSES[name]
        group = app.topic(self.topic, value=value_type).group(self.group, **options)

        async def handle(event: Any) -> None:
            self.calls.append(event.id)

        for name in handled:
            group.on(CLASSES[name])(handle)
        return app

    def run(self, handled: Collection[str], declared: Collection[str] = (), **options: Any) -> Any:
        """Run a version of the service. The block begins and ends when it has read everything."""
        return self.run_app(self.build_version(handled, declared, **options))

    @contextmanager
    def run_app(self, app: RedBroker) -> Iterator[None]:
        with start_blocking_portal() as portal, portal.wrap_async_context_manager(app):
            wait_until(self._has_read_all)
            yield
            wait_until(self._has_read_all)

    def deploy(self, handled: Collection[str], declared: Collection[str] = (), **options: Any) -> None:
        """Run a version of the service until it has read everything."""
        with self.run(handled, declared, **options):
            pass

    def _has_read_all(self) -> bool:
        result = self.teams.redis("group describe --format json", self.group)
        if result.code or not result.json["members"]:
            return False
        read_topics = {row["topic"] for row in result.json["partitions"] if row["member"]}
        names = [row["topic"] for row in self.teams.redis.json("topic list")]
        rerun_topics = {name for name in names if name.endswith(".retry-0") and self.topic in name}
        own_topics = {name for name in rerun_topics if re.sub(r"\W", "-", self.group) in re.sub(r"\W", "-", name)}
        return {self.topic, *own_topics} <= read_topics and not result.json["lag"]

    def count_skipped(self) -> dict[str | None, int]:
        return {row["type"]: row["count"] for row in self.commands.json("group describe", self.group)["skipped"]}

    def trace(self, number: int) -> dict[str, Any]:
        [record] = self.commands.json("trace", f"{self.topic}-{number}")["records"]
        return next(row for row in record["groups"] if row["group"] == self.group)

    def resend(self, *options: str) -> Any:
        return self.commands.json("group resend-skipped --yes", self.group, *options)


def list_warnings(caplog: pytest.LogCaptureFixture) -> list[str]:
    """Return the warnings about groups. Others are about the settings of the test's Redis."""
    messages = [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING]
    return [message for message in messages if message.startswith("Group")]


def follow(commands: Commands, advice: str, exit_code: int = 0) -> str:
    """Run the command at the end of a line of advice as a shell would, and return all that it prints."""
    [command] = re.findall(r"redbroker (group resend-skipped .*)", advice)
    result = commands("", *shlex.split(command), "--yes")
    assert result.code == exit_code, result
    return " ".join((result.out + result.err).split())


def test_the_command_in_the_log_repairs_a_sender_that_was_deployed_first(
    teams: Teams, caplog: pytest.LogCaptureFixture
) -> None:
    shop = Shop(teams, "first", "the shop's billing")
    shop.send("added", "fee", "tip", "added", "fee")
    shop.deploy(["added"], dlq="first.dlq")
    [warning, _] = list_warnings(caplog)
    assert shop.count_skipped() == {"fee": 2, "tip": 1}
    assert [shop.trace(number)["state"] for number in (0, 1, 3)] == ["done", "skipped", "done"]
    command = shop.trace(1)["resend_command"]
    assert warning.endswith(command)
    assert f"  {command}" in teams.redis("group describe", shop.group).lines
    assert command in teams.redis.out("trace first-1")
    assert command in teams.redis("group rerun --dry-run", shop.group, "first:0:1").err
    assert "send 3 skipped events" in teams.redis.out("group resend-skipped --dry-run", shop.group)
    assert "--yes" in teams.redis.error("group resend-skipped", shop.group)
    assert "frist" in teams.redis.error("group resend-skipped --yes --topic frist", shop.group)

    caplog.clear()
    with shop.run(["added", "fee", "tip"], dlq="first.dlq"):
        assert "sent 3 events" in follow(teams.redis, warning)
        assert "nothing to send" in follow(teams.redis, warning)
    assert shop.calls == [0, 3, 1, 2, 4]
    assert shop.count_skipped() == {}
    assert shop.trace(1)["state"] == "done"
    assert len(teams.redis("consume first").lines) == 5
    assert not list_warnings(caplog)
    with running_console(teams.storage.url) as site:
        assert "sent skipped events to the group" in site.text("/audit")


def test_a_declared_type_is_sent_only_by_its_name(teams: Teams) -> None:
    shop = Shop(teams, "declared")
    shop.send("fee", "tip", "fee")
    shop.deploy(["added"], declared=["fee"])
    rows = teams.redis.json("group describe", shop.group)["skipped"]
    assert [(row["type"], row["declared"]) for row in rows] == [("tip", False), ("fee", True)]
    with running_console(teams.storage.url) as site:
        page = site.text(f"/group?name={shop.group}")
        assert "has skipped events of an unexpected type" in page
        assert f"Skipped by {shop.group}" in site.text("/trace?value=declared-1")
        assert "All groups are done" in site.text("/trace?value=declared-0")
        assert "fee 2 no handler" in page
        assert page.count("resend-skipped") == 1
    assert teams.redis.out("group describe", shop.group).count("resend-skipped") == 1
    assert "skipping is normal" in teams.redis.out("trace declared-0")
    with shop.run(["added", "fee", "tip"]):
        result = teams.redis("group resend-skipped --yes", shop.group)
        assert shop.calls == [1]
        assert "stay skipped: 'fee'" in result.err
        assert "resend-skipped" not in result.err
        description = teams.redis.out("group describe", shop.group)
        assert "skipping is normal" in description
        assert description.count("resend-skipped") == 1
        with running_console(teams.storage.url) as site:
            assert "Skipping is normal" in site.text(f"/group?name={shop.group}")
        follow(teams.redis, teams.redis("group resend-skipped --yes", shop.group).err)
    assert shop.calls == [1, 0, 2]


def test_events_stay_skipped_until_there_is_a_handler(teams: Teams) -> None:
    shop = Shop(teams, "early")
    shop.send("fee", "tip", "fee")
    with shop.run(["added"]):
        output = follow(teams.redis, shop.trace(0)["resend_command"], exit_code=1)
        assert "stay skipped: 2 of the type 'fee', 1 of" in output
    assert shop.trace(0)["state"] == "skipped"
    assert shop.resend()["sent"] == 3
    assert shop.resend()["sent"] == 0  # they wait for the service
    assert shop.trace(0)["state"] == "waiting"
    shop.deploy(["added", "fee"])
    assert (shop.calls, shop.count_skipped()) == ([0, 2], {"tip": 1})


def test_the_attempts_of_a_resent_event_outlast_a_deploy(teams: Teams) -> None:
    shop = Shop(teams, "attempts")
    shop.send("fee")
    shop.deploy(["added"])
    shop.resend()
    attempts = []

    async def fail(_event: Any, ctx: Context) -> None:
        attempts.append(ctx.attempt)
        raise KeyError("IT")

    for backoff_s in (600, 0):
        app = shop.build_app()
        retry = Retry(attempts=2, backoff_s=backoff_s)
        app.topic(shop.topic, value=Added | Fee).group(shop.group, retry=retry).on(Fee)(fail)
        with start_blocking_portal() as portal, portal.wrap_async_context_manager(app):
            wait_until(lambda: len(attempts) > (0 if backoff_s else 1))  # noqa: B023
    assert attempts == [1, 2]


@pytest.mark.parametrize(("has_tip_handler", "exactly_once"), [(True, False), (True, True), (False, False)])
def test_behind_a_resent_event_that_waits_a_deploy_neither_repeats_nor_skips_one(
    teams: Teams, monkeypatch: pytest.MonkeyPatch, has_tip_handler: bool, exactly_once: bool
) -> None:
    shop = Shop(teams, f"behind-{has_tip_handler}-{exactly_once}".lower())
    shop.send("fee", "tip", "fee")
    shop.deploy(["added"])
    shop.resend()

    async def handle(event: Any) -> None:
        if event.id == 0:
            raise KeyError("IT")
        shop.calls.append(event.id)

    app = shop.build_app()
    group = app.topic(shop.topic, value=Added | Fee | Tip).group(shop.group, exactly_once=exactly_once)
    for event_type in (Fee, Tip) if has_tip_handler else (Fee,):
        group.on(event_type)(handle)
    with start_blocking_portal() as portal, portal.wrap_async_context_manager(app):
        wait_until(lambda: 2 in shop.calls)
    is_full = iter([True])  # so the event that has waited is put off once, and read again
    monkeypatch.setattr(DoneNotes, "is_full_after_catching_up", lambda *_: next(is_full, False))
    shop.deploy(["fee", "tip"], exactly_once=exactly_once)
    assert shop.count_skipped() == {}
    if has_tip_handler:
        assert shop.calls == [1, 2, 0]
    else:  # no note may call the tip done
        assert set(shop.calls) == {0, 1, 2}


def test_it_says_what_retention_has_deleted(teams: Teams) -> None:
    shop = Shop(teams, "trimmed")
    shop.send("tip", "fee", "fee", "fee")
    shop.deploy(["added"])
    teams.redis.out("topic trim trimmed --before 2 --yes")
    rows = teams.redis.json("group describe", shop.group)["skipped"]
    assert [(row["type"], row["deleted"], bool(row["command"])) for row in rows] == [
        ("fee", 0, True),
        ("tip", 1, False),
    ]
    with shop.run(["added", "fee", "tip"]):
        result = shop.resend()
    assert {row["type"]: row["deleted"] for row in result["types"]} == {"fee": 1, "tip": 1}
    assert (shop.calls, result["still_skipped"]) == ([2, 3], 0)


@pytest.mark.parametrize("trimmed_count", [0, 1])
def test_an_erased_event_is_not_sent_again_and_is_no_loss(
    teams: Teams, monkeypatch: pytest.MonkeyPatch, trimmed_count: int
) -> None:
    monkeypatch.setattr(erasing, "FOLLOW_S", 0)  # no handler runs
    shop = Shop(teams, f"erased{trimmed_count}")
    shop.send("fee", "fee", "fee")
    shop.deploy(["added"])
    teams.redis.out(f"topic erase {shop.topic} --key {shop.topic}-2 --yes")
    if trimmed_count:
        teams.redis.out(f"topic trim {shop.topic} --before {trimmed_count} --yes")
    with shop.run(["added", "fee"]):
        result = teams.redis("group resend-skipped --yes --format json", shop.group)
    assert "has 1 fewer events" in result.err
    assert [row["deleted"] for row in result.json["types"]] == [trimmed_count]
    assert (shop.calls, result.json["still_skipped"]) == ([0, 1][trimmed_count:], 0)


def test_a_compacted_topic_names_an_erasure_as_a_cause(teams: Teams, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(erasing, "FOLLOW_S", 0)  # no handler runs
    shop = Shop(teams, "erasedtable")
    shop.send("fee", "fee")
    shop.deploy(["added"])
    teams.redis.out(f"topic config {shop.topic} --set cleanup.policy=compact --yes")
    teams.redis.out(f"topic erase {shop.topic} --key {shop.topic}-1 --yes")
    with shop.run(["added", "fee"]):
        result = teams.redis("group resend-skipped --yes", shop.group)
    assert "retention, compaction or an erasure has deleted 1 skipped event" in result.err


def test_a_team_repairs_its_group_in_the_topic_of_another_team(teams: Teams) -> None:
    shop = Shop(teams, "b.tasks", "a.billing")
    teams.user("admin").out("acl add alice -o read --topic b.tasks")
    shop.commands = teams.user("alice")
    shop.has_login = True
    shop.send("fee", "added", "fee")
    shop.deploy(["added"])
    shop.commands.out("group seek a.billing --to end --yes")
    assert (shop.count_skipped(), shop.trace(0)["state"]) == ({"fee": 2}, "skipped")
    assert "permission" in teams.user("bob").error("group resend-skipped a.billing --yes")
    assert shop.resend()["sent"] == 2
    assert shop.resend()["sent"] == 0
    shop.deploy(["added", "fee"])
    assert (shop.calls, shop.count_skipped()) == ([1, 0, 2], {})


def test_skipped_events_go_along_with_a_former_name(teams: Teams) -> None:
    shop = Shop(teams, "former", "old")
    shop.send("fee", "tip", "fee", "tip")
    shop.deploy(["added"])
    with shop.run(["added", "fee"]):
        shop.resend("--type=fee")
    shop.resend("--type=tip")  # these copies wait under the old name
    shop.group = "new"
    with shop.run(["added", "fee", "tip"], formerly="old"):
        shop.resend()
    assert (shop.calls, shop.count_skipped()) == ([0, 2, 1, 3], {})


def test_a_seek_back_counts_nothing_twice_and_doubles_nothing(teams: Teams) -> None:
    shop = Shop(teams, "sought")
    shop.send("fee", "fee", "fee", "fee")
    shop.deploy(["added"])
    teams.redis.out("group seek --to 1 --yes", shop.group)
    shop.deploy(["added"])
    assert shop.count_skipped() == {"fee": 4}
    teams.redis.out("group seek --to 2 --yes", shop.group)
    with shop.run(["added", "fee"]):
        shop.resend()
    assert (shop.calls, shop.count_skipped()) == ([2, 3, 0, 1], {})


def test_events_that_a_seek_has_passed_are_not_resent(teams: Teams) -> None:
    shop = Shop(teams, "passed")
    shop.send("fee")
    shop.deploy(["added"])
    shop.send("fee", "fee")
    teams.redis.out("group seek --to end --yes", shop.group)
    shop.send("fee")
    shop.deploy(["added"])
    assert shop.count_skipped() == {"fee": 2}
    with shop.run(["added", "fee"]):
        shop.resend()
    assert (shop.calls, shop.count_skipped()) == ([0, 3], {})


def test_a_flood_of_types_is_counted_without_filling_the_commit(teams: Teams) -> None:
    shop = Shop(teams, "flood")
    shop.send("fee", *(f"ü\x1b{number}" * 50 for number in range(300)), "fee")
    shop.deploy(["added"], dlq="flood.dlq")
    counts = shop.count_skipped()
    assert (sum(counts.values()), counts["fee"]) == (302, 2)
    assert [shop.trace(number)["state"] for number in (1, 300)] == ["skipped", "unknown"]
    with shop.run(["added", "fee"], dlq="flood.dlq"):
        output = follow(teams.redis, shop.trace(0)["resend_command"], exit_code=1)
        assert "more types than it can store" in output
    assert shop.calls == [0, 301]


def test_an_own_deserializer_and_then_a_batch_handler(teams: Teams) -> None:
    shop = Shop(teams, "own")
    shop.send("fee", "fee", "added", "fee")

    def deserialize(data: bytes) -> Any:
        fields = json.loads(data)
        return Added(fields["id"]) if fields["type"] == "added" else fields

    app = shop.build_app()
    topic = app.topic("own", value=Added | Tip, value_deserializer=deserialize)
    topic.group(shop.group).on(Added)(lambda event: shop.calls.append(event.id))
    with shop.run_app(app):
        assert shop.count_skipped() == {"dict": 3}

    shop.send("added")
    app = shop.build_app()
    subscribe = app.topic("own", value=dict).subscribe(group=shop.group, batch=10)
    subscribe(lambda events: shop.calls.extend(event["id"] for event in events))
    with shop.run_app(app):
        shop.resend()
    assert (shop.calls, shop.count_skipped()) == ([2, 4, 0, 1, 3], {})


@pytest.mark.parametrize("form", ["avro", "json"])
def test_the_type_is_found_with_a_schema(teams: Teams, monkeypatch: pytest.MonkeyPatch, form: str) -> None:
    shop = Shop(teams, f"schema-{form}")
    schema: Any = JsonSchema({"type": "object"})
    if form == "avro":
        schema = Avro([record(name, id="long", type="string") for name in ("Added", "Fee")])
    with http_registry() as registry:

        def build_app(*handled: Any) -> tuple[RedBroker, Any]:
            app = RedBroker(teams.storage.url, schema_registry_url=registry.url)
            topic = app.topic(shop.topic, key=str, value=Added | Fee, value_schema=schema)
            group = topic.group(shop.group)
            for member in handled:
                group.on(member)(lambda event: shop.calls.append(event.id))
            return app, topic

        async def send() -> None:
            app, topic = build_app()
            async with app:
                for event in (Fee(0), Added(1), Fee(2)):
                    await topic.send(event, key=f"{shop.topic}-{event.id}")

        asyncio.run(send())
        with shop.run_app(build_app(Added)[0]):
            [type_name] = shop.count_skipped()
        if form == "avro":
            assert shop.trace(1)["state"] == "unknown"
            assert "schema_registry_url" in teams.redis.error("group resend-skipped --type=Fee --yes", shop.group)
            monkeypatch.setenv("REDBROKER_SCHEMA_REGISTRY_URL", registry.url)
        assert [shop.trace(number)["state"] for number in range(3)] == ["skipped", "done", "skipped"]
        with shop.run_app(build_app(Added, Fee)[0]):
            shop.resend(f"--type={type_name}")
    assert shop.calls == [1, 0, 2]


def test_a_cluster_with_short_metadata_still_gets_the_commits(teams: Teams) -> None:
    shop = Shop(teams, "short")
    shop.send(*(f"type-{number}" for number in range(100)))
    teams.redis.out("config --set offset.metadata.max.bytes=2048")
    try:
        shop.deploy(["added"], dlq="short.dlq")
    finally:
        teams.redis.out("config --unset offset.metadata.max.bytes")
    counts = shop.count_skipped()
    assert sum(counts.values()) == 100
    assert 20 < len(counts) < 40


KILLED_SERVICE = """
import os, signal, sys, time
from dataclasses import dataclass
from typing import Literal
from redbroker import RedBroker

@dataclass
class Added:
    id: int
    type: Literal["added"] = "added"

app = RedBroker(sys.argv[1])

@app.topic("killed", value=Added).group("killed-billing", session_timeout_ms=6_000).on(Added)
def handle(event):
    if event.id == 2:
        time.sleep(2)  # the first two events are committed meanwhile
    if event.id == 5:
        os.kill(os.getpid(), signal.SIGKILL)

app.run()
"""


@pytest.mark.long
def test_a_kill_counts_nothing_twice(teams: Teams) -> None:
    shop = Shop(teams, "killed")
    shop.send("fee", "fee", "added", "fee", "fee", "added", "fee")
    service = subprocess.run([sys.executable, "-c", KILLED_SERVICE, teams.storage.url], timeout=60, check=False)
    assert service.returncode == -signal.SIGKILL
    [partition] = teams.redis.json("group describe", shop.group)["partitions"]
    assert shop.count_skipped() == {"fee": shop.types[: partition["committed"]].count("fee")}
    shop.deploy(["added"])
    assert shop.count_skipped() == {"fee": 5}


@pytest.mark.long
@pytest.mark.parametrize("seed", range(6))
def test_each_event_is_handled_once_whatever_is_deployed_and_resent(
    teams: Teams, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    """The model: an event is skipped if it was read, and no handler has got it."""
    draw = random.Random(seed)
    shop = Shop(teams, f"model{seed}", partitions=2)
    options = [{}, {"exactly_once": True, "dlq": f"model{seed}.dlq"}, {"parallel_by_key": 4}][seed % 3]
    monkeypatch.setattr(resend_skipped, "WAIT_S", 0)
    real_send = CoreProducer.send

    async def send_some(producer: Producer, *arguments: Any, **keywords: Any) -> Any:
        if draw.random() < 0.3:
            raise KafkaError(ErrorCode.REQUEST_TIMED_OUT, "interrupted")
        return await real_send(producer, *arguments, **keywords)

    for step in range(8):
        handled = ["added", *draw.sample(["fee", "tip"], draw.randint(0, 1))]
        shop.send(*draw.choices(list(CLASSES), k=8))
        shop.deploy(handled, declared=draw.sample(["fee", "tip"], 1), **options)
        assert len(shop.calls) == len(set(shop.calls))
        missing_types = [name for number, name in enumerate(shop.types) if number not in shop.calls]
        assert shop.count_skipped() == Counter(missing_types)
        for _ in range(draw.randint(0, 2)):
            with monkeypatch.context() as patch:
                if draw.random() < 0.5:
                    patch.setattr(CoreProducer, "send", send_some)
                teams.redis("group resend-skipped --yes --type fee --type tip", shop.group)
        if draw.random() < 0.3:
            for _ in range(2):  # as after an interruption
                teams.redis.out("group rename --yes", shop.group, f"renamed{seed}x{step}")
            shop.group = f"renamed{seed}x{step}"

    with shop.run(list(CLASSES), **options):
        shop.resend("--type=fee", "--type=tip")
    assert sorted(shop.calls) == list(range(len(shop.types)))
    assert shop.count_skipped() == {}


@pytest.mark.long
@pytest.mark.parametrize("seed", range(3))
def test_each_event_is_handled_once_while_versions_run_side_by_side(
    teams: Teams, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    """Partitions move between processes with and without a handler, while events arrive and are resent."""
    draw = random.Random(seed)
    shop = Shop(teams, f"rolling{seed}", partitions=3)
    options = [{}, {"exactly_once": True, "dlq": f"rolling{seed}.dlq"}, {"parallel_by_key": 4}][seed % 3]
    monkeypatch.setattr(resend_skipped, "WAIT_S", 0)
    send = resend_skipped._send

    async def send_twice(*arguments: Any) -> int:
        """Do what two commands do that run at the same time."""
        return max(await asyncio.gather(send(*arguments), send(*arguments)))

    monkeypatch.setattr(resend_skipped, "_send", send_twice)
    with start_blocking_portal() as portal, ExitStack() as all_processes:
        processes: list[ExitStack] = []
        for _ in range(10):
            app = shop.build_version(["added", *draw.sample(["fee", "tip"], draw.randint(0, 2))], **options)
            process = all_processes.enter_context(ExitStack())
            process.enter_context(portal.wrap_async_context_manager(app))
            processes.append(process)
            for _ in range(3):
                shop.send(*draw.choices(list(CLASSES), k=9))
                time.sleep(draw.uniform(0, 0.5))
                teams.redis("group resend-skipped --yes --type fee --type tip", shop.group)
            if len(processes) == 3:
                processes.pop(draw.randrange(3)).close()
    shop.deploy(["added"], **options)
    missing_types = [name for number, name in enumerate(shop.types) if number not in shop.calls]
    assert shop.count_skipped() == Counter(missing_types)
    with shop.run(list(CLASSES), **options):
        shop.resend("--type=fee", "--type=tip")
    assert sorted(shop.calls) == list(range(len(shop.types)))
    assert shop.count_skipped() == {}
