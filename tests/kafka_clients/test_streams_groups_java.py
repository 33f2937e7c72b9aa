"""Kafka Streams with `group.protocol=streams`, and Kafka's tools for it. `make test-kafka-clients` runs these tests.

With KAFKA_PORTS=9092 they use an Apache Kafka on that port. The test of permissions always compares with Apache Kafka.
"""

import re
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from confluent_kafka import Producer
from confluent_kafka.admin import (
    AclBinding,
    AclOperation,
    AclPermissionType,
    AdminClient,
    AlterConfigOpType,
    ConfigEntry,
    ConfigResource,
    NewTopic,
    ResourcePatternType,
    ResourceType,
)

from tests.kafka_clients.conftest import Cluster
from tests.support import kafka_jars
from tests.support.apache_kafka import ApacheKafka
from tests.support.certificates import Authority
from tests.support.line_process import Failed, LineProcess
from tests.support.secure_clients import java_properties, librdkafka
from tests.support.secure_servers import Login, SecureServers
from tests.support.secure_workers import secure_workers
from tests.support.servers import Server
from tests.support.tokens import Issuer

pytestmark = [pytest.mark.matrix, pytest.mark.timeout(600)]

WAIT_S = 120
GROUPS = "org.apache.kafka.tools.streams.StreamsGroupCommand"
RESETTER = "org.apache.kafka.tools.StreamsResetter"


def until(read: Callable[[], Any], wanted: object) -> None:
    """Wait until `read` returns a value. Kafka Streams rejects queries while it rebalances."""
    deadline = time.monotonic() + WAIT_S
    found = None
    while time.monotonic() < deadline:
        try:
            if (found := read()) == wanted:
                return
        except Failed as error:
            found = error
        time.sleep(0.2)
    raise AssertionError(f"{found!r}, not {wanted!r}")


class Application:
    """Counts the words in `NAME-lines`, which has two partitions. `admin` is the login of everything but instances."""

    def __init__(self, java: LineProcess, jars: Path, folder: Path, name: str, admin: Login) -> None:
        self.name = name
        self.admin = AdminClient(librdkafka(admin))
        self.internal = {f"{name}-counts-changelog", f"{name}-counts-repartition"}
        self._java = java
        self._jars = jars
        self._folder = folder
        self._login = admin
        self._running: set[str] = set()
        for future in self.admin.create_topics([NewTopic(f"{name}-lines", 2), NewTopic(f"{name}-counts", 2)]).values():
            future.result(30)

    def configure(self, name: str, value: object) -> None:
        """Set a config of the group."""
        entry = ConfigEntry(name, str(value), incremental_operation=AlterConfigOpType.SET)
        resource = ConfigResource(ResourceType.GROUP, self.name, incremental_configs=[entry])
        self.admin.incremental_alter_configs([resource])[resource].result(30)

    def start(self, instance: str, *lines: str, login: Login | None = None) -> None:
        """Start an instance with more properties. Its name is also the host of its endpoint, to which none connects."""
        file = self._folder / f"{instance}.properties"
        file.write_text(
            f"{java_properties(login or self._login)}application.id={self.name}\nclient.id={instance}\n"
            f"application.server={instance}:1\nstate.dir={self._folder / instance}\ngroup.protocol=streams\n"
            "processing.guarantee=exactly_once_v2\ncommit.interval.ms=500\n" + "\n".join(lines)
        )
        self._java.ask("start", instance, file)
        self._running.add(instance)

    def stop(self, *instances: str) -> None:
        """Close some instances, or all."""
        for each in instances or sorted(self._running):
            self._running.remove(each)
            self._java.ask("stop", each)

    def fails(self, error: str, instance: str, *lines: str, login: Login | None = None) -> None:
        """Start an instance, and wait until it ends with an exception."""
        self.start(instance, *lines, login=login)
        until(lambda: self.ask("state", instance), error)
        self.stop(instance)

    def ask(self, *words: str) -> str:
        return " ".join(self._java.ask(*words))

    def write(self, line: str) -> None:
        """Write a line to both partitions."""
        producer = Producer(librdkafka(self._login))
        for partition in range(2):
            producer.produce(f"{self.name}-lines", line, "key", partition)
        assert producer.flush(30) == 0

    def counts(self, instance: str, word: str, count: int) -> None:
        """Wait until the store of an instance has a count."""
        until(lambda: self.ask("count", instance, word), str(count))

    def shares(self, *instances: str) -> None:
        """Wait until the four tasks are spread evenly."""
        until(lambda: {len(self.ask("tasks", each).split()) for each in instances}, {4 // len(instances)})

    def internal_topics(self) -> set[str]:
        return self.internal & self.admin.list_topics(timeout=30).topics.keys()

    def tool(self, name: str, words: str) -> str:
        """Run one of Kafka's commands, and return its output with single spaces."""
        (file := self._folder / "tool.properties").write_text(java_properties(self._login))
        login = "--bootstrap-server", self._login.address, "--command-config", str(file)
        done = kafka_jars.tool(self._jars, name, *login, *words.split())
        return re.sub(r" +", " ", done.stdout + done.stderr)

    def group(self, words: str) -> str:
        """Run `kafka-streams-groups.sh` for this group."""
        return self.tool(GROUPS, f"--group {self.name} {words}")


@pytest.fixture(scope="module")
def java(jars: Path) -> Iterator[LineProcess]:
    source = Path(kafka_jars.__file__).with_name("StreamsInstances.java")
    process = LineProcess(kafka_jars.java(jars, str(source), memory_mb=384))
    yield process
    process.kill()


@pytest.fixture
def app(java: LineProcess, jars: Path, tmp_path: Path, topic: str, cluster: Cluster) -> Iterator[Application]:
    app = Application(java, jars, tmp_path, topic, Login(address=cluster.bootstrap))
    yield app
    app.stop()


def test_the_command_line_shows_moves_and_deletes_a_group(app: Application) -> None:
    name = app.name
    app.write("tea")
    app.start("one")
    app.counts("one", "tea", 2)
    without_lag = re.compile(rf"{name}-lines (\d) 1 \S+ 1 0\b")
    until(lambda: sorted(without_lag.findall(app.group("--describe --offsets --verbose"))), ["0", "1"])
    assert f"{name} Stable" in app.tool(GROUPS, "--list --state Stable")
    assert re.search(rf"{name} \S+ \(\d+\) sticky Stable (\d+) \1 1\b", app.group("--describe --state --verbose"))
    members = app.group("--describe --members --verbose")
    assert re.search(r"streams \d+ \S+ one-StreamThread-1-consumer ACTIVE: 0:\[0,1\]; 1:\[0,1\]; TARGET", members)
    assert "can only be reset if the group" in app.group("--reset-offsets --all-input-topics --to-earliest --execute")
    assert "subscribed" in app.group(f"--delete-offsets --input-topic {name}-lines")
    assert "not EMPTY" in app.group("--delete")

    app.stop()
    app.group(f"--reset-offsets --input-topic {name}-lines:1 --to-earliest --execute")
    app.start("one")
    app.counts("one", "tea", 3)
    app.stop()
    assert "Request succeeded" in app.group(f"--delete-offsets --input-topic {name}-lines")
    app.start("one")
    app.counts("one", "tea", 5)
    app.stop()
    assert app.internal_topics() == app.internal
    assert "was successful" in app.group("--delete --delete-all-internal-topics")
    until(app.internal_topics, set())
    assert name not in app.tool(GROUPS, "--list")


def test_an_application_begins_again_after_the_reset_tool(app: Application) -> None:
    app.write("tea")
    app.start("one")
    app.counts("one", "tea", 2)
    app.stop()
    assert "Done." in app.tool(RESETTER, f"--application-id {app.name} --input-topics {app.name}-lines")
    until(app.internal_topics, set())
    app.write("tea")
    app.start("two")
    app.counts("two", "tea", 4)


def test_each_instance_knows_who_has_a_key_and_a_standby_takes_over(app: Application) -> None:
    app.configure("streams.num.standby.replicas", 1)
    app.write("tea")
    app.start("one")
    app.start("two")
    app.shares("one", "two")
    app.counts("one", "tea", 2)
    app.counts("two", "tea", 2)
    until(lambda: sorted(app.ask("hosts", "one", "tea").split()), ["one", "two"])
    active, standby = app.ask("hosts", "one", "tea").split()
    until(lambda: app.ask("hosts", "two", "tea"), f"{active} {standby}")
    app.stop(active)
    until(lambda: app.ask("hosts", standby, "tea"), standby)
    app.write("tea")
    app.counts(standby, "tea", 4)


def test_a_static_member_keeps_its_tasks_when_it_restarts(app: Application) -> None:
    def epoch() -> str:
        [found] = re.findall(r"Stable (\d+) \1 2\b", app.group("--describe --state --verbose")) or [""]
        return str(found)

    app.start("one", "group.instance.id=one")
    app.start("two", "group.instance.id=two")
    app.shares("one", "two")
    until(lambda: bool(epoch()), True)
    before = epoch()
    tasks = app.ask("tasks", "one")
    app.stop("one")
    app.start("one", "group.instance.id=one")
    until(lambda: app.ask("tasks", "one"), tasks)
    assert epoch() == before
    app.write("tea")
    until(lambda: app.ask("count", app.ask("hosts", "two", "tea"), "tea"), "2")


def test_an_application_changes_its_protocol_and_its_topology_and_keeps_offsets_and_state(app: Application) -> None:
    def run(instance: str, protocol: str, count: int, *lines: str) -> None:
        app.write("tea")
        app.start(instance, f"group.protocol={protocol}", *lines)
        app.counts(instance, "tea", count)
        assert f"{app.name} {protocol.title()}" in app.tool("org.apache.kafka.tools.GroupsCommand", "--list")

    def stop_classic() -> None:
        app.stop()  # it does not leave the group
        until(lambda: app.admin.describe_consumer_groups([app.name])[app.name].result(30).members, [])

    short = "session.timeout.ms=6000"
    changed = "reads.its.results=true"
    run("first", "classic", 2, short)
    app.fails("GroupIdNotFoundException", "early")
    stop_classic()
    run("second", "streams", 4)
    app.stop()
    app.fails("InvalidRequestException", "changed", changed)
    run("third", "classic", 6, short, changed)
    stop_classic()
    run("fourth", "streams", 8, changed)


@pytest.fixture(params=["RedBroker", "Apache Kafka"])
def guarded(request: pytest.FixtureRequest, jars: Path, tmp_path: Path) -> Iterator[SecureServers]:
    """Servers that allow nothing without an ACL."""
    with Issuer() as issuer:
        if request.param == "RedBroker":
            with (
                Server() as storage,
                secure_workers(
                    storage.unix_url, Authority(tmp_path), issuer, 1, allow_everyone_if_no_acl_found="false"
                ) as servers,
            ):
                yield servers
        else:
            with ApacheKafka(jars, Authority(tmp_path), issuer, **{"allow.everyone.if.no.acl.found": "false"}) as kafka:
                yield kafka


def test_each_right_is_needed(java: LineProcess, jars: Path, tmp_path: Path, guarded: SecureServers) -> None:
    """Each start lacks one right. With two, the client reports the one whose response comes first."""
    admin, alice, bob = (guarded.login("sasl_plaintext", "PLAIN", user) for user in ("admin", "alice", "bob"))
    app = Application(java, jars, tmp_path, "words", admin)

    def allow(kind: ResourceType, prefix: str, *operations: AclOperation, user: str = "bob") -> None:
        acls = [
            AclBinding(kind, prefix, ResourcePatternType.PREFIXED, f"User:{user}", "*", each, AclPermissionType.ALLOW)
            for each in operations
        ]
        for future in app.admin.create_acls(acls).values():
            future.result(30)

    try:
        allow(ResourceType.TRANSACTIONAL_ID, "words-", AclOperation.WRITE, user="alice")
        allow(ResourceType.TOPIC, "words-", AclOperation.READ, AclOperation.WRITE, user="alice")
        allow(ResourceType.TRANSACTIONAL_ID, "words-", AclOperation.WRITE)
        allow(ResourceType.TOPIC, "words-lines", AclOperation.READ)
        allow(ResourceType.GROUP, "words", AclOperation.READ)
        app.fails("GroupAuthorizationException", "one", login=alice)
        app.fails("TopicAuthorizationException", "one", login=bob)
        allow(ResourceType.TOPIC, "words-counts", AclOperation.READ, AclOperation.WRITE)
        app.start("one", login=bob)
        until(lambda: "NotReady" in app.group("--describe --state"), True)
        assert not app.internal_topics()
        allow(ResourceType.TOPIC, "words-counts-", AclOperation.CREATE, AclOperation.DELETE)
        app.write("tea")
        app.counts("one", "tea", 2)
    finally:
        app.stop()
