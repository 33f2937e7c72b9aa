"""The first page of the console: it says what is wrong, also while Redis hangs, and shows a newcomer how to begin."""

import asyncio
import html
import os
import re
import shlex
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

import pytest

from redbroker import Connection
from redbroker.admin.reports.problems import storage_state
from redbroker.admin.reports.problems.storage_state import Master, StorageState
from redbroker.admin.reports.service_facts import GroupFacts, LivingMember, ServiceFacts
from redbroker.app.wiring.engine import open_engine
from redbroker.base.types import TopicPartition
from redbroker.console import checkup, problem_report
from redbroker.console.checkup import Checkup
from redbroker.console.history import History
from redbroker.console.rendering import HERE
from redbroker.engine.health.findings import Finding
from redbroker.engine.keys import MetaKeys
from redbroker.engine.metadata.workers import Workers
from redbroker.security.acls import Operation, ResourceType
from redbroker.settings.config import Settings
from tests.console.text_browser import TextBrowser
from tests.support.background import running
from tests.support.command import command
from tests.support.console import Site, allow, as_alice, running_console
from tests.support.failures import paused
from tests.support.reading import append
from tests.support.repetitions import in_real_time
from tests.support.servers import Server, wait_until
from tests.support.truncation import save_log, truncate_log
from tests.support.waiting import ATTEMPTS, at_best_within, until
from tests.support.warm_python import WARM

pytestmark = pytest.mark.slow

KEYS = MetaKeys("rb")


def kill_a_worker(site: Site, valkey: Server) -> None:
    """Two workers run, and the last heartbeat of a third one was a month ago."""

    async def run(connection: Connection) -> None:
        engine = connection.engine
        three = [Workers(engine.storage, KEYS, Settings(worker_timeout_ms=3_600_000)) for _ in range(3)]
        for port, each in enumerate(three):
            await each.register("w", port)
        valkey.command("DEL", KEYS.absent)  # they have run since long before
        valkey.command("ZINCRBY", KEYS.beats, -30 * 86_400_000, three[2].node_id)
        await three[0].refresh()
        await engine.topics.create("orders", 1)

    site.run(run)


def test_a_killed_worker_is_missing_in_a_later_console_until_it_is_forgotten(site: Site, valkey: Server) -> None:
    kill_a_worker(site, valkey)
    valkey.command("ZADD", KEYS.beats, time.time() * 1_000 + 3_600_000, 0)  # it sends heartbeats
    with running_console(valkey.url, may_change=False) as later:
        wait_until(lambda: "Worker w:2 has ended" in later.text("/"))
        text = later.text("/")
        assert "workers 2 of 3" in text
        assert "w:2 missing last seen 30 d 0 h ago" in text
        assert "Forget" not in text
        assert "You cannot forget a worker here. This console is read-only; fix:" in text
        assert later.post("/workers/forget", address="w:2").status_code == 400
    browser = TextBrowser(site, "/")
    browser.submit("Forget")
    assert "2 of 2" in browser.text
    assert "w:2" not in site.text("/")  # neither in the checks


@pytest.mark.long
def test_a_person_forgets_a_killed_worker(site: Site, tab: Any, valkey: Server) -> None:
    kill_a_worker(site, valkey)
    valkey.command("ZADD", KEYS.beats, time.time() * 1_000 + 3_600_000, 0)  # it sends heartbeats
    tab.goto("/")
    tab.get_by_role("button", name="Forget").click()
    tab.get_by_text("2 of 2").wait_for()
    assert "w:2" not in site.text("/")  # neither in the checks


def test_only_who_may_alter_the_cluster_forgets_a_worker(guarded: Site, valkey: Server) -> None:
    kill_a_worker(guarded, valkey)
    assert "w:2" not in as_alice(guarded, "GET", "/").text
    assert as_alice(guarded, "POST", "/workers/forget", {"address": "w:2"}).status_code == 403
    wrong = command("doctor", "--forget-worker", "w:7", "--storage", valkey.url)
    assert (wrong.code, "w:7 is not missing; fix: use one of" in wrong.err) == (2, True)
    assert "--forget-worker w:2" in command("doctor", "--storage", valkey.url).out
    assert "w:2" not in command("doctor", "--forget-worker", "w:2", "--storage", valkey.url).out


def lose_messages(site: Site) -> None:
    """Topic orders loses 2 messages, and topic mails 20."""

    async def run(connection: Connection) -> None:
        engine = connection.engine
        for name, count in (("orders", 2), ("mails", 20)):
            topic = await engine.topics.create(name, 1)
            await append(connection, topic, b"kept")
            await save_log(engine.storage, TopicPartition(name, 0))
            await append(connection, topic, *[b"lost"] * count)
            await truncate_log(engine.storage, TopicPartition(name, 0))
            await append(connection, topic, b"new")

    site.run(run)


def test_lost_messages_are_reported_until_someone_ends_the_report(site: Site) -> None:
    lose_messages(site)
    wait_until(lambda: "The checks still run" not in site.text("/"))
    browser = TextBrowser(site, "/")
    assert "Records of topics mails and orders were lost" in browser.text
    assert "has lost records: at least 22 offsets of 2 partitions" in browser.text
    assert "mails 0 1 20" in browser.text
    assert browser.text.count("were lost") == 1  # the checks do not repeat it
    assert "You cannot" not in browser.text
    with running_console(site.storage, may_change=False) as read_only:
        wait_until(lambda: "You cannot end this report here. This console is read-only; fix:" in read_only.text("/"))
    browser.submit("End the report")
    assert "were lost" not in browser.text


def test_a_user_sees_the_losses_of_own_topics_and_cannot_end_their_report(guarded: Site) -> None:
    lose_messages(guarded)
    guarded.run(lambda connection: allow(connection, "orders", ResourceType.TOPIC, Operation.READ))
    wait_until(lambda: "at least 2 offsets of 1 partition" in as_alice(guarded, "GET", "/").text)
    assert "mails" not in as_alice(guarded, "GET", "/").text
    assert as_alice(guarded, "POST", "/losses/forget", {"until_ms": "9" * 15}).status_code == 403


NOTE = Finding("note", "a:1", "the last rewrite of the append-only file has failed", "the file grows")
RISK = Finding("risk", "a:1", "appendonly is off", "a restart loses all records")
ROW = {"group": "billing", "state": "Stable", "topic": "orders", "lag": 0, "lag_s": 0.0, "error": None}
ROW |= {"due": 0, "due_s": 0.0, "not_due": None, "done": 0}
LATE_ROW: Any = ROW | {"lag": 5, "lag_s": 7_200.0, "due": 5, "due_s": 7_200.0}
MEMBER = LivingMember("m", "shop", "sdk", "host:1", frozenset(["orders"]))
LATE_FACTS = ServiceFacts(0, frozenset(["orders"]), {"billing": GroupFacts({"orders": LATE_ROW}, [MEMBER])})
BROKEN_ROW: Any = ROW | {"lag": None, "lag_s": None, "due": None, "due_s": None, "done": None, "error": "no"}
BROKEN_FACTS = LATE_FACTS._replace(groups={"billing": GroupFacts({"orders": BROKEN_ROW}, [MEMBER])})
WELL: dict[str, Any] = {
    "findings": [],
    "missing": {},
    "letters": [],
    "facts": ServiceFacts(0, frozenset(), {}),
    "rows": [ROW],
    "current": True,
    "masters": [Master("a:1", True)],
}
CASES: list[tuple[dict[str, Any], str, str]] = [
    ({}, "All is well", "not known"),
    ({"findings": None}, "The checks still run", "no risk"),
    ({"findings": "Redis hangs."}, "The settings could not be checked", "no risk"),
    ({"findings": [NOTE]}, "The cluster runs, with 1 note from its checks", "no risk"),
    ({"findings": [RISK]}, "Risk: a restart loses all records", "no risk"),
    ({"findings": [RISK], "facts": LATE_FACTS}, "Group billing is behind", "Risk:"),
    ({"missing": None}, "The workers could not be read", "None. Only apps"),
    ({"missing": {"w:1": 1}}, "Worker w:1 has ended", "None. Only apps"),
    ({"letters": None}, "The dead letters could not be read", "All is well"),
    ({"rows": [], "current": False}, "Topics and groups could not be read", "No group yet"),
    ({"rows": [], "current": False}, "Topics and groups could not be read", "groups 0"),
    ({"missing": None}, "The workers could not be read", "workers 0"),
    ({"rows": [BROKEN_ROW], "facts": BROKEN_FACTS}, "The lag of group billing cannot be read", "No group is behind"),
    ({"rows": [LATE_ROW], "facts": LATE_FACTS}, "Group billing is behind", "No group is behind"),
    ({"rows": [LATE_ROW | {"due": 0, "due_s": 0.0, "not_due": "left"}]}, "All is well", "billing"),
    ({"facts": None}, "Topics and groups could not be read", "services 0"),
    ({"masters": [Master("a:1", True, limit=9, share=0.97, memory_level=2)]}, "Redis at a:1 is full", "All is well"),
]
"""What the page reads, its headline, and what it must not say below."""


def test_no_part_of_the_page_contradicts_its_headline(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    site.run(lambda connection: connection.engine.topics.create("orders", 1))
    wait_until(lambda: "orders" in site.text("/"))
    read = dict(WELL)

    async def load_storage(*_: object, through_worker: bool) -> StorageState:
        return StorageState(masters=read["masters"], missing_workers=read["missing"])

    def reader(name: str) -> Any:
        async def returned(*_: Any) -> Any:
            return read[name]

        return returned

    monkeypatch.setattr(Checkup, "wait_for_findings", reader("findings"))
    monkeypatch.setattr(History, "load_dead_letters", reader("letters"))
    monkeypatch.setattr(problem_report, "load_storage_state", load_storage)
    monkeypatch.setattr(History, "load_service_facts", reader("facts"))
    monkeypatch.setattr(History, "lag_rows", property(lambda _: read["rows"]))
    monkeypatch.setattr(History, "is_current", property(lambda _: read["current"]))
    for changed, headline, untrue in CASES:
        read.update(WELL | changed)
        page = site.get("/").text
        assert re.sub("<[^>]+>", "", re.findall("<h1>(.*)</h1>", page)[0]) == headline
        assert untrue not in site.text("/"), headline
        marks = re.findall(r'class="[^"]*\b(bad|warn)\b', page)
        assert not marks or f'class="headline {min(marks)}"' in page, headline
    template = (HERE / "templates" / "overview.html").read_text()
    assert not re.findall(r"\b(bad|warn)\b", template), "only the problem report may mark something"


async def test_findings_from_before_a_change_or_from_long_ago_are_not_shown(
    valkey: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(checkup, "INTERVAL_MIN_S", 0)
    now_s = 0.0
    checks = Checkup(Settings(storage_url=valkey.url), lambda: now_s)
    async with running(checks.run):
        found = await checks.wait_for_findings("well", 60)
        assert isinstance(found, list)
        assert await checks.wait_for_findings("well", 0) == found
        assert await checks.wait_for_findings("a worker has ended", 0) is None
        assert await checks.wait_for_findings("a worker has ended", 60) == found
        now_s += 3_600
        assert await checks.wait_for_findings("a worker has ended", 0) is None


def test_a_team_learns_that_the_cluster_has_a_fault_but_not_where() -> None:
    with Server() as server, running_console(server.url, secret="s", acls=True) as site:
        wait_until(lambda: "Only the operator of the cluster sees its risks" in as_alice(site, "GET", "/").text)
        with paused(server):
            page = as_alice(site, "GET", "/").text
        assert "<h1>The cluster has a fault</h1>" in page
        assert server.address not in page


def time_first_load_during_a_hang() -> float:
    """Let the Redis of a new console hang, and return the seconds of the first load. Later loads know of the hang."""
    with Server() as server, running_console(server.url) as site:
        assert "does not reply" not in site.text("/")
        with paused(server):
            began_s = time.monotonic()
            assert f"Redis at {server.address} does not reply" in site.text("/")
            took_s = time.monotonic() - began_s
        wait_until(lambda: "does not reply" not in site.text("/"))
    return took_s


@pytest.mark.parametrize("attempts", [ATTEMPTS, in_real_time("measures one load of the page", 1)])
async def test_the_page_opens_while_redis_hangs_and_names_the_server(attempts: int) -> None:
    await at_best_within(4, lambda: asyncio.to_thread(time_first_load_during_a_hang), attempts=attempts)


def test_the_checks_of_doctor_appear_with_the_command_that_fixes_them(site: Site) -> None:
    wait_until(lambda: "CONFIG SET appendonly yes" in site.text("/"))
    assert "The checks still run" not in site.text("/")


def test_the_first_steps_on_the_page_run(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    steps = dict(re.findall(r'<pre id="first-(\w+)">(.*?)</pre>', html.unescape(site.get("/").text), re.S))
    export, pipeline, consume = steps["topic"].splitlines()
    monkeypatch.setenv(*export.removeprefix("export ").split("=", 1))
    echo, produce = pipeline.split(" | ")
    subprocess.run([sys.executable, "-m", *produce.split()], input=shlex.split(echo)[1], text=True, check=True)
    assert "hello" in subprocess.check_output([sys.executable, "-m", *consume.split()], text=True)
    wait_until(lambda: 'href="/topics/greetings"' in site.get("/").text)
    unbuffered = "import sys; sys.stdout.reconfigure(line_buffering=True)\n"
    with subprocess.Popen([*WARM, "-c", unbuffered + steps["app"]], stdout=subprocess.PIPE) as app:
        assert app.stdout is not None
        assert app.stdout.readline() == b"b'hello'\n"
        app.kill()


@pytest.mark.long
def test_a_newcomer_copies_the_commands_and_sees_the_topic_appear(site: Site, tab: Any, tmp_path: Path) -> None:
    tab.goto("/")
    environment = os.environ | {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
    commands = tab.locator("#first-topic").inner_text()
    (tmp_path / "app.py").write_text(tab.locator("#first-app").inner_text())
    shown = subprocess.run(["sh", "-ec", commands], env=environment, capture_output=True, text=True, check=True)
    assert "hello" in shown.stdout
    tab.get_by_role("link", name="greetings").wait_for()  # without a reload
    with subprocess.Popen([sys.executable, "-u", tmp_path / "app.py"], stdout=subprocess.PIPE, text=True) as app:
        assert app.stdout is not None
        assert app.stdout.readline() == "b'hello'\n"
        app.kill()


async def test_a_console_that_starts_later_learns_from_a_worker_that_redis_was_emptied(valkey: Server) -> None:
    async with open_engine(Settings(storage_url=valkey.url, worker_timeout_ms=3_600_000)) as engine:
        await engine.topics.create("orders", 1)
        await engine.topics.reload()
        await engine.workers.register("w", 1)
        valkey.command("FLUSHALL")
        await engine.topics.reload()
        await engine.workers.refresh()
        with running_console(valkey.url) as site:
            await until(lambda: "<h1>Redis was emptied</h1>" in site.get("/").text)
            valkey.command("HSET", KEYS.tier, "recovery", 1)  # the last step of `redbroker tier recover`
            assert "Redis was emptied" not in site.text("/")


def test_workers_are_unknown_while_their_heartbeats_cannot_be_stored_and_just_afterwards(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(storage_state, "WAIT_S", 30)  # a page that gives up does not see that Redis rejects writes
    with Server() as server, running_console(server.url, worker_timeout_ms=3_600_000) as site:
        kill_a_worker(site, server)
        wait_until(lambda: "workers 2 of 3" in site.text("/"))  # it has figures only when it has seen the topic
        for node_id in (0, 1):
            server.command("ZADD", KEYS.beats, 1, node_id)
        with running_console(server.url, secret="s") as of_worker:
            assert "The workers could not be read" in as_alice(of_worker, "GET", "/").text
        for replicas in (1, 0):
            server.command("CONFIG", "SET", "min-replicas-to-write", replicas)
            text = site.text("/")
            assert "workers unknown" in text
            assert not re.search("None. Only|Worker w:. has ended", text)


def test_the_checks_run_again_if_a_master_has_another_fault(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    masters = [Master("a:1", True, rejects="memory")]
    states: list[object] = []
    monkeypatch.setattr(
        problem_report, "load_storage_state", lambda *_, **__: asyncio.sleep(0, StorageState(masters=masters))
    )
    monkeypatch.setattr(Checkup, "wait_for_findings", lambda _, state, __: asyncio.sleep(0, states.append(state)))
    site.text("/")
    masters[0] = Master("a:1", True, rejects="replicas")
    site.text("/")
    assert states[0] != states[1]
