"""Each change has the same effect, the same guards and the same audit line through every way in."""

import asyncio
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import ExitStack
from typing import Any, NamedTuple

import orjson
import pytest

from redbroker import Connection, KafkaError, Producer, RedBroker, TopicPartition
from redbroker.admin.losses import Loss
from redbroker.admin.reports.groups import load_committed_offsets
from redbroker.base.errors import ErrorCode
from redbroker.blocking import Admin
from redbroker.engine.audit.stored_audit import Part
from redbroker.engine.groups.offsets import Commit
from tests.support.command import command
from tests.support.console import Site, running_console
from tests.support.repetitions import in_long
from tests.support.servers import Server
from tests.support.worker_process import WorkerProcess

pytestmark = pytest.mark.slow


ORDERS, USERS, LINES, MAILS = (TopicPartition(name, 0) for name in ("orders", "users", "lines", "mails"))


class Call(NamedTuple):
    """One call in the words of each way. `form` is the path and the fields; {NAME} is the id of this topic."""

    sdk: Callable[[Admin], object]
    words: str
    form: tuple[str, dict[str, str]]
    effect: dict[str, Any]
    """How `state` changes. None: the entry is gone."""
    line: str = ""
    refusal: str = ""
    sdk_warns: bool = False
    """Whether the SDK only warns of the call that the other ways refuse."""


def moving(group: str, at: TopicPartition, old: int | None, to: int) -> tuple[str, dict[str, str]]:
    return f"/group/seek?name={group}", {"plan": orjson.dumps([[*at, old, to]]).decode()}


CALLS = [
    Call(
        lambda admin: admin.create_topic("new", 2, {"retention.ms": "1h"}),
        "topic create new -p 2 -c retention.ms=1h",
        ("/topics", {"name": "new", "partitions": "2", "configs": "retention.ms=1h"}),
        {"topic new": ([0, 0], {"retention.ms": "3600000"})},
        "create topic new",
    ),
    Call(
        lambda admin: admin.create_topic("new", 2),
        "topic create new -p 2",
        ("/topics", {"name": "new", "partitions": "2"}),
        {},
        refusal="exists",
    ),
    Call(
        lambda admin: admin.add_partitions("new", 3),
        "topic add-partitions new --to 3",
        ("/topics/new/partitions", {"count": "3"}),
        {"topic new": ([0, 0, 0], {"retention.ms": "3600000"})},
        "add partitions new",
    ),
    Call(
        lambda admin: admin.add_partitions("lines", 4),
        "topic add-partitions lines --to 4",
        ("/topics/lines/partitions", {"count": "4"}),
        {},
        refusal="words has state for the partitions of lines",
    ),
    Call(
        lambda admin: admin.alter_configs("new", {"retention.ms": "2h"}),
        "topic config new --set retention.ms=2h",
        ("/topics/new/configs", {"config": "retention.ms", "value": "2h"}),
        {"topic new": ([0, 0, 0], {"retention.ms": "7200000"})},
        "change configs new",
    ),
    Call(
        lambda admin: admin.alter_configs("new", {"retention.mss": None}),
        "topic config new --unset retention.mss",
        ("/topics/new/configs", {"config": "retention.mss", "default": "1"}),
        {},
        refusal="retention.mss",
        sdk_warns=True,
    ),
    Call(
        lambda admin: admin.delete_topic("new"),
        "topic delete new --yes",
        ("/topics/new/delete", {"name": "new", "id": "{new}"}),
        {"topic new": None},
        "delete topic new",
    ),
    Call(
        lambda admin: admin.trim({ORDERS: 1}),
        "topic trim orders --before 1 --yes",
        ("/topics/orders/delete-messages", {"targets": "0:1", "id": "{orders}"}),
        {"topic orders": ([1], {})},
        "delete messages orders",
    ),
    Call(
        lambda admin: admin.trim({USERS: "end"}),
        "topic trim users --before end --yes",
        ("/topics/users/delete-messages", {"targets": "0:1", "id": "{users}"}),
        {},
        refusal="users is compacted",
    ),
    Call(
        lambda admin: admin.seek("billing", {ORDERS: "start"}),
        "group seek billing --to start --yes",
        moving("billing", ORDERS, 3, 1),
        {"group billing": {ORDERS: 1}},
        "move offsets billing",
    ),
    Call(
        lambda admin: admin.seek("mails", {MAILS: "start"}),
        "group seek mails --to start --yes",
        moving("mails", MAILS, 1, 0),
        {"group mails": {MAILS: 0}},
        "move offsets mails",
    ),
    Call(
        lambda admin: admin.seek("words", {LINES: "start"}),
        "group seek words --to start --yes",
        moving("words", LINES, 1, 0),
        {},
        refusal="words is a stream application",
    ),
    Call(
        lambda admin: admin.delete_group("words"),
        "group delete words --yes",
        ("/group/delete?name=words", {}),
        {},
        refusal="words is a stream application",
    ),
    Call(
        lambda admin: admin.delete_group("billing"),
        "group delete billing --yes",
        ("/group/delete?name=billing", {"losses": Loss("", topic="orders", owner="billing").token}),
        {"group billing": None},
        "delete group billing",
    ),
]


async def fill(connection: Connection) -> None:
    """A consumer group, a compacted topic, a queue with a finished job, and a stream application with state."""
    engine = connection.engine
    app = RedBroker(connection, application_id="words")
    done = asyncio.Event()
    await engine.topics.create("orders", 1)
    await engine.topics.create("users", 1, {"cleanup.policy": "compact"})
    async with Producer(connection) as producer:
        for topic in ("orders", "orders", "orders", "users"):
            await producer.send(topic, b"v", key=b"k")
    await engine.offsets.commit("billing", [Commit(*ORDERS, 3)])
    app.stream("lines", value=str, partitions=1).group_by_key().count(store="counts")
    mails = app.queue("mails", value=str)

    @mails.worker
    async def deliver(address: str) -> None:
        done.set()

    async with app, asyncio.timeout(60):
        await app.send("lines", "one", key="k")
        await mails.send("ann")
        await done.wait()
        while not await app.query("counts").get("k"):  # noqa: ASYNC110  a store has no event
            await asyncio.sleep(0.05)


async def state(connection: Connection) -> dict[str, Any]:
    """The log start offsets and configs of each topic, and the offsets of each group."""
    engine = connection.engine
    found = {}
    for name, topic in engine.topics.all().items():
        bounds = await engine.log.bounds([(topic, number) for number in range(topic.partitions)])
        found[f"topic {name}"] = [each.log_start_offset for each in bounds], dict(topic.configs)
    for each in await engine.groups.list():
        offsets = await load_committed_offsets(engine, each.name, await engine.groups.get(each.name))
        found[f"group {each.name}"] = {at: offset.offset for at, offset in offsets.items()}
    return found


async def topic_ids(connection: Connection) -> dict[str, str]:
    return {name: str(topic.id) for name, topic in connection.engine.topics.all().items()}


async def audit_log(connection: Connection) -> list[str]:
    lines = [line.fields for part in Part for line in (await connection.engine.stored_audit.read(part))[0]]
    named = [(each["change"], each.get("topic") or each.get("group")) for each in lines if "change" in each]
    return sorted(f"{change} {name}" for change, name in named if name)  # the app has set the configs of its queue


def read_storage(site: Site, reader: Callable[[Connection], Awaitable[Any]]) -> Any:
    """Read from the storage. Unlike `site.run`, this does not make the console take a new sample."""

    async def read_connected() -> Any:
        async with Connection(site.storage) as connection:
            return await reader(connection)

    return asyncio.run(read_connected())


@pytest.fixture
def site(valkey: Server) -> Iterator[Site]:
    with running_console(valkey.url) as site:
        site.run(fill)
        yield site


@pytest.mark.parametrize("way", ["sdk", "command through the port", "console", *in_long("command")])
def test_each_way_has_the_same_rules(site: Site, way: str) -> None:
    def refusal_of(call: Call) -> str:
        if way == "sdk":
            try:
                call.sdk(admin)
            except KafkaError as error:
                return error.message
            return ""
        if way == "console":
            path, fields = call.form
            ids = site.run(topic_ids)
            response = site.post(path, **{name: text.format(**ids) for name, text in fields.items()})
            return "" if response.status_code == 303 else response.text
        words = call.words.split()
        result = command(
            *(["--bootstrap-server", port, *words] if "port" in way else [*words, "--storage", site.storage])
        )
        return result.err if result.code else ""

    with ExitStack() as stack:
        port = f"127.0.0.1:{stack.enter_context(WorkerProcess(site.storage)).wait_ready()}"
        admin = stack.enter_context(Admin(site.storage))
        expected = read_storage(site, state)
        created = [each.replace("topic", "create topic", 1) for each in expected if each.startswith("topic")]
        for call in CALLS:
            refusal = refusal_of(call)
            expected_refusal = "" if way == "sdk" and call.sdk_warns else call.refusal
            assert expected_refusal in refusal and bool(refusal) == bool(expected_refusal), call.words
            expected = {name: value for name, value in (expected | call.effect).items() if value is not None}
            assert read_storage(site, state) == expected, call.words
        lines = sorted(created + [call.line for call in CALLS if call.line])
        deadline_s = time.monotonic() + 30
        while len(read_storage(site, audit_log)) < len(lines) and time.monotonic() < deadline_s:
            time.sleep(0.3)
        assert read_storage(site, audit_log) == lines


def test_the_sdk_ignores_the_reset_of_an_unknown_config(site: Site, caplog: pytest.LogCaptureFixture) -> None:
    with Admin(site.storage) as admin:
        admin.alter_configs("orders", {"retention.byte": None, "retention.ms": 86_400_000})
        assert admin.configs("orders") == {"retention.ms": "86400000"}
    assert "ignores a name: retention.byte is not a topic config; did you mean retention.bytes?" in caplog.text


def test_the_sdk_names_the_argument_that_makes_a_refused_change(site: Site, caplog: pytest.LogCaptureFixture) -> None:
    with Admin(site.storage) as admin:
        with pytest.raises(KafkaError) as same:  # a program that makes sure of the number at its start expects this
            admin.add_partitions("lines", 1)
        assert same.value.code is ErrorCode.INVALID_PARTITIONS
        before = read_storage(site, state)
        changes = [
            (admin.trim, {ORDERS: "end", USERS: "end"}),
            (admin.seek, "words", {LINES: "start"}),
            (admin.delete_group, "words"),
            (admin.add_partitions, "lines", 2),
        ]
        for change, *arguments in changes:
            with pytest.raises(KafkaError, match=r"(?s)POLICY_VIOLATION: .*; fix: .* pass force=True"):
                change(*arguments)
            assert read_storage(site, state) == before
            change(*arguments, force=True)
            assert before != (before := read_storage(site, state))
        admin.delete_topic("lines")
        assert "The stream application words reads lines." in caplog.text
        admin.delete_group("mails")
        assert "The workers of mails run all jobs again" in caplog.text
        with pytest.raises(KafkaError, match='pass an offset, "start" or "end"'):
            admin.seek("billing", {ORDERS: "@2h"})


def test_a_time_in_the_future_means_the_end_except_for_trim(site: Site) -> None:
    storage = f"--storage={site.storage}"
    note = "is in the future, so it means the end"
    assert command("group", "seek", "billing", "--to=start", "--yes", storage).code == 0
    moved = command("group", "seek", "billing", "--to=@2099-01-01", "--yes", storage)
    assert note in moved.err and read_storage(site, state)["group billing"] == {ORDERS: 3}
    read = command("consume", "orders", "-o", "@2099-01-01", storage)
    assert (read.code, read.out) == (0, "") and note in read.err
    reset = command("streams", "reset", "words", "--to=@2099-01-01", "--yes", "--format=json", storage)
    assert note in reset.err and reset.json["starts"] == {"lines": [1]}
    assert note in site.text("/group/seek?name=billing&to=time&value=2099-01-01")
    trimmed = command("topic", "trim", "orders", "--before=@2099-01-01", "--yes", storage)
    assert trimmed.code == 2 and "is in the future" in trimmed.err
