"""Each command for queues has the same effect, refusal and audit line over Redis and for a team at the Kafka port."""

import asyncio
import re
from collections.abc import Iterator
from typing import Any, NamedTuple

import pytest

from redbroker import RedBroker
from redbroker.admin.reports.index import find_builder
from redbroker.app.wiring.admin_extensions import ADMIN_EXTENSIONS
from redbroker.client.remote import channel
from redbroker.engine import Engine
from redbroker.engine.audit.stored_audit import Part
from redbroker.engine.shares.shares import ShareLimits
from tests.admin.remote.test_through_port import in_redis
from tests.support.repetitions import in_long
from tests.support.servers import wait_until
from tests.support.teams import Teams, running_teams
from tests.support.waiting import until

pytestmark = pytest.mark.slow


class Call(NamedTuple):
    """`words` follow `redbroker queue`. `effect` is added to the row of the queue."""

    words: str
    effect: dict[str, int] = {}  # noqa: RUF012
    line: str = ""
    refusal: str = ""


CALLS = [
    Call("pause {q}", {"paused": 1}, "pause queue"),
    Call("pause {q}"),
    Call("pause {q}s", refusal="there is no queue {q}s; did you mean {q}?"),
    Call("cancel {q}s text -y", refusal="there is no queue {q}s; did you mean {q}?"),
    Call("cancel {q} {q}:0:0 -y", refusal="runs, and cannot be stopped, because it was sent without result="),
    Call("run {q} {q}:0:0", refusal="runs already"),
    Call("cancel {q} {q}:0:1 --dry-run"),
    Call("cancel {q} {q}:0:1 -y", {"waiting": -1}, "cancel job {q}:0:1"),
    Call("run {q} {q}:0:1", refusal="it may have ended"),
    Call("cancel {q} {q}:0:99 -y", refusal="no waiting job {q}:0:99"),
    Call("cancel {q} {q}.high:0:0 -y", {"waiting": -1}, "cancel job {q}.high:0:0"),
    Call("cancel {q} {delayed} -y", {"delayed": -1}, "cancel job {delayed}"),
    Call("cancel {q} {awaited} -y", {"delayed": -1}, "cancel job {awaited}"),
    Call("run {q} {awaited}", refusal="it may have ended"),
    Call("run {q} text", {"delayed": -1, "waiting": 1}, "run job text"),
    Call("run {q} nightly", {"waiting": 1}, "run job nightly"),
    Call("cancel {q} nightly -y", {}, "cancel job nightly"),
    Call("resume {q}", {"paused": -1}, "resume queue"),
    Call("resume {q}"),
]


@pytest.fixture(scope="module")
def teams(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Teams]:
    with running_teams(tmp_path_factory.mktemp("teams")) as running:
        yield running


def fill(teams: Teams, name: str) -> dict[str, str]:
    """A queue with a schedule and jobs of each kind. The first one runs. Returns the names in `CALLS`."""

    async def whole() -> dict[str, str]:
        app = RedBroker(teams.storage.url)
        queue = app.queue(name, value=str, priorities=True)
        async with app.sending():
            for value in ("runs", "secret 1", "stays"):
                await queue.send(value)
            await queue.send("secret 2", priority="high")
            delayed = await queue.send("secret 3", delay="1h")
            awaited = await queue.send("secret 4", delay="2h", result=True)
            await queue.send("earlier", delay="3h", unique="text")
            await queue.send("extra", every="0 3 1 1 *", unique="nightly", skip_if_busy=False)
            engine = app.connection.engine
            share = engine.shares.of(engine.topics.all()[name], 0, name)
            assert (await share.acquire("m", ShareLimits(lock_ms=600_000), end=1, max_records=1, begin=0)).ranges
        return {"q": name, "delayed": delayed.id, "awaited": awaited.id}

    return asyncio.run(whole())


def work_off(teams: Teams, name: str, count: int) -> list[str]:
    """Run so many jobs, and return them."""

    async def whole() -> list[str]:
        app = RedBroker(teams.storage.url)
        done = list[str]()

        @app.queue(name, value=str, priorities=True).worker
        async def work(value: str) -> None:
            done.append(value)

        async with app:
            await until(lambda: len(done) >= count)
        return sorted(done)

    return asyncio.run(whole())


def audit_log(teams: Teams, name: str) -> list[dict[str, Any]]:
    async def read(engine: Engine) -> list[dict[str, Any]]:
        return [line.fields for part in Part for line in (await engine.stored_audit.read(part))[0]]

    return [each for each in in_redis(teams, read) if each.get("queue") == name or f"paused:{name}" in str(each)]


@pytest.mark.parametrize("way", ["port", *in_long("redis")])
def test_each_way_has_the_same_rules(teams: Teams, way: str) -> None:
    def row() -> dict[str, int]:
        seen = teams.redis.json("queue describe", queue)
        return {key: seen[key] for key in ("waiting", "running", "delayed", "paused")}

    queue = f"a.{way}"
    person = teams.user("alice") if way == "port" else teams.redis
    names = fill(teams, queue)
    expected = {"waiting": 3, "running": 1, "delayed": 3, "paused": 0}
    for call in CALLS:
        result = person(f"queue {call.words.format(**names)}")
        assert call.refusal.format(**names) in result.err and bool(result.code) == bool(call.refusal), call.words
        expected = {key: count + call.effect.get(key, 0) for key, count in expected.items()}
        assert row() == expected, call.words
    assert work_off(teams, queue, 3) == ["earlier", "extra", "stays"]

    lines = sorted(call.line.format(**names) for call in CALLS if call.line)
    wait_until(lambda: len(audit_log(teams, queue)) >= len(lines))
    logged = audit_log(teams, queue)
    assert sorted(f"{each['change']} {each.get('job', '')}".strip() for each in logged) == lines
    assert way == "redis" or {each["principal"] for each in logged} == {"User:alice"}


@pytest.fixture(scope="module")
def shop(teams: Teams) -> Teams:
    """Bob has a queue."""
    fill(teams, "b.mails")
    return teams


@pytest.mark.parametrize("form", ["json", *in_long("text")])
@pytest.mark.parametrize(
    "line", ["list", "describe b.mails", "describe b.mail", "jobs b.mails --limit 2", "jobs b.mail"]
)
def test_the_output_is_the_same_as_over_redis(shop: Teams, line: str, form: str) -> None:
    def without_ages(text: str) -> str:
        text = re.sub(r'"(\w+_s|coordinator)":\s*("\S+?"|[\d.]+)|\b[\d.]+ (ms|s|m|min|h|d)\b|─', "", text)
        return " ".join(text.split())

    words = ["queue", *line.split(), "--format", form]
    first = shop.user("admin")(*words)
    second = shop.redis(*words)
    assert "b.mails" in first.out + first.err
    assert [first.code, *map(without_ages, first[1:])] == [second.code, *map(without_ages, second[1:])]


def test_the_pages_of_jobs_have_each_job_once(shop: Teams) -> None:
    bob = shop.user("bob")
    line = "queue jobs b.mails --state waiting --limit 1"
    seen = list[str]()
    while line:
        _, _, row, *more = bob.out(line).splitlines()
        seen.append(row.split()[0])
        line = "".join(more).removeprefix("more: redbroker ")
    assert seen == ["b.mails.high:0:0", "b.mails:0:1", "b.mails:0:2"]
    found = bob.json("queue jobs b.mails --limit 2")
    assert [(each["state"], each["arguments"]) for each in found["jobs"]] == [
        ("running", "runs"),
        ("waiting", "secret 2"),
        ("waiting", "secret 1"),
        ("delayed", "secret 3"),
        ("delayed", "secret 4"),
    ]
    assert found["next"].keys() == {"waiting", "delayed"}
    assert "redbroker dlq list b.mails.dlq" in bob.error("queue jobs b.mails --state dead")
    assert "add --state" in bob.error("queue jobs b.mails --after 1-a")
    assert "begin at the first page" in bob.error("queue jobs b.mails --state waiting --after a.port:0:0")


def test_a_team_sees_nothing_of_others(shop: Teams) -> None:
    alice = shop.user("alice")
    assert "b.mails" in shop.user("bob").out("queue list") and "b.mails" not in alice.out("queue list")
    assert "b.mails" not in alice.error("queue describe a.mails")
    for line in ("describe {}", "jobs {}", "cancel {} x -y", "run {} x", "pause {}", "resume {}", "redrive {} -y"):
        there, missing = (alice.error(f"queue {line.format(name)}") for name in ("b.mails", "b.nothing"))
        assert "User:alice does not have the permission" in there and there == missing.replace("b.nothing", "b.mails")


def test_each_right_opens_only_its_part(shop: Teams) -> None:
    def refused() -> dict[str, str]:
        lines = ("jobs b.mails", "cancel b.mails none -y", "run b.mails none", "resume b.mails")
        found = {
            line.split()[0]: re.search(r"have the permission (\w+ \w+)", carol(f"queue {line}").err) for line in lines
        }
        return {command: right[1] for command, right in found.items() if right}

    admin = shop.user("admin")
    carol = shop.user("carol", password="carol-secret")
    admin.out("user create carol --password-file", shop.file("carol", "carol-secret"))
    admin.out("acl add carol -o describe --topic b.mails --group b.mails")
    [row] = carol.json("queue list")
    assert row["waiting"] is None and "the topics of its priorities" in row["error"]
    assert "-o describe --topic b.mails.high" in carol.error("queue describe b.mails")

    admin.out("acl add carol -o describe --topic b.mails.high --topic b.mails.low")
    seen = carol.json("queue describe b.mails")
    assert (seen["delayed"], seen["next_delayed"], seen["configs"], seen["dead_letters"]) == (3, None, None, None)
    assert "secret" not in str(seen) + carol.out("queue describe b.mails")
    both = {"jobs": "Read Topic", "resume": "AlterConfigs Group"}
    assert refused() == both | {"cancel": "Read Group", "run": "Read Group"}

    admin.out("acl add carol --consumer --topic b.mails --group b.mails")
    assert refused() == both | {"cancel": "Read Topic", "run": "Read Topic"}
    admin.out("acl add carol -o read --topic b.*")
    assert refused() == {"run": "Write Topic", "resume": "AlterConfigs Group"}
    assert "secret 3" in carol.out("queue describe b.mails")
    admin.out("acl add carol --producer --topic b.*")
    admin.out("acl add carol -o alter-configs --group b.*")
    assert refused() == {}


def test_a_worker_names_itself_as_too_old_for_an_unknown_report(shop: Teams, monkeypatch: pytest.MonkeyPatch) -> None:
    async def ask(self: channel.Channel, name: str, /, *limit: float, **fields: Any) -> Any:
        return await real(self, name, *limit, **(fields | {"report": "later"} if name == "report" else fields))

    real = channel.Channel.ask
    assert find_builder("later", ADMIN_EXTENSIONS) is None
    monkeypatch.setattr(channel.Channel, "ask", ask)
    assert "is older than the command. fix: update" in shop.user("bob").error("queue list")
