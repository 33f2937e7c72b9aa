"""`redbroker group`: lag, members, moving and deleting, on a real server."""

import asyncio
import signal
import struct
import subprocess
import time
from collections.abc import Awaitable, Callable
from contextlib import ExitStack
from typing import Any

import orjson
import pytest

from redbroker import Connection
from redbroker.app.wiring.engine import open_engine
from redbroker.cli.group_view import describe_changes, format_headline
from redbroker.cli.wiring import load_apis
from redbroker.engine.groups.offsets import Commit
from redbroker.engine.keys import GroupKeys
from redbroker.engine.log.log import Append
from redbroker.engine.rules.share_group import ShareHeartbeat
from redbroker.settings.config import Settings
from tests.admin.reports.test_dead_letters import bury
from tests.support.command import REDBROKER, as_json, command
from tests.support.memberships import joined
from tests.support.servers import Server
from tests.support.streams_members import join_streams, leave_streams
from tests.support.teams import Commands
from tests.support.worker import DirectWorker, a_batch
from tests.support.worker_process import WorkerProcess

pytestmark = pytest.mark.slow

load_apis()
HOUR_AGO_MS = int(time.time() * 1_000) - 3_600_000


@pytest.fixture
def storage(storage: Server) -> Server:
    """A topic `orders` of two partitions: ten records of an hour ago in partition 0, one second apart."""

    async def fill(worker: DirectWorker) -> None:
        topic = await worker.topic(partitions=2)
        batch = a_batch(*(b"%d" % number for number in range(10)), timestamp=HOUR_AGO_MS, step=1_000)
        [appended] = await worker.engine.log.append([Append.of(topic, 0, memoryview(batch))], acks=1, timeout_ms=5_000)
        assert appended.base_offset == 0

    at(storage, fill)
    return storage


def at(storage: Server, work: Callable[[DirectWorker], Awaitable[Any]]) -> Any:
    """Do some work on an engine on this storage."""

    async def whole() -> Any:
        settings = Settings(storage_url=storage.unix_url)
        async with open_engine(settings) as engine:
            return await work(DirectWorker(engine, settings))

    return asyncio.run(whole())


async def commit_four(worker: DirectWorker) -> None:
    await worker.engine.offsets.commit("app", [Commit("orders", 0, 4)])


async def join_app(worker: DirectWorker) -> str:
    await commit_four(worker)
    both = struct.pack(">hih6siiii", 0, 1, 6, b"orders", 2, 0, 1, -1)
    return (await joined(worker, "app", assignment=lambda _member: both)).id


def test_lag_is_shown_in_records_and_in_seconds(storage: Server) -> None:
    at(storage, commit_four)
    seen = as_json("group", "describe", "app")
    assert (seen["state"], seen["lag"], seen["members"]) == ("Empty", 6, [])
    rows = [(row["topic"], row["partition"], row["committed"], row["end"], row["lag"]) for row in seen["partitions"]]
    assert rows == [("orders", 0, 4, 10, 6), ("orders", 1, None, 0, 0)]
    oldest_batch_s = time.time() - HOUR_AGO_MS / 1_000
    assert oldest_batch_s - 5 < seen["lag_s"] < oldest_batch_s + 0.1


def test_members_their_partitions_and_hosts_are_shown(storage: Server) -> None:
    member = at(storage, join_app)
    seen = as_json("group", "describe", "app")
    assert (seen["state"], seen["type"], seen["protocol"]) == ("Stable", "classic", "range")
    assert [(each["member"], each["client"], each["host"], each["partitions"]) for each in seen["members"]] == [
        (member, "test", "127.0.0.1", 2)
    ]
    rows = {row["partition"]: (row["member"], row["committed"], row["lag"]) for row in seen["partitions"]}
    assert rows == {0: (member, 4, 6), 1: (member, None, 0)}
    result = command("group", "describe", "app")
    assert "app  Stable" in result.lines[0]
    assert "1 member on 1 host" in result.lines[0]
    assert any(member in line and "orders" in line for line in result.lines[1:])


async def join_jobs(worker: DirectWorker) -> None:
    for member, epoch, topics in (("a", 0, ("orders",)), ("b", 0, ("orders",)), ("a", 1, None)):
        heartbeat = ShareHeartbeat(member, epoch, None, topics, client_id=f"client-{member}", client_host="10.0.0.1")
        await worker.engine.groups.share_heartbeat("jobs", heartbeat)


async def leave_jobs(worker: DirectWorker) -> None:
    for member in "ab":
        await worker.engine.groups.share_heartbeat("jobs", ShareHeartbeat(member, -1))


def test_a_share_group_is_shown_and_deleted(storage: Server) -> None:
    at(storage, join_jobs)
    [listed] = as_json("group", "list")
    assert listed == {"group": "jobs", "type": "share", "protocol": "share", "state": "Stable"}
    seen = as_json("group", "describe", "jobs")
    assert (seen["type"], seen["protocol"], seen["epoch"]) == ("share", "simple", 2)
    assert [each["assigned"] for each in seen["members"]] == [{"orders": [0]}, {"orders": [1]}]
    lines = command("group", "describe", "jobs").lines
    assert "2 members on 1 host" in lines[0]
    assert any(line.split() == ["a", "client-a", "10.0.0.1", "0", "orders", "0"] for line in lines)
    assert "Group jobs has 2 members" in command("group", "delete", "jobs", "--yes").err
    at(storage, leave_jobs)
    assert command("group", "seek", "jobs", "--to", "7", "--topic", "orders:0", "--yes").code == 0
    assert command("group", "seek", "jobs", "--by", "-1", "--yes").code == 0
    seen = as_json("group", "describe", "jobs")
    rows = [(row["partition"], row["committed"], row["end"], row["lag"], row["running"]) for row in seen["partitions"]]
    assert rows == [(0, 6, 10, 4, 0), (1, None, 0, 0, 0)]
    [lag] = as_json("lag", "jobs")
    assert (lag["lag"], lag["lag_s"] > 3_000) == (4, True)
    assert command("group", "delete", "jobs", "--yes").out == "deleted jobs\n"
    assert as_json("group", "list") == []


@pytest.mark.parametrize("through_port", [False, True])
def test_a_streams_group_is_shown_moved_and_deleted(storage: Server, *, through_port: bool) -> None:
    at(storage, lambda worker: join_streams(worker.engine, "counter", "a", "b", commit=4))
    with ExitStack() as stack:
        run = Commands()
        if through_port:
            port = stack.enter_context(WorkerProcess(storage.unix_url)).wait_ready()
            run = Commands(after=("--bootstrap-server", f"127.0.0.1:{port}"))
        assert run.json("group list") == [
            {"group": "counter", "type": "streams", "protocol": "streams", "state": "Stable"}
        ]
        seen = run.json("group describe counter")
        assert (seen["type"], seen["protocol"], seen["lag"], seen["problem"]) == ("streams", "sticky", 6, None)
        owners = [row["member"] for row in seen["partitions"]]
        assert sorted(owners) == ["a", "b"]
        for each in seen["members"]:
            own = owners.index(each["member"])
            assert (each["assigned"], each["standby"]) == ({"orders": [own]}, {"orders": [1 - own]})
        assert f"standby  {owners[0]}  10.0.0.1  orders 1" in run.out("group describe counter")
        assert [(row["topic"], row["lag"]) for row in run.json("lag")] == [("orders", 6)]
        for line in ("group seek counter --to 7 --yes", "group delete counter --yes"):
            assert "Group counter has 2 members" in run.error(line)

        at(storage, lambda worker: leave_streams(worker.engine, "counter", "a", "b"))
        at(storage, lambda worker: worker.engine.offsets.commit("counter", [Commit("counter-log", 0, 0)]))
        assert [row["topic"] for row in run.json("group seek counter --to 7 --yes")] == ["orders"]
        assert "count twice" in command("group", "delete", "counter", "--dry-run").err
        seen = run.json("group describe counter")
        assert (seen["type"], seen["state"], seen["lag"]) == ("streams", "Empty", 3)
        assert run.out("group delete counter --yes") == "deleted counter\n"
        assert run.json("group list") == []


def test_a_streams_group_says_why_it_is_not_ready(storage: Server) -> None:
    command("topic", "delete", "orders", "--yes")
    at(storage, lambda worker: join_streams(worker.engine, "counter", "a"))
    assert [each["group"] for each in as_json("group", "list", "--state", "NotReady")] == ["counter"]
    lines = command("group", "describe", "counter").lines
    assert lines[0].startswith("counter  NotReady  streams")
    assert lines[1].startswith("Source topics are missing: 'orders'.")
    at(storage, lambda worker: leave_streams(worker.engine, "counter", "a"))
    assert "'orders'" in as_json("group", "describe", "counter")["problem"]
    command("topic", "create", "orders")
    assert as_json("group", "describe", "counter")["problem"] is None


def test_groups_are_listed_and_filtered_by_state(storage: Server) -> None:
    assert command("group", "list").out == (
        f"no groups yet: a consumer creates its group\nstorage: {storage.unix_url}\n"
    )
    at(storage, join_app)
    at(storage, lambda worker: worker.engine.offsets.commit("batch job", [Commit("orders", 0, 1)]))
    listed = as_json("group", "list")
    assert [(each["group"], each["state"]) for each in listed] == [("app", "Stable"), ("batch job", "Empty")]
    assert [each["group"] for each in as_json("group", "list", "--state", "stable,dead")] == ["app"]


@pytest.mark.parametrize("name", ["reports[/eu]", "[bold]loud", "a\x1b[2Jb"])
def test_a_group_with_any_name_can_be_shown_moved_and_deleted(storage: Server, name: str) -> None:
    at(storage, lambda worker: worker.engine.offsets.commit(name, [Commit("orders", 0, 1)]))
    shown = name.replace("\x1b", r"\x1b")
    assert shown in command("group", "list").out
    assert command("group", "describe", name).out.startswith(f"{shown}  Empty")
    assert shown in command("group", "seek", name, "--to", "end", "--yes").out
    assert shown in command("group", "delete", name, "--dry-run").out
    assert command("group", "delete", name, "--yes").out == f"deleted {shown}\n"


@pytest.mark.parametrize(("to", "offset"), [("start", 0), ("end", 10), ("7", 7), ("-2", 8), ("@2h", 0), ("@1ms", 10)])
def test_a_group_is_moved_to_a_position(storage: Server, to: str, offset: int) -> None:
    at(storage, commit_four)
    dry = command("group", "seek", "app", "--to", to, "--dry-run")
    assert (dry.code, "dry run" in dry.out) == (0, True)
    assert as_json("group", "describe", "app")["partitions"][0]["committed"] == 4
    moved = command("group", "seek", "app", "--to", to, "--yes", "--format", "json")
    counts = {"reread": max(0, 4 - offset), "skipped": max(0, offset - 4)}
    assert moved.json == [{"topic": "orders", "partition": 0, "from": 4, "to": offset, "change": offset - 4} | counts]
    assert as_json("group", "describe", "app")["partitions"][0]["committed"] == offset


@pytest.mark.parametrize(("by", "offset"), [("3", 7), ("-3", 1), ("-9", 0), ("99", 10)])
def test_a_group_is_moved_by_a_number_of_records(storage: Server, by: str, offset: int) -> None:
    at(storage, commit_four)
    moved = command("group", "seek", "app", "--by", by, "--yes", "--format", "json")
    assert [(row["partition"], row["to"]) for row in moved.json] == [(0, offset)]
    assert command("group", "seek", "app", "--by", by, "--to", "end").code == 2


def test_retry_topics_are_only_moved_if_they_are_named(storage: Server) -> None:
    """Otherwise a retried record would be handled once more per retry topic."""
    retry = "orders.app.retry-1"
    other = "orders.other.retry-1"
    command("topic", "create", retry, other, "-p", "1")
    at(storage, lambda worker: worker.engine.offsets.commit("app", [Commit(n, 0, 0) for n in ("orders", retry, other)]))
    moved = command("group", "seek", "app", "--to", "end", "--yes", "--format", "json")
    assert [row["topic"] for row in moved.json] == ["orders", other]
    assert moved.err == f"retry topics are not moved: {retry}\n"
    moved = command("group", "seek", "app", "--to", "end", "--topic", retry, "--yes", "--format", "json")
    assert [row["topic"] for row in moved.json] == [retry]


@pytest.mark.parametrize("retry", ["orders.app.retry-0", "orders.app.retry-1"])
def test_a_seek_names_a_retry_topic_that_the_group_has_not_read_yet(storage: Server, retry: str) -> None:
    """A repair for a stopped group waits in such a topic, and runs in spite of the seek."""
    at(storage, commit_four)
    command("topic", "create", retry, "orders.other.retry-0", "-p", "1")
    moved = command("group", "seek", "app", "--to", "end", "--yes", "--format", "json")
    assert [row["topic"] for row in moved.json] == ["orders"]
    assert moved.err == f"retry topics are not moved: {retry}\n"


def test_seek_with_topics_creates_a_group(storage: Server) -> None:
    result = command("group", "seek", "new", "--to", "end", "--topic", "orders:1", "--yes", "--format", "json")
    assert result.json == [
        {"topic": "orders", "partition": 1, "from": None, "to": 0, "change": None, "reread": 0, "skipped": 0}
    ]
    result = command("group", "seek", "new", "--to", "start", "-t", "orders", "--yes", "--format", "json")
    assert [(row["partition"], row["to"]) for row in result.json] == [(0, 0), (1, 0)]


@pytest.mark.parametrize("words", [("seek", "app", "--to", "start"), ("delete", "app")])
def test_a_group_with_members_is_not_changed(storage: Server, words: tuple[str, ...]) -> None:
    at(storage, join_app)
    result = command("group", *words, "--yes")
    assert result.code == 1
    assert result.err == (
        "redbroker: NON_EMPTY_GROUP: Group app has 1 member. Fix: stop its processes first. If they were killed, repeat"
        " this after their session timeout, 60 s.\n"
    )


@pytest.mark.parametrize("words", [("seek", "app", "--to", "start"), ("delete", "app")])
def test_members_whose_session_ended_long_ago_are_removed(storage: Server, words: tuple[str, ...]) -> None:
    member_id = at(storage, join_app)

    async def end_session(worker: DirectWorker) -> None:
        beats = GroupKeys(worker.engine.settings.key_prefix, "app").beats
        await worker.engine.storage.call(beats, "ZADD", beats, "XX", HOUR_AGO_MS, member_id)

    at(storage, end_session)
    result = command("group", *words, "--yes")
    warning = "warning: Group app has not handled 6 records of orders.\n" if "delete" in words else ""
    assert (result.code, result.err) == (0, warning)


def test_a_group_is_deleted_with_its_offsets(storage: Server) -> None:
    at(storage, commit_four)
    assert "dry run: delete app with 1 committed offset" in command("group", "delete", "app", "--dry-run").out
    assert as_json("group", "delete", "app", "--dry-run") == {"dry_run": "delete app with 1 committed offset"}
    assert command("group", "delete", "app", "--yes").out == "deleted app\n"
    assert as_json("group", "list") == []


FAILURES = [
    (("describe", "apps"), 1, "there is no group apps; did you mean app?"),
    (("delete", "missing", "--yes"), 1, "there is no group missing; `redbroker group list` shows all groups."),
    (("seek", "app", "--to", "nowhere"), 2, "'nowhere' is not a position"),
    (("seek", "app", "--to", "end", "-t", "order"), 1, "there is no topic order; did you mean orders?"),
    (("seek", "app", "--to", "end", "-t", "orders:x"), 2, "--topic takes TOPIC or TOPIC:PARTITION, not 'orders:x'"),
    (("seek", "app", "--to", "end", "-t", "orders:7"), 2, "orders has partitions 0 to 1, not 7"),
    (("seek", "missing", "--to", "end"), 1, "there is no group missing"),
    (("seek", "app", "--to", "end"), 2, "fix: add --yes"),
]


def test_failures_are_one_sentence(storage: Server) -> None:
    at(storage, commit_four)
    for words, code, sentence in FAILURES:
        result = command("group", *words)
        assert result.code == code, words
        assert sentence in result.err, words
        assert result.err.count("\n") == 1, words


@pytest.mark.usefixtures("storage")
def test_watch_refreshes_until_ctrl_c(storage: Server) -> None:
    at(storage, commit_four)
    words = ("group", "describe", "app", "--watch", "--every", "0.1", "--format", "json")
    watching = subprocess.Popen([*REDBROKER, *words], stdout=subprocess.PIPE, stderr=subprocess.PIPE)
    assert watching.stdout
    try:
        first = watching.stdout.readline()
        assert first, watching.communicate()[1].decode()
        assert orjson.loads(first)["state"] == "Empty"
        at(storage, join_app)
        while (seen := orjson.loads(watching.stdout.readline()))["state"] != "Stable":
            pass
        assert len(seen["members"]) == 1
        watching.send_signal(signal.SIGINT)
        assert watching.wait(10) == 130
    finally:
        watching.kill()
        watching.communicate()


def snapshot(**changed: Any) -> dict[str, Any]:
    row = {"topic": "t", "partition": 0, "member": "a"}
    return {
        "group": "app",
        "type": "classic",
        "state": "Stable",
        "epoch": 1,
        "protocol": "range",
        "coordinator": "h:1",
        "lag": 1_500,
        "lag_s": 3_725.0,
        "partitions": [row],
        "members": [{"member": "a", "host": "h", "partitions": 1, "service": None}],
        **changed,
    }


def test_changes_between_two_snapshots_are_listed() -> None:
    members = [{"member": "b", "host": "x", "partitions": 1, "service": None}]
    later = snapshot(
        epoch=2, coordinator="h:2", members=members, partitions=[{"topic": "t", "partition": 0, "member": "b"}]
    )
    assert describe_changes(None, snapshot()) == []
    assert describe_changes(snapshot(), snapshot()) == []
    assert describe_changes(snapshot(), later) == [
        "b joined from x",
        "a left",
        "coordinator h:1 -> h:2",
        "Stable 1 -> Stable 2",
        "1 partition moved",
    ]


def test_the_headline_shows_the_lag() -> None:
    line = format_headline(snapshot())
    assert line.startswith("app  Stable  classic, range  generation 1  1 member on 1 host")
    assert "lag 1,500 records, 1 h 2 m" in line
    assert "no members" in format_headline(snapshot(members=[]))


def test_describe_names_open_dead_letters_and_the_command_that_lists_them(storage: Server) -> None:
    async def fail() -> None:
        async with Connection(storage.url) as connection:
            await bury(connection, "parked", "app", "other", "app")

    at(storage, commit_four)
    assert "dead letter" not in command("group", "describe", "app").out
    asyncio.run(fail())
    count, _, advice = command("group", "describe", "app").lines[1].partition(": redbroker ")
    assert count == "2 open dead letters"
    assert command(*advice.split()).code == 0
    [row] = as_json("group", "describe", "app")["open_dead_letters"]
    assert row == {"topic": "parked", "group": "app", "open": 2, "is_partial": False}
