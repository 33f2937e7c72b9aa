"""What each tool announces for a change of a queue, compared with the jobs that then run, or never do."""

import asyncio
import contextlib
import html
import re
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import pytest
import redis

from redbroker import Connection, KafkaError, Producer, RedBroker, Retry, TryAgain
from redbroker.admin.over_redis import OverRedis
from redbroker.app.wiring.admin_extensions import ADMIN_EXTENSIONS
from redbroker.blocking import Admin
from redbroker.engine.groups.offsets import Commit
from redbroker.features.jobs.admin import queue_catalog
from redbroker.features.jobs.admin.queue_removal import delete_queue, empty_queue
from redbroker.features.jobs.storage.changes import QueueChanges
from redbroker.features.jobs.storage.parts import JobParts
from redbroker.security.acls import Operation, ResourceType
from tests.support.command import command
from tests.support.console import Site, allow, as_alice, running_console
from tests.support.notes import noted
from tests.support.repetitions import in_long
from tests.support.servers import Server, wait_until
from tests.support.worker_process import WorkerProcess

pytestmark = pytest.mark.slow


FIRST = ["done 0", "done 1", "retry", "done 3", "cancelled"]
"""The jobs by offset. Then come those of `LATER`."""
DONE = {"done 0", "done 1", "done 3"}
LATER = ["waits 5", "young"]
OUTSIDE = ["delayed", "unique"]
OPEN = {"retry", *LATER, *OUTSIDE}


class Case(NamedTuple):
    """A change of the queue Q in the words of each tool. `page` shows it, and the form with `action` makes it."""

    words: str
    sdk: Callable[[Admin, str], object] | None = None
    page: str = ""
    action: str = ""
    fields: dict[str, str] | None = None


def seek(to: Any) -> Case:
    chosen = f"to=offset&value={to}" if isinstance(to, int) else f"to={to}"
    return Case(
        f"group seek Q --to {to} --yes",
        lambda admin, name: admin.seek(name, {(name, 0): to}),
        f"/group/seek?name=Q&{chosen}",
        "/group/seek",
    )


def trim(before: Any) -> Case:
    return Case(
        f"topic trim Q --before {before} --yes",
        lambda admin, name: admin.trim({(name, 0): before}),
        f"/topics/Q/change?before={before}",
        "/topics/Q/delete-messages",
    )


CASES = {
    "trim-some": trim(6),
    "trim-all": trim("end"),
    "back": seek(1),
    "past-the-retry": seek(3),
    "forward": seek(6),
    "to-end": seek("end"),
    "no-group": Case("group delete Q --yes", Admin.delete_group, "/group/delete?name=Q", "/group/delete"),
    "no-topic": Case("topic delete Q --yes", Admin.delete_topic, "/topics/Q/change", "/topics/Q/delete", {"name": "Q"}),
    "retention": Case(
        "topic config Q --set retention.ms=1 --yes",
        lambda admin, name: admin.alter_configs(name, {"retention.ms": 1}),
        "/topics/Q/configs?edit=retention.ms",
        "/topics/Q/configs",
        {"value": "1"},
    ),
    "emptied": Case("queue empty Q --yes"),
    "deleted": Case("queue delete Q --yes"),
}


async def idle(connection: Connection, names: list[str], *states: str) -> None:
    cluster = OverRedis(connection.engine, ADMIN_EXTENSIONS)
    async with asyncio.timeout(60):
        for name in names:
            while any(map((await cluster.load_report(queue_catalog.QUEUE_SNAPSHOT, name)).get, states)):  # noqa: ASYNC110  counts have no event
                await asyncio.sleep(0.05)


async def fill(connection: Connection, names: list[str]) -> None:
    """Queues with jobs in each state, and a schedule."""

    async def work(job: str) -> None:
        if job not in DONE:
            raise TryAgain("1h")

    app = RedBroker(connection)
    for name in names:
        app.queue(name, value=str, retry=Retry(attempts=5, backoff_max_s=3600)).worker(work)
    async with app:
        for job in FIRST:
            await asyncio.gather(*(app.queues[name].send(job) for name in names))
        await idle(connection, names, "waiting", "running")
    app = RedBroker(connection)
    queues = [app.queue(name, value=str) for name in names]
    async with app.sending(), Producer(connection) as producer:
        for queue in queues:
            assert await QueueChanges(connection.engine, queue.name).cancel(f"{queue.name}:0:4") == "done"
            await queue.send("waits 5")
            await producer.send(queue.name, b"young", timestamp_ms=int(time.time() * 1000) + 600_000)
            await queue.send("delayed", delay="1h")
            await queue.send("unique", unique="text")
            await queue.send("scheduled", every="0 3 1 1 *", unique="yearly")


async def drain(connection: Connection, names: list[str]) -> tuple[dict[str, list[str]], set[str]]:
    """The jobs that each queue still runs, and the queues that still have their schedule."""
    engine = connection.engine
    app = RedBroker(connection)
    ran = defaultdict[str, list[str]](list)
    await engine.janitor.trim()
    for name in names:
        app.queue(name, value=str).worker(recorder(ran[name]))
    async with app:
        for name in names:
            changes = QueueChanges(engine, name)
            topic = engine.topics.all()[name]
            for job in (f"{name}:0:2", *(each.id for each in await engine.delayed.list_waiting(topic, 0, 10))):
                await changes.run_now(job)
        await idle(connection, names, "waiting", "running", "retrying", "delayed")
        return ran, {
            name for name in names if await engine.part(JobParts).schedules.load_all(engine.topics.all()[name])
        }


def recorder(ran: list[str]) -> Any:
    async def work(job: str) -> None:
        ran.append(job)

    return work


def by_form(site: Site, case: Case, name: str) -> str:
    """Send the form as a browser does, until it is accepted. Returns the last warnings above its button."""
    page = site.get(case.page.replace("Q", name))
    for _ in range(2):
        start = page.text.index(f'method="post" action="{case.action.replace("Q", name)}')
        form = page.text[start : page.text.index("</form>", start)]
        shown = page.text[max(0, page.text.rfind("<section", 0, start)) : start] + form
        fields = {key: html.unescape(value) for key, value in re.findall(r'name="(\w+)" value="([^"]*)"', form)}
        fields |= {key: value.replace("Q", name) for key, value in (case.fields or {}).items()}
        fields.pop("default", None)  # another button
        page = site.post(html.unescape(form.split('"')[3]), **fields)
        if page.status_code == 303:
            return html.unescape(" ".join(re.findall(r'"notice warn">([^<]*)', shown)))
    raise AssertionError(page.text)


def number(pattern: str, said: str) -> int:
    return sum(map(int, re.findall(pattern, said)))


@pytest.fixture
def site(valkey: Server) -> Iterator[Site]:
    with running_console(valkey.url) as site:
        yield site


@pytest.mark.parametrize("way", ["command", "console", *in_long("sdk", "port")])
def test_the_announced_numbers_come_true(site: Site, way: str, caplog: pytest.LogCaptureFixture) -> None:
    names = [name for name, case in CASES.items() if case.sdk or way in ("command", "port")]
    said = {}
    site.run(lambda connection: fill(connection, names))
    with contextlib.ExitStack() as stack:
        admin = stack.enter_context(Admin(site.storage))
        first = []
        last = ["--storage", site.storage]
        if way == "port":
            port = stack.enter_context(WorkerProcess(site.storage)).wait_ready()
            first = ["--bootstrap-server", f"127.0.0.1:{port}"]
            last = []
        for name in names:
            case = CASES[name]
            if way == "sdk" and case.sdk:
                caplog.clear()
                case.sdk(admin, name)
                said[name] = " ".join(caplog.messages)
            elif way == "console":
                said[name] = by_form(site, case, name)
            else:
                words = [*first, *case.words.replace("Q", name).split(), *last]
                dry = command(*words, "--dry-run")
                done = command(*words)
                assert (dry.code, dry.err) == (done.code, done.err) == (0, done.err), name
                said[name] = done.err
    with redis.Redis.from_url(site.storage) as client:  # through the port, these were DeleteTopics and DeleteGroups
        assert not [field for field in client.hkeys("rb:{meta}:group_configs") if field.endswith(b":deleted")]
    ran, scheduled = site.run(lambda connection: drain(connection, names))
    for name, text in said.items():
        jobs = ran[name]
        lost = OPEN - {*ran[name]}
        assert len(jobs) == len({*jobs}) and lost | {*jobs} & DONE, name
        assert number(r"(?:loses|skips|deletes) (\d+) (?:unfinished job|of them)", text) == len(lost), text
        assert number(r"(?:runs|topic:) (\d+) finished job", text) == len({*jobs} & DONE), text
        assert number(r"up to (\d+) cancelled", text) >= jobs.count("cancelled"), text
        assert number(r"loses (\d+) schedule", text) == (name not in scheduled), text
        if name in ("trim-all", "to-end", "emptied"):
            assert jobs == [] or way == "port", name
            assert number(r"keeps (\d+) delayed job", text) == len(jobs) and "1 schedule" in text, text


def test_retries_dead_letters_and_streams_are_counted(site: Site) -> None:
    async def prepare(connection: Connection) -> None:
        app = RedBroker(connection, application_id="words")
        engine = connection.engine
        app.stream("lines", value=str, partitions=1).to("loud")
        app.queue("mails", value=str, priorities=True)
        app.queue("bills", value=str, dlq="unpaid")
        async with app:
            await app.queues["mails"].send("ann", priority="high")
        async with Producer(connection) as producer:
            for topic in ("orders", *["orders.billing.retry-1"] * 5, "mails.dlq", "unpaid", "lines", "lines"):
                await engine.topics.ensure(topic, 1)
                await producer.send(topic, b"v", partition=0)
        await engine.offsets.commit("billing", [Commit("orders.billing.retry-1", 0, 2)])

    site.run(prepare)
    for words, sentence in {
        "topic delete mails.high": "Queue mails loses 1 unfinished job of mails.high.",
        "topic trim mails.dlq --before end": "Queue mails loses 1 dead letter of mails.dlq.",
        "topic delete unpaid": "Queue bills loses 1 dead letter of unpaid.",
        "topic trim orders.billing.retry-1 --before 3": "Group billing loses 1 unfinished retry record of",
        "group seek billing --to end -t orders.billing.retry-1": "Group billing skips 3 unfinished retry records of",
        "group delete billing": "uses the name billing again, it repeats 2 finished or moved retry records of",
        "topic delete lines": "The stream application words loses 2 unread records of lines.",
        "topic config mails.high --unset retention.ms": "retention.ms=604800000 deletes 0 of them at the next check",
        "topic config mails.high --set retention.bytes=1": "1 unfinished job of mails.high. retention.bytes=1 deletes",
        "topic config mails.high --set cleanup.policy=compact": "Compaction deletes each one whose key comes again",
        "cluster config --set log.retention.ms=1": "2 unread records of lines. retention.ms=1 deletes 2 of them at",
        "topic config mails --set max.message.bytes=5000": "",
        "topic trim orders --before end": "",
    }.items():
        result = command(*words.split(), "--dry-run", "--storage", site.storage)
        assert (result.code, result.err.count("\n") > 0) == (0, bool(sentence)) and sentence in result.err, words
        assert "cluster" not in words or "mails" not in result.err  # its topics have their own retention


@pytest.mark.parametrize(
    "lines",
    [
        ["queue delete Q"],
        ["group delete Q", "topic delete Q Q.dlq"],
        ["topic delete Q Q.dlq", "queue delete Q"],
        *in_long(["topic delete Q.dlq Q", "group delete Q"], ["group delete Q", "queue delete Q"]),
    ],
)
def test_a_deleted_queue_leaves_nothing(valkey: Server, lines: list[str]) -> None:
    async def prepare() -> None:
        async with Connection(valkey.url) as connection:
            await fill(connection, ["preview"])
            await connection.engine.topics.configs.change_group("plain", {"share.auto.offset.reset": "earliest"})
            await connection.engine.share_offsets.move(
                "plain", {(await connection.engine.topics.ensure("plain"), 0): 0}
            )

    asyncio.run(prepare())
    for line in (*lines, "group delete plain", "topic delete plain"):
        assert command(*line.replace("Q", "preview").split(), "--yes", "--storage", valkey.url).code == 0
    with redis.Redis.from_url(valkey.url) as client:
        lasting = [key for key in client.scan_iter() if client.ttl(key) < 0]
        fields = [field for key in lasting if client.type(key) == b"hash" for field in client.hkeys(key)]
        assert [each for each in (*lasting, *fields) if b"preview" in each] == []
        assert client.hkeys("rb:{meta}:group_configs") == [b"share.auto.offset.reset:plain"]
    assert "there is no queue" in command("queue", "delete", "preview", "--yes", "--storage", valkey.url).err


async def test_emptying_beside_workers_runs_or_counts_each_job(valkey: Server) -> None:
    app = RedBroker(valkey.url)
    ran = list[int]()
    go = asyncio.Event()
    queue = app.queue("mails", value=int, partitions=2)

    @queue.worker(concurrency=4)
    async def work(job: int) -> None:
        ran.append(job)
        await go.wait()

    async with app, Connection(valkey.url) as connection:
        await asyncio.gather(*(queue.send(job) for job in range(5_000)))
        delayed = await queue.send(-1, delay="1h", unique="text", result=True)
        with pytest.raises(KafkaError, match="has 1 member"):
            await delete_queue(OverRedis(connection.engine, ADMIN_EXTENSIONS), "mails")
        go.set()
        removed = await empty_queue(OverRedis(connection.engine, ADMIN_EXTENSIONS), "mails")
        await idle(connection, ["mails"], "waiting", "running", "retrying", "delayed")
        assert removed + len({*ran}) == removed + len(ran) == 5_001 and removed > 1_000
        assert (await delayed.status()).state == "cancelled"
        assert (await queue.send(-2, delay="1h", unique="text")).is_new


def test_emptying_and_deleting_have_audit_lines(site: Site, valkey: Server) -> None:
    site.run(lambda connection: fill(connection, ["mails"]))
    noted(valkey)
    storage = ["--yes", "--format", "json", "--storage", site.storage]
    assert command("queue", "empty", "mails", "--dry-run", *storage).json == {"dry_run": "empty queue mails"}
    plan = command("queue", "delete", "mails", "--dry-run", *storage).json
    assert plan == {"dry_run": "delete queue mails with the topics mails.dlq, mails"}
    assert command("queue", "empty", "mails", *storage).json == {"queue": "mails", "removed": len(OPEN)}
    assert noted(valkey) == [f"remove delayed jobs mails {len(OUTSIDE)}", f"empty queue mails {len(OPEN)}"]
    assert command("queue", "delete", "mails", *storage).json == {"deleted": "mails", "topics": ["mails.dlq", "mails"]}
    assert noted(valkey) == ["delete topic mails.dlq", "delete topic mails", "delete group mails"]


def test_a_hidden_queue_has_a_warning_without_numbers(valkey: Server) -> None:
    async def prepare(connection: Connection) -> None:
        await fill(connection, ["mails"])
        await allow(connection, "mails", ResourceType.TOPIC, Operation.ALL)

    with running_console(valkey.url, secret="s", acls=True) as site:
        site.run(prepare)
        wait_until(lambda: as_alice(site, "GET", "/topics/mails/change").status_code == 200)
        page = as_alice(site, "GET", "/topics/mails/change?before=end").text
    assert page.count("that you may not see can lose work in mails") == 2 and "unfinished job" not in page
